//! The tables for lookups: an SQLite file, PostgreSQL, or an HTTP service. Each database is a Cargo
//! feature. The configuration can name one that is not built in, and is then rejected with an
//! explanation.

pub mod secret;
mod remote;
pub mod http;
pub mod postgres;
pub mod sqlite;

use std::io;

use crate::lookup::{Lookup, LookupLimits};
use crate::tables::http::HttpTable;
use crate::tables::postgres::PostgresTable;
use crate::tables::sqlite::SqliteTable;

/// A table and its settings.
#[derive(Clone, Debug, PartialEq)]
pub enum LookupTable {
    /// An SQLite file.
    Sqlite(SqliteTable),
    /// PostgreSQL.
    Postgres(Box<PostgresTable>),
    /// An HTTP service.
    Http(Box<HttpTable>),
}

/// The reasons why a lookup cannot start.
#[derive(Debug, thiserror::Error)]
pub enum TableStartError {
    /// The program was built without support for this database, which this Cargo feature adds.
    #[error("this binary was built without {0}: build it with --features {1}")]
    NotBuilt(&'static str, &'static str),
    /// The thread cannot be started.
    #[error("cannot start the lookup thread")]
    Thread(#[from] io::Error),
}

impl LookupTable {
    /// Rejects a table that the program does not support.
    pub const fn check(&self) -> Result<(), TableStartError> {
        match self {
            Self::Sqlite(_) if !cfg!(feature = "sqlite") => {
                Err(TableStartError::NotBuilt("SQLite", "sqlite"))
            }
            Self::Postgres(_) if !cfg!(feature = "postgres") => {
                Err(TableStartError::NotBuilt("PostgreSQL", "postgres"))
            }
            Self::Sqlite(_) | Self::Postgres(_) | Self::Http(_) => Ok(()),
        }
    }

    /// Starts a lookup in the table.
    pub fn start(self, name: &str, limits: LookupLimits) -> Result<Lookup, TableStartError> {
        self.check()?;
        Ok(match self {
            #[cfg(feature = "sqlite")]
            Self::Sqlite(table) => {
                Lookup::start(name, limits, sqlite::reader::SqliteSource::new(table))?
            }
            #[cfg(feature = "postgres")]
            Self::Postgres(table) => {
                Lookup::start(name, limits, postgres::server::PostgresSource::new(*table))?
            }
            Self::Http(table) => Lookup::start(name, limits, *table)?,
            #[cfg(not(feature = "sqlite"))]
            Self::Sqlite(_) => unreachable!("check has refused it"),
            #[cfg(not(feature = "postgres"))]
            Self::Postgres(_) => unreachable!("check has refused it"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_built_in_is_refused_with_what_would_bring_it() {
        let sqlite =
            LookupTable::Sqlite(SqliteTable { file: "shops.db".into(), query: "select 1".into() });
        match (cfg!(feature = "sqlite"), sqlite.start("shops", LookupLimits::default())) {
            (true, Ok(_)) => {}
            (false, Err(error)) => assert_eq!(
                error.to_string(),
                "this binary was built without SQLite: build it with --features sqlite"
            ),
            (is_built, started) => panic!("{is_built}: {started:?}"),
        }
    }
}
