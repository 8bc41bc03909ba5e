//! A table in PostgreSQL. The database can report changes (`notify`).
//!
//! The login works by SCRAM-SHA-256, MD5, plain text or without a password. With SCRAM the server
//! has to know the password too, but only TLS proves which server it is. Sessions are read-only and
//! end a query after the lookup's timeout, so a pooler has to pass on or ignore the startup
//! parameter `options`.
//!
//! While the proxy cannot listen, changes take effect only when answers expire. It logs that, and
//! clears the cache when it can listen again.

use std::sync::Arc;

use mandoline_upstream::tls::UpstreamTls;
use mandoline_upstream::transport::Endpoint;

use crate::tables::secret::Secret;

/// A table in PostgreSQL.
#[derive(Clone, Debug, PartialEq)]
pub struct PostgresTable {
    /// The server's address.
    pub endpoint: Endpoint,
    /// The TLS settings; without them the connection is unencrypted.
    pub tls: Option<Arc<UpstreamTls>>,
    /// The user name.
    pub user: String,
    /// The password, if the server requires one.
    pub password: Option<Secret>,
    /// The name of the database.
    pub database: String,
    /// A query with one parameter (the key) and one column, such as `select shard from shops where
    /// domain = $1`.
    pub query: String,
    /// The channel for changes. A notification names one changed key; an empty one means that any
    /// key may have changed.
    pub listen: Option<String>,
}

#[cfg(feature = "postgres")]
mod session;
#[cfg(feature = "postgres")]
pub(super) mod server;
