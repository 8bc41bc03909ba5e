//! Replaces a file as a whole, so that a reader or a crash finds the old content or the new one.

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::Path;

/// Who may read a file, besides its owner.
#[derive(Clone, Copy, Debug)]
pub enum Readers {
    /// Nobody else.
    Nobody,
    /// The group with this ID.
    Group(u32),
    /// All users.
    Everybody,
    /// The umask of the process decides, as for any new file.
    ByUmask,
}

/// Writes a file in a folder that exists. When this returns, the file is on disk.
pub fn replace(path: &Path, content: &[u8], readers: Readers) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or_else(|| Path::new("."));

    let mut file = temporary_file(folder, readers)?;
    file.as_file_mut().write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    // The new name is durable only once the folder is synced.
    File::open(folder)?.sync_all()
}

/// Creates a file that is removed unless it is persisted.
fn temporary_file(folder: &Path, readers: Readers) -> io::Result<tempfile::NamedTempFile> {
    let mut builder = tempfile::Builder::new();
    let (mode, group) = match readers {
        Readers::Nobody => (0o600, None),
        Readers::Group(group) => (0o640, Some(group)),
        Readers::Everybody => (0o644, None),
        Readers::ByUmask => {
            return builder.permissions(Permissions::from_mode(0o666)).tempfile_in(folder);
        }
    };
    // The file begins private, and gets its group before that group may read it.
    let file = builder.tempfile_in(folder)?;
    if group.is_some() {
        fchown(&file, None, group)?;
    }
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn a_file_gets_its_content_and_its_readers() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "the old content").unwrap();
        let plain = fs::metadata(&path).unwrap();
        for (readers, mode) in [
            (Readers::Nobody, 0o600),
            (Readers::Group(plain.gid()), 0o640),
            (Readers::Everybody, 0o644),
            (Readers::ByUmask, plain.mode() & 0o777),
        ] {
            let content = format!("{readers:?}");
            replace(&path, content.as_bytes(), readers).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, mode, "{readers:?}");
        }
    }

    #[test]
    fn a_failure_leaves_no_temporary_file() {
        let folder = tempfile::tempdir().unwrap();
        let taken = folder.path().join("taken");
        fs::create_dir(&taken).unwrap();
        assert!(replace(&taken, b"new", Readers::Nobody).is_err());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
