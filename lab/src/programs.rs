//! The paths of the programs that the benches start.

use std::path::PathBuf;

use mandoline_core::model::user_error::UserError;

/// The path of Debian's nginx, since /usr/sbin is not on every user's PATH.
pub(crate) const NGINX: &str = "/usr/sbin/nginx";
/// The path of Debian's HAProxy.
pub(crate) const HAPROXY: &str = "/usr/sbin/haproxy";

/// Returns the `mandoline` binary to measure: the given one, or else the one beside the lab, where
/// Cargo puts it.
pub(crate) fn mandoline(given: Option<PathBuf>) -> Result<PathBuf, UserError> {
    let path = match given {
        // Otherwise a name without a slash would be looked up in PATH when it is started.
        Some(path) => std::path::absolute(path),
        None => std::env::current_exe().map(|lab| lab.with_file_name("mandoline")),
    };
    let not_found = |cause: String| {
        UserError::new("cannot find the `mandoline` binary to measure")
            .because(cause)
            .try_this("build it with `cargo build --release`, or name one with --program")
    };
    match path {
        Ok(path) if path.is_file() => Ok(path),
        Ok(path) => Err(not_found(format!("there is no file {}", path.display()))),
        Err(error) => Err(not_found(error.to_string())),
    }
}
