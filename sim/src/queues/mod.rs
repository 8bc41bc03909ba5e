//! Servers with workers and a queue, which become slow or fail. The real leader gets their
//! responses.
//!
//! A run lasts eleven minutes, and its trouble begins after five.

pub mod case;
mod server;
pub mod experiment;

#[cfg(test)]
mod tests;
