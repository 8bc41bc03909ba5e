//! The directory for the assigners' logs: the user's, or a temporary one.

use std::path::{Path, PathBuf};

use mandoline_core::model::user_error::UserError;

/// A directory for data.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    temporary: Option<tempfile::TempDir>,
}

impl DataDir {
    /// Uses the directory of `--data-dir`, or creates a temporary one.
    pub(crate) fn open(given: Option<&Path>, port_base: u16) -> Result<Self, UserError> {
        if let Some(path) = given {
            if port_base == 0 {
                return Err(UserError::new("--data-dir cannot be used with --port-base 0")
                    .because("nodes that restart need the same ports as before")
                    .try_this("leave out --port-base, or give another port"));
            }
            return Ok(Self { path: path.to_owned(), temporary: None });
        }
        let dir = tempfile::tempdir().map_err(|error| {
            UserError::new("cannot create a temporary directory").because(error)
        })?;
        Ok(Self { path: dir.path().to_owned(), temporary: Some(dir) })
    }

    /// Returns the path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns true if the directory is deleted at the end.
    pub(crate) const fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }
}
