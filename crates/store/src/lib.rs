//! Saves the values of a `mandoline::keyed::Keyed` map in PostgreSQL or SQLite, so that no
//! acknowledged change is lost, even if all tasks crash.
//!
//! A map opens the database in the variable `MANDOLINE_STORE` by itself. You need this crate only
//! to open a database of your own choice, or to leave one of the drivers out:
//!
//! ```no_run
//! # use mandoline::keyed::Keyed;
//! # async fn start() -> Result<(), Box<dyn std::error::Error>> {
//! let store = mandoline_store::from_env().await?;
//! let visits = Keyed::<u64>::from_env("visits")?.store(store).start()?;
//!
//! // This returns once the database has committed the new count.
//! visits.entry("ann").await?.update(|count| *count += 1).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Run `mandoline store bind JOB` once for such a database. `docs/store.md` is the manual.
//!
//! The features `postgres` and `sqlite` are both on by default.

mod error;
mod format;
mod row_statement;
mod packing;
mod bulk_statements;
mod expiry_statements;
mod backend;
mod batcher;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "sqlite")]
mod sqlite;
mod database;
mod key_filter;
mod listing;
mod locked_job;

pub use mandoline_core::owner::named_key::NamedKey;
pub use mandoline_core::owner::store::URL_VARIABLE;

pub use crate::backend::DELETION_TIMEOUT;
pub use crate::bulk_statements::SavedKey;
pub use crate::database::{BindOutcome, Database, TakeOver, from_env, url_from_env};
pub use crate::error::Error;
pub use crate::format::Format;
pub use crate::listing::{KeyPages, ListedKey};
pub use crate::locked_job::LockedJob;
