//! The paths of the programs and files that tests use.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Returns the binary under test. Cargo puts it beside the folder of the test programs.
pub fn program() -> &'static Path {
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
        let test = std::env::current_exe().unwrap();
        let program = test.parent().unwrap().with_file_name("mandoline");
        assert!(
            program.exists(),
            "{} is missing: run the tests with --workspace",
            program.display()
        );
        program
    });
    &PROGRAM
}

/// Returns the path in an environment variable, for an ignored test that needs another program.
pub fn needed_path(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable).map(PathBuf::from);
    let path = path.unwrap_or_else(|| panic!("this test needs {variable}; see CONTRIBUTING.md"));
    assert!(path.exists(), "{variable} names {}, which does not exist", path.display());
    path
}
