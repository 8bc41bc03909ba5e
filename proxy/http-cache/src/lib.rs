//! The rules of a shared HTTP cache (RFC 9111, 5861, 9213 and 9875), without I/O: which responses
//! may be stored, how long they are fresh, which requests they answer, and how they are validated.
//!
//! A response is stored only if it says how long it is fresh. There is no guess by its age, and
//! requests cannot make the cache ask again: otherwise any client could send all its requests past
//! the cache.

pub mod directives;
pub mod freshness;
pub mod groups;
pub mod vary;
pub mod conditional;
pub mod stored_head;

#[cfg(test)]
mod tests;
