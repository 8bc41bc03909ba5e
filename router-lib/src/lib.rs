//! Shards a stateful service: each key has an owner, requests find that owner, and the key's state
//! follows when the key moves.
//!
//! A service is a *job*, and each of its processes is a *task*. The *assigners*, which the
//! `mandoline` binary runs, divide the job's keys among its tasks. They move keys when the load
//! shifts, and when tasks join or leave.
//!
//! # A server with state
//!
//! `keyed::Keyed<T>` is a map whose values live in the memory of their keys' owners. This cart
//! service keeps its carts through rebalancing and rolling restarts. A crash loses the carts of one
//! task, because there is no second copy.
//!
//! ```no_run
//! use axum::{Router, routing::get};
//! use mandoline::http::key::KeyFrom;
//! use mandoline::keyed::{Entry, Error, Keyed};
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Cart {
//!     items: Vec<String>,
//! }
//!
//! async fn add(cart: Entry<Cart>, item: String) -> Result<(), Error> {
//!     cart.update(|cart| cart.items.push(item)).await
//! }
//!
//! async fn show(cart: Entry<Cart>) -> Result<String, Error> {
//!     cart.read(|cart| cart.items.join(", ") + "\n").await
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let carts = Keyed::<Cart>::from_env("carts")?.start()?;
//!     let listener = tokio::net::TcpListener::bind(carts.address()).await?;
//!     let app = Router::new().route("/carts/{user}", get(show).post(add));
//!     let app = app.layer(carts.backhaul(KeyFrom::path(1)));
//!     axum::serve(listener, app).with_graceful_shutdown(carts.drained_on_signal()).await?;
//!     Ok(carts.drain().await?) // fails if the shutdown has lost carts
//! }
//! ```
//!
//! It needs the feature `axum`. `mandoline dev --linked --key path:1 -- cargo run` starts three
//! such tasks, with an assigner and a proxy. The library logs through `tracing`, so install a
//! subscriber to see its warnings.
//!
//! # A server that only checks ownership
//!
//! A cache, or a server whose state is in a database, needs no map. Its [`Slicelet`] knows which
//! keys the task owns. [`OwnershipLayer`](http::ownership::OwnershipLayer) rejects requests for
//! other keys, and reports the load:
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use axum::{Router, routing::get};
//! use mandoline::env::Environment;
//! use mandoline::http::{key::KeyFrom, ownership::OwnershipLayer};
//!
//! # fn app() -> Result<Router, Box<dyn std::error::Error>> {
//! let slicelet = Arc::new(Environment::read()?.slicelet().start()?);
//! let layer = OwnershipLayer::new(Arc::clone(&slicelet), KeyFrom::path(1));
//! let app = Router::new().route("/hello/{user}", get(async || "hello")).layer(layer);
//! # Ok(app)
//! # }
//! ```
//!
//! # A client
//!
//! A [`Clerk`] finds the owner of a key in its own memory, and continues with its last assignment
//! while no assigner is reachable. [`RouteLayer`](http::route::RouteLayer) sends each request to
//! that owner, and retries if the key has just moved. [`Clerk::channel`] does the same for gRPC.
//!
//! ```no_run
//! use axum::{body::Body, http::Request};
//! use hyper_util::{client::legacy::Client, rt::TokioExecutor};
//! use mandoline::Clerk;
//! use mandoline::http::{key::KeyFrom, route::RouteLayer};
//! use tower::{Layer, ServiceExt};
//!
//! # async fn call() -> Result<(), Box<dyn std::error::Error>> {
//! let clerk = Clerk::builder("carts").sources(["127.0.0.1:7400"]).start()?;
//! let client = Client::builder(TokioExecutor::new()).build_http();
//! let client = RouteLayer::new(clerk, KeyFrom::path(1)).layer(client);
//! let response = client.oneshot(Request::get("/carts/ann").body(Body::empty())?).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Where to look
//!
//! | to | use |
//! |---|---|
//! | keep state for each key | `keyed` |
//! | configure a task from environment variables | [`mod@env`] |
//! | serve, forward or send HTTP and gRPC requests | [`http`] |
//! | serve another protocol, or learn when keys come and go | [`slicelet`] |
//! | call another protocol | [`clerk`], [`retry`], [`replica_choice`] |
//! | keep a former owner from writing to your database | [`fence`] |
//! | move whole ranges of keys, such as those of a cache | [`transfer`] |
//! | reach another region | [`gateways`] |
//! | test your service in one process | `testing` |
//! | write a proxy | [`snapshot`], [`spill`], [`flags`], [`documents`] |
//!
//! # Features
//!
//! No feature is on by default, and routing needs none.
//!
//! | feature | adds |
//! |---|---|
//! | `keyed` | the module `keyed`, with serde and CBOR |
//! | `axum` | the same, with `Entry<T>` as an extractor and its error as a response |
//! | `json` | keys in JSON bodies and in tokens |
//! | `testing` | the module `testing`: a sharded service in one process, on a virtual clock |

mod error_text;
mod boot_clock;
mod sync;
mod guard_count;
pub mod fence;
pub mod replica_choice;
mod buckets;
pub mod snapshot;
mod startup_warning;
mod disk_cache;
mod counters;
mod answer_log;
mod key_texts;
mod hot;
mod sockets;
mod last_requests;
pub mod spill;
mod runtime_thread;
pub mod clerk;
pub mod documents;
pub mod flags;
pub mod retry;
pub mod gateways;
mod owned_slices;
mod guard;
pub mod transfer;
mod port_guard;
mod session;
pub mod slicelet;
#[doc(hidden)]
pub mod key_engine;
pub mod http;
mod terminator;
pub mod env;
#[cfg(feature = "keyed-without-drivers")]
pub mod keyed;
#[cfg(feature = "testing")]
pub mod testing;

pub use clerk::{Clerk, Router};
pub use last_requests::{RequestCounter, RequestUnderWay};
pub use mandoline_core::model::assignment::Assignment;
pub use mandoline_core::model::generation::Generation;
pub use mandoline_core::model::hand_off::HandOffId;
pub use mandoline_core::model::key_hash::SliceKey;
pub use mandoline_core::model::load::Load;
pub use mandoline_core::model::name::{JobName, TaskName};
pub use mandoline_core::model::report::Size;
pub use mandoline_core::model::slice::Slice;
pub use mandoline_core::model::task::{Address, SessionId, Task};
pub use mandoline_distributor::connect::Connector;
pub use mandoline_distributor::hub::Hub;
pub use mandoline_distributor::serve::WatchService;
pub use replica_choice::{Call, Verdict};
pub use slicelet::{Claim, Slicelet};
pub use snapshot::{NoTask, SendReceipt, Target};
pub use sockets::OpenSocket;
pub use spill::Utilisation;
