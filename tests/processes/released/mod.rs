//! Checks that today's build still offers everything that released commits did. `tests/released/README.md` explains why.

#[path = "../../released/8fcb333/library.rs"]
mod library;
mod wire;
mod surface;
mod files;
mod headers;
mod data;
mod update;

use std::path::{Path, PathBuf};

use crate::harness::text;

/// The released commits, with the folder of `tests/released` for what each of them added.
const VERSIONS: [(&str, &str); 2] = [("0e6fa17", "."), ("8fcb333", "8fcb333")];

/// Returns the path of a released file. These files never change.
fn released(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../tests/released").join(name)
}

/// Returns the content of a released file.
fn kept(name: &str) -> String {
    let path = released(name);
    let bytes = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text(&bytes)
}

/// Returns the content of the file that each released commit has by this name.
fn kept_by_all(name: &str) -> String {
    VERSIONS.map(|(_, folder)| kept(&format!("{folder}/{name}"))).concat()
}

/// Replaces placeholders such as `SERVER` by this run's addresses.
fn placed(text: &str, places: &[(&str, String)]) -> String {
    places.iter().fold(text.to_owned(), |text, (name, place)| text.replace(name, place))
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to),
            false => drop(std::fs::copy(entry.path(), to).unwrap()),
        }
    }
}

/// Copies the files that configurations name, such as certificates and scripts, to the folder of a process.
fn copy_config(folder: &Path) {
    for (_, version) in VERSIONS {
        copy(&released(version).join("config"), folder);
    }
    let documents = released("data/8fcb333/documents");
    std::fs::copy(documents, folder.join("documents")).unwrap();
}

/// Returns the path that an environment variable has.
fn named_by(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from)
}

/// Returns a file that a test needs. Without it the test is skipped, unless every test is required.
pub(crate) fn needed(file: Option<PathBuf>, what: &str) -> Option<PathBuf> {
    let found = file.filter(|file| file.exists());
    let required = std::env::var("MANDOLINE_REQUIRE_ALL").as_deref() == Ok("1");
    assert!(found.is_some() || !required, "{what} is missing");
    if found.is_none() {
        println!("skipped: {what} is missing");
    }
    found
}
