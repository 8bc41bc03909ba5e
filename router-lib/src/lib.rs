//! Finds the owner of a key in nanoseconds, and tells a task which keys it owns.
//!
//! A sharded service has two sides. A task holds a [`slicelet::Slicelet`]: it knows the task's keys
//! and reports the task's load. A caller holds a [`Clerk`], which finds the owner of a key. Both
//! follow the assignments of the assigner. If no assigner is reachable, both continue with the last
//! assignment. Here are a server and its client, with a protocol of one line:
//!
//! ```no_run
//! use std::error::Error;
//! use std::io::{BufRead, BufReader, Write};
//! use std::net::{TcpListener, TcpStream};
//! use std::time::Duration;
//!
//! use mandoline::retry::Attempts;
//! use mandoline::slicelet::{Claim, Slicelet};
//! use mandoline::{Clerk, SliceKey};
//!
//! fn serve(slicelet: &Slicelet, listener: &TcpListener) -> Result<(), Box<dyn Error>> {
//!     for stream in listener.incoming() {
//!         let mut stream = stream?;
//!         let mut key = String::new();
//!         BufReader::new(&stream).read_line(&mut key)?;
//!         match slicelet.claim(key.trim().as_bytes()) {
//!             Claim::Mine => writeln!(stream, "200 hello, {}", key.trim())?,
//!             Claim::Elsewhere(owner) => writeln!(stream, "421 {}", owner.generation)?,
//!         }
//!     }
//!     Ok(())
//! }
//!
//! async fn ask(clerk: &Clerk, key: &str) -> Result<String, Box<dyn Error>> {
//!     let mut attempts = Attempts::new(clerk, SliceKey::of(key.as_bytes()), Duration::from_secs(5));
//!     loop {
//!         let target = attempts.next().await?;
//!         let mut stream = TcpStream::connect(target.address().as_str())?;
//!         writeln!(stream, "{key}")?;
//!         let mut answer = String::new();
//!         BufReader::new(stream).read_line(&mut answer)?;
//!         match answer.trim().split_once(' ') {
//!             Some(("421", generation)) => attempts.not_owner(generation.parse()?), // another has it
//!             Some(("503", generation)) => attempts.in_transit(generation.parse()?), // it is moving
//!             _ => return Ok(answer),
//!         }
//!     }
//! }
//!
//! # async fn both() -> Result<(), Box<dyn Error>> {
//! let listener = TcpListener::bind("127.0.0.1:9000")?;
//! let slicelet = Slicelet::builder("kv", "kv-0", "127.0.0.1:9000").assigners(["127.0.0.1:7400"]);
//! let slicelet = slicelet.start()?;
//! slicelet.ready().await?;
//! std::thread::spawn(move || serve(&slicelet, &listener).expect("it serves"));
//!
//! let clerk = Clerk::builder("kv").sources(["127.0.0.1:7400"]).start()?;
//! clerk.ready().await;
//! println!("{}", ask(&clerk, "user-42").await?);
//! # Ok(())
//! # }
//! ```

mod error_text;
mod boot_clock;
mod sync;
mod guard_count;
pub mod fence;
pub mod replica_choice;
/// The former name of [`replica_choice`].
#[deprecated(note = "renamed to `replica_choice`")]
pub mod choice {
    pub use crate::replica_choice::*;
}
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
/// The former name of [`retry`].
#[deprecated(note = "renamed to `retry`")]
pub mod tries {
    pub use crate::retry::*;
}
pub mod gateways;
mod owned_slices;
mod guard;
pub mod transfer;
mod port_guard;
mod session;
pub mod slicelet;
pub mod http;
#[cfg(feature = "testing")]
pub mod testing;

pub use clerk::{Clerk, Router};
pub use last_requests::{RequestCounter, RequestUnderWay};
pub use mandoline_core::assignment::Assignment;
pub use mandoline_core::generation::Generation;
pub use mandoline_core::hand_off::HandOffId;
pub use mandoline_core::key_hash::SliceKey;
pub use mandoline_core::load::Load;
pub use mandoline_core::name::{JobName, TaskName};
pub use mandoline_core::report::Size;
pub use mandoline_core::slice::Slice;
pub use mandoline_core::task::{Address, SessionId, Task};
pub use mandoline_distributor::connect::Connector;
pub use mandoline_distributor::hub::Hub;
pub use mandoline_distributor::serve::WatchService;
pub use replica_choice::{Call, Verdict};
pub use slicelet::{Claim, Slicelet};
#[allow(deprecated)]
pub use snapshot::Sent;
pub use snapshot::{NoTask, SendReceipt, Target};
pub use sockets::OpenSocket;
pub use spill::Utilisation;
