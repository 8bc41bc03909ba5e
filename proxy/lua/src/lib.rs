//! Runs Lua scripts of operators in a sandbox.
//!
//! A script gets `string`, `table`, `math` and the functions of its host, and nothing else: no
//! files, no processes, no code from elsewhere. Each call has a budget of instructions and of
//! memory. Patterns count against it too, because a client chooses the text that they search.
//!
//! A host function that has to wait suspends the script and returns to the host, which resumes it
//! with the result. So one state can run many calls at a time on one thread.

pub mod budget;
pub mod error;
mod byte_set;
pub mod pattern;
mod strings;
pub mod sandbox;
