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

/// Returns the program that runs [`crate::echo`] as a task. Cargo builds it with the tests.
pub fn echo_task() -> PathBuf {
    program().with_file_name("echo-task")
}

/// Returns the path in an environment variable, for an ignored test that needs another program.
pub fn needed_path(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable).map(PathBuf::from);
    let path = path.unwrap_or_else(|| panic!("this test needs {variable}; see CONTRIBUTING.md"));
    assert!(path.exists(), "{variable} names {}, which does not exist", path.display());
    path
}

/// Returns the binary of the released version, from which a rolling update has to work.
pub fn released_program() -> PathBuf {
    const COMMIT: &str = "faca4e13";
    let path = needed_path("MANDOLINE_RELEASED").join(COMMIT).join("mandoline");
    assert!(path.exists(), "build {COMMIT}, and copy its program to {}", path.display());
    path
}

/// Returns the full path for one that is relative to the root of the repository.
pub fn repository_path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(relative)
}

/// Returns the path of a certificate, key or revocation list in `tests/tls`.
pub fn tls_file(name: &str) -> String {
    path_in(&repository_path("tests/tls"), name)
}

/// Returns the path of a file in `dir` as text, for a command line.
pub fn path_in(dir: &Path, name: &str) -> String {
    dir.join(name).to_str().unwrap().to_owned()
}

/// Writes a file in `dir`, and returns its path as text.
pub fn write_file(dir: &Path, name: &str, content: &str) -> String {
    let path = path_in(dir, name);
    std::fs::write(&path, content).unwrap();
    path
}
