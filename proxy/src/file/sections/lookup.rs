//! The section `lookups` of a proxy's configuration file: tables that translate keys.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mandoline_config_values::text::Text;
use mandoline_config_values::yaml_file;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::connect::is_loopback;
use mandoline_upstream::transport::Endpoint;
use serde::Deserialize;

use crate::config::timeouts::TIMEOUT_MAX;
use crate::file::transport::TaskTlsSection;
use crate::lookup::LookupLimits;
use crate::tables::LookupTable;
use crate::tables::http::{HttpTable, LookupUrl, ResponseField};
use crate::tables::postgres::PostgresTable;
use crate::tables::secret::Secret;
use crate::tables::sqlite::SqliteTable;

/// A table, and the limits of its cache.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "lookup"))]
#[cfg_attr(
    test,
    schemars(
        description = "A table that translates keys. It has exactly one of `sqlite`, `postgres` and `http`."
    )
)]
#[cfg_attr(test, schemars(extend("oneOf" = [
    { "required": ["sqlite"] },
    { "required": ["postgres"] },
    { "required": ["http"] },
])))]
pub(crate) struct LookupSection {
    /// A table in an SQLite file.
    sqlite: Option<SqliteSection>,
    /// A table in PostgreSQL, over up to four connections.
    postgres: Option<PostgresSection>,
    /// A table behind an HTTP service, which gets up to 16 queries at a time.
    http: Option<HttpTableSection>,
    #[serde(rename = "..")]
    limits: LookupLimits,
}

/// A table in an SQLite file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "sqlite"))]
struct SqliteSection {
    /// The database file. The proxy only reads it, and its `-wal` and `-shm` files.
    file: PathBuf,
    /// A query with the key as `?1` that returns one column, within a quarter of `timeout`.
    query: String,
}

/// A table in PostgreSQL.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "postgres"))]
struct PostgresSection {
    /// `HOST:PORT`, or `unix:` and the absolute path of the socket.
    address: Text<Endpoint>,
    /// Requires TLS, which alone proves the server's identity.
    tls: Option<TaskTlsSection>,
    /// Logs in at another host without `tls`, although others on the way can get the password.
    #[serde(default)]
    insecure: bool,
    /// The user for the login.
    #[cfg_attr(test, schemars(length(min = 1)))]
    user: String,
    /// A file with the user's password.
    password_file: Option<PathBuf>,
    /// The name of the database.
    #[cfg_attr(test, schemars(length(min = 1)))]
    database: String,
    /// A query with the key as `$1` that returns one column.
    #[cfg_attr(test, schemars(length(min = 1)))]
    query: String,
    /// The channel on which the database reports changed keys.
    #[cfg_attr(test, schemars(length(min = 1)))]
    listen: Option<String>,
}

/// A table behind an HTTP service.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "http_table"))]
struct HttpTableSection {
    /// The URL to GET, with `{key}` for the encoded key. In a path, keys with slashes count as
    /// missing.
    url: Text<LookupUrl>,
    /// The JSON pointer of the result, in a body of up to 64 KiB. By default the body's single line
    /// is the result.
    field: Option<Text<ResponseField>>,
    /// The TLS settings, which an `https` URL needs.
    tls: Option<TaskTlsSection>,
}

impl LookupSection {
    /// Returns its settings for TLS.
    pub(crate) fn tls(&self) -> impl Iterator<Item = &TaskTlsSection> {
        let http = self.http.iter().flat_map(|table| &table.tls);
        self.postgres.iter().flat_map(|table| &table.tls).chain(http)
    }

    /// Returns the table, and the limits of its cache. Relative paths start at the folder
    /// `base_dir`.
    pub(crate) fn plan(&self, base_dir: &Path) -> Result<(LookupTable, LookupLimits), UserError> {
        self.check_limits()?;
        let table = match (&self.sqlite, &self.postgres, &self.http) {
            (Some(SqliteSection { file, query }), None, None) => {
                let file = base_dir.join(file);
                let query = query.clone();
                LookupTable::Sqlite(SqliteTable { file, query })
            }
            (None, Some(postgres), None) => {
                LookupTable::Postgres(Box::new(postgres.table(base_dir)?))
            }
            (None, None, Some(HttpTableSection { url: Text(url), field, tls })) => {
                let tls = tls.as_ref().map(|tls| tls.load(base_dir)).transpose()?;
                let field = field.clone().map(|Text(field)| field);
                let http = HttpTable::new(url.clone(), field, tls).map_err(UserError::new)?;
                LookupTable::Http(Box::new(http))
            }
            _ => {
                return Err(UserError::new(
                    "a lookup needs exactly one table: give sqlite, postgres or http",
                ));
            }
        };
        table.check().map_err(UserError::new)?;
        Ok((table, self.limits))
    }

    fn check_limits(&self) -> Result<(), UserError> {
        let limits = &self.limits;
        for (name, length, min) in [
            ("ttl", limits.ttl, Duration::ZERO),
            ("negative_ttl", limits.negative_ttl, Duration::ZERO),
            ("stale", limits.stale, Duration::ZERO),
            ("timeout", limits.within, Duration::from_millis(1)),
        ] {
            if !(min..=TIMEOUT_MAX).contains(&length) {
                return Err(UserError::new(format!("{name} is {length:?}: give {min:?} to 24h")));
            }
        }
        if limits.cache_bytes < CACHE_MIN_BYTES {
            return Err(UserError::new(
                "cache_bytes is too small for the longest key: give at least 64KiB",
            ));
        }
        Ok(())
    }
}

/// Enough for a few of the longest keys and answers.
const CACHE_MIN_BYTES: usize = 64 << 10;

impl PostgresSection {
    fn table(&self, base_dir: &Path) -> Result<PostgresTable, UserError> {
        let Text(endpoint) = self.address.clone();
        let is_remote = matches!(&endpoint, Endpoint::Tcp(address) if !is_loopback(address));
        if is_remote && self.password_file.is_some() && self.tls.is_none() && !self.insecure {
            return Err(UserError::new("a password for a database on another host needs tls")
                .because("anybody on the network could pose as the database, and ask for it")
                .try_this("add tls, or insecure: true in a network that nobody else can reach"));
        }
        let password = self.password_file.as_ref();
        let password =
            password.map(|path| yaml_file::read_text(&base_dir.join(path))).transpose()?;
        let table = PostgresTable {
            endpoint,
            tls: self.tls.as_ref().map(|tls| tls.load(base_dir)).transpose()?,
            user: self.user.clone(),
            // Editors end a file with a line break, and no password ends with one.
            password: password.map(|text| Secret(text.trim_end().to_owned())),
            database: self.database.clone(),
            query: self.query.clone(),
            listen: self.listen.clone(),
        };
        let texts = [("user", &table.user), ("database", &table.database), ("query", &table.query)];
        let listen = table.listen.iter().map(|channel| ("listen", channel));
        for (name, text) in texts.into_iter().chain(listen) {
            if text.is_empty() || text.contains('\0') {
                return Err(UserError::new(format!("{name} is empty or contains a zero byte")));
            }
        }
        Ok(table)
    }
}
