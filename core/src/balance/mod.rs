//! From load reports to a plan: what the load is, what it will be, and which slices should move.

pub mod load_table;
pub mod unit_mismatch;
pub mod hot_keys;
pub mod forecast;
pub mod surge;
pub mod quarantine;
pub(crate) mod fatal_rows;
pub mod plan;
pub mod planner;
pub mod sizes;
pub mod imbalance;
pub mod heat_map;
