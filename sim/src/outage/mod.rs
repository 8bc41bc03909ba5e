//! A job in several regions that is deployed all the time, and loses one region for a while.
//!
//! The product's leader and replicated state decide. Tasks, the log and the load are models. Unlike
//! `cluster`, this has no bad network, so it reaches ten thousand tasks.

pub mod scenario;
mod key_load;
mod tasks;
pub mod job;
