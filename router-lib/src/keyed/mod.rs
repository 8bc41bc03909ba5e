//! A sharded map whose values move with their keys, for exclusive jobs. Needs the feature `keyed`,
//! or `axum` for the extractor.
//!
//! Each task has the values of its own keys in memory. When a key moves, the old owner waits for
//! its requests, and lets it go only after the next owner has read its value. Each change is also
//! saved in [a store](#a-store), so that it survives any crash.
//!
//! ```no_run
//! use axum::{Router, routing::get};
//! use mandoline::http::key::KeyFrom;
//! use mandoline::keyed::{Entry, Error, Keyed};
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Cart { items: Vec<String> }
//!
//! async fn add(cart: Entry<Cart>, item: String) -> Result<(), Error> {
//!     cart.update(|cart| cart.items.push(item)).await
//! }
//!
//! async fn show(cart: Entry<Cart>) -> Result<String, Error> {
//!     cart.read(|cart| cart.items.join("\n")).await
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let carts = Keyed::<Cart>::from_env("carts")?.start()?;
//!     let listener = tokio::net::TcpListener::bind(carts.address()).await?;
//!     let app = Router::new().route("/carts/{user}", get(show).post(add));
//!     let app = app.layer(carts.backhaul(KeyFrom::path(1)));
//!     axum::serve(listener, app).with_graceful_shutdown(carts.drained_on_signal()).await?;
//!     Ok(carts.drain().await?)
//! }
//! ```
//!
//! `mandoline dev --linked -- cargo run` starts three tasks of this program. In tonic, give the
//! same layer to `Server::layer`, and call [`Entry::of`] in a handler. For any other protocol, call
//! [`Keyed::entry`]. Tests get a map from `testing::TestService::add_keyed`.
//!
//! # Failures
//!
//! This table is about a map that keeps its values only in memory.
//!
//! | event | result |
//! |---|---|
//! | a request meets a move | it waits, and is then forwarded or refused |
//! | a request outlasts `finish_within` (5 minutes) | a move for balance is cancelled; a drain cuts the request |
//! | a changed value cannot be serialised and read back, or is over 16 MiB | the update fails, and is undone |
//! | the next owner cannot read a value, or is full | the key stays and is served, and the move is retried |
//! | more than eight values of one batch fail so | the whole batch stays. With up to 1,000 bad values, a stop moves the good ones at the end of `grace` |
//! | no key leaves any more after `grace` (25 s), or no other task runs | the remaining values are lost |
//! | no assigner answers for a lease | requests are refused; values stay unless a leader declares the task lost. A stop waits for a leader until `grace` ends |
//! | the closure of an update panics | the update fails, and is undone |
//! | the job is an affinity job | the task serves nothing, and stops |
//!
//! Lost values and cut requests raise the alarm `work_lost`. A program without a `tracing`
//! subscriber prints losses and values that cannot move to standard error.
//!
//! # A store
//!
//! The variable `MANDOLINE_STORE` has the URL of a PostgreSQL or SQLite database, or the word
//! `memory` for a map without a store. `mandoline dev` sets it by itself. Each change is saved
//! before its operation returns. Then no acknowledged change is lost in any of the events above,
//! nor in a crash of all tasks. Reads of a key in memory do not touch the database, and concurrent
//! changes of one key share a save.
//!
//! The map's layer also holds back each response, and each frame of its body, until the key's
//! earlier changes are saved. It cannot see the messages of a WebSocket, so send only what an
//! entry's method has returned, such as the views of [`Entry::watch`], and never from within a
//! closure.
//!
//! # A whole service
//!
//! | need | see |
//! |---|---|
//! | work at a later time, also after a move or a crash | [`Builder::alarm`] |
//! | values that go away by themselves | [`Builder::expire_after`] |
//! | requests that clients may repeat | [`Entry::once`] |
//! | several types of value in one task | [`Builder::kind`] |
//! | work on another key | [`Keyed::call`] |
//! | all keys of the job | [`Keyed::keys`] |
//!
//! # Changing the type
//!
//! Values travel as CBOR with the names of their fields, and in a rolling restart they travel
//! between versions in both directions. So give a new field `#[serde(default)]`. A version keeps
//! the unknown fields of the outermost struct, and writes them back. It refuses a value of which it
//! would lose any other field, unless you call [`Builder::allow_dropped_fields`].
//!
//! # Serialisation
//!
//! A value is serialised and read back after each update, unless a store lets several updates share
//! that, or you call [`Builder::unchecked_updates`]. As in JSON, `Some(None)` is read back as
//! `None`. `Serialize` and `Deserialize` must not block, because they cannot be interrupted, and
//! other keys wait meanwhile.

mod error;
mod cbor;
mod fields;
mod codec;
mod request_id;
mod slot_value;
mod watchers;
mod values;
mod all_values;
mod hold;
pub(crate) mod task;
mod shared;
mod entry;
mod once;
mod map;
mod listing;
mod calls;
mod alarm;
mod kind;
mod kinds;
mod running;
mod default_store;
mod builder;
mod body;
mod saved_output;
mod layer;

pub use crate::keyed::body::KeyedBody;
pub use crate::keyed::builder::Builder;
pub use crate::keyed::entry::Entry;
pub use crate::keyed::error::{DrainError, Error, StartError};
pub use crate::keyed::kind::Kind;
pub use crate::keyed::layer::{KeyedLayer, KeyedService};
pub use crate::keyed::listing::ListedKey;
pub use crate::keyed::map::Keyed;
pub use crate::keyed::values::Value;

#[cfg(test)]
mod tests;
