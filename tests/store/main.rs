//! The store: its statements in both databases, `Keyed<T>` with it, and a PostgreSQL that fails.
// Test helpers may unwrap, too.
#![allow(clippy::unwrap_used)]

mod kit;
mod statements;
mod batches;
mod packing;
mod formats;
mod bulk;
mod maps;
mod alarms;
mod expiry;
mod stored_values;
mod responses;
mod postgres;
mod connections;
mod identity;
mod urls;
