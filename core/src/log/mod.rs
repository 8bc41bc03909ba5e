//! The replicated log: its entries, and the state that each assigner builds from them.

pub mod feature;
pub mod command;
pub mod reserved_slices;
pub mod state;
