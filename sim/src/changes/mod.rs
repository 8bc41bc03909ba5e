//! Ordinary events in the life of a small cache, and what each costs with Mandoline and with a
//! ring.
//!
//! A run lasts twenty minutes, and its change comes after five.

pub mod case;
mod traffic;
pub mod figures;
pub mod experiment;

#[cfg(test)]
mod tests;
