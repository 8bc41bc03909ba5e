//! The data directory: private to this user, and synced before any file in it counts.

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Creates a directory and its missing parents.
pub(crate) fn make(dir: &Path) -> io::Result<()> {
    if dir.is_file() {
        let what = "the data directory is a file";
        return Err(io::Error::new(io::ErrorKind::NotADirectory, what));
    }
    let changed = changed_parents(dir)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    changed.iter().try_for_each(|dir| sync(dir))
}

/// Returns the directories that get a new entry when `dir` is created, the outermost first. An
/// entry is on disk only once its own directory is synced.
fn changed_parents(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut changed_parents = Vec::new();
    let mut missing = std::path::absolute(dir)?;
    while !missing.try_exists()? && missing.pop() {
        changed_parents.insert(0, missing.clone());
    }
    Ok(changed_parents)
}

/// Syncs the entries of a directory to disk.
pub(crate) fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Makes a file readable for this user only.
pub(crate) fn make_private(file: &Path) -> io::Result<()> {
    std::fs::set_permissions(file, Permissions::from_mode(0o600))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_directory_that_gets_a_new_one_is_synced() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let dir = root.join("a/b/c");
        assert_eq!(
            changed_parents(&dir).unwrap(),
            [root.to_owned(), root.join("a"), root.join("a/b")]
        );
        make(&dir).unwrap();
        assert!(changed_parents(&dir).unwrap().is_empty());
        let mode = |dir: &Path| dir.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&dir), mode(&root.join("a"))), (0o700, 0o700));
        make(&dir).unwrap();
        let file = root.join("file");
        std::fs::write(&file, "").unwrap();
        assert!(make(&file).unwrap_err().to_string().contains("is a file"));
    }
}
