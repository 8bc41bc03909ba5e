//! The server's working directory.
//!
//! A process holds its directory, and not the path by which it got there. So if a deploy points the
//! link `current` at a new release, or swaps two folders, a server that inherited the agent's
//! directory would run the old release again. The agent therefore remembers the path.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The path by which the agent was given its working directory, with any links in it.
pub(crate) struct WorkingDirectory(Option<PathBuf>);

impl WorkingDirectory {
    /// Finds the path. The system only tells the resolved one, but a shell leaves the written one
    /// in `PWD`. systemd does not, so `of_service` is the directory that `setup` gives it.
    pub(crate) fn find(of_service: Option<PathBuf>) -> Self {
        let of_shell = std::env::var_os("PWD").map(PathBuf::from);
        let mut paths = [of_service, of_shell, std::env::current_dir().ok()].into_iter().flatten();
        let own = identity(Path::new("."));
        Self(paths.find(|path| path.is_absolute() && own.is_some() && identity(path) == own))
    }

    /// Returns the directory for the next server. `None` if the path leads nowhere any more, such
    /// as after a rename. Then the server inherits the agent's directory.
    pub(super) fn path(&self) -> Option<&Path> {
        self.0.as_deref().filter(|path| path.is_dir())
    }
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|it| (it.dev(), it.ino()))
}
