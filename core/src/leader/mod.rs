//! What the leading assigner decides. [`machine::Leader`] turns events and the time into entries
//! of the log. The modules above it each track one matter for it, and those below it preview its
//! decisions.

pub mod brake;
pub mod caller_reports;
pub mod liveness;
pub mod health;
mod store_outages;
pub mod restart;
pub mod performance;
pub mod hints;
mod hand_off_tracker;
pub mod pause_tracker;
pub mod returning_tasks;
mod former_slices;
pub mod machine;
pub mod outlook;
pub mod what_if;
pub mod saved_plan;
