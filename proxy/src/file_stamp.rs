//! A stamp to detect changes of a file. Take the stamp before reading the file, so that the next
//! stamp reveals a change in between.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The properties to distinguish two versions of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamp {
    // File systems reuse the inode numbers of deleted files.
    device: u64,
    inode: u64,
    length: u64,
    // Seconds and nanoseconds. Copies may preserve the time of the last write, but nobody can
    // preserve the time of the last change.
    written: (i64, i64),
    changed: (i64, i64),
}

impl FileStamp {
    /// Returns the stamp of a file, or `None` if it does not exist.
    pub fn at(path: &Path) -> Option<Self> {
        let found = std::fs::metadata(path).ok()?;
        Some(Self {
            device: found.dev(),
            inode: found.ino(),
            length: found.len(),
            written: (found.mtime(), found.mtime_nsec()),
            changed: (found.ctime(), found.ctime_nsec()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{File, FileTimes, rename, write};

    use super::*;

    #[test]
    fn a_file_that_is_replaced_looks_different_whatever_it_keeps() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        let beside = folder.path().join("b");
        assert_eq!(FileStamp::at(&path), None);
        write(&path, "one").unwrap();
        let before = FileStamp::at(&path);
        let written = path.metadata().unwrap().modified().unwrap();
        assert!(before.is_some());
        assert_eq!(FileStamp::at(&path), before);
        // The new file has the same length and time of last write.
        write(&beside, "two").unwrap();
        let times = FileTimes::new().set_modified(written);
        File::options().write(true).open(&beside).unwrap().set_times(times).unwrap();
        rename(&beside, &path).unwrap();
        assert_ne!(FileStamp::at(&path), before);
        // The file is overwritten with content of the same length.
        let before = FileStamp::at(&path);
        while FileStamp::at(&path) == before {
            write(&path, "six").unwrap();
        }
    }
}
