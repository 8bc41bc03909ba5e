//! Chooses the Unix socket of a server whose command has `{socket}`.

use std::fs::{Permissions, remove_dir_all};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::SocketAddr;
use std::path::{Path, absolute};

use mandoline_core::model::user_error::UserError;
use mandoline_upstream::transport::Endpoint;
use tempfile::TempDir;

/// The folder of one server's socket. Only the gate's user can enter it, so no other user of the
/// host can go around the gate, whatever permissions the server gives its socket.
#[derive(Debug)]
pub(crate) struct SocketFolder(TempDir);

impl SocketFolder {
    /// Makes a folder in `parent`, and returns it with the socket that the server has to create.
    pub(crate) fn create(parent: &Path) -> Result<(Self, Endpoint), UserError> {
        let failure = || {
            UserError::new(format!("cannot make a socket for the server in {}", parent.display()))
        };
        let mut builder = tempfile::Builder::new();
        builder.prefix("mandoline-").permissions(Permissions::from_mode(0o700));
        let folder = absolute(parent).and_then(|parent| builder.tempdir_in(parent));
        let folder = folder.map_err(|error| {
            failure().because(error).try_this("set TMPDIR to a folder that the gate can write to")
        })?;

        let path = folder.path().join("server");
        if SocketAddr::from_pathname(&path).is_err() {
            let bytes = path.as_os_str().len();
            return Err(failure()
                .because(format!(
                    "its path would have {bytes} bytes, and the system allows about 100"
                ))
                .try_this("set TMPDIR to a shorter path, such as /tmp"));
        }
        Ok((Self(folder), Endpoint::Unix(path.into())))
    }

    /// Removes the folder of a server that has ended. The process may exit without dropping this.
    pub(crate) fn remove(&self) {
        // What remains is an empty folder or a dead socket.
        remove_dir_all(self.0.path()).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_is_too_long_is_refused_and_leaves_nothing() {
        let parent = tempfile::Builder::new().prefix(&"x".repeat(100)).tempdir().unwrap();
        let error = SocketFolder::create(parent.path()).unwrap_err().to_string();
        assert!(error.contains("set TMPDIR to a shorter path"), "{error}");
        assert_eq!(parent.path().read_dir().unwrap().count(), 0);
    }
}
