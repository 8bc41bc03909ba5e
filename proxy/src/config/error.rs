//! The reasons to reject a proxy's configuration.

use crate::config::route_table::AmbiguousRoutes;

/// A reason to reject a proxy's configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProxyConfigError {
    /// Two routes match the same request.
    #[error(transparent)]
    Ambiguous(#[from] AmbiguousRoutes),
    /// A setting cannot work. The text names it, and says what to do.
    #[error("{0}")]
    Setting(String),
    /// A setting of a route cannot work. The number is the route's index in the file.
    #[error("{1}")]
    Route(usize, String),
}

/// Rejects a setting.
pub(super) fn reject<T>(why: impl Into<String>) -> Result<T, ProxyConfigError> {
    Err(ProxyConfigError::Setting(why.into()))
}
