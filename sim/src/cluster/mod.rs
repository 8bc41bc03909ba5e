//! A whole cluster on a virtual clock and a bad network, with the decision code of the product.
//!
//! [`ClusterState`], [`Leader`], [`Watcher`] and both ends of a [session] come from `core`. This
//! module has their surroundings: the shells that carry messages and actions, a network, clocks,
//! faults, and a log that keeps just its contract (`replicated_log.rs`). The same seed gives the
//! same run, to the byte.
//!
//! Beside the faults of the network, the surroundings do this:
//!
//! * Half of the partitions isolate an assigner with some of its tasks. Single links break for
//!   minutes, or flap each second.
//! * Processes pause for up to ten minutes while their clock goes on, crash with or without their
//!   machine, and restart under their name. Twins claim the name of a living task.
//! * Disks take up to 1.5 s for a write. Clocks change their rates, mostly near the allowed limit.
//! * The application holds guards, some for longer than a lease, and its writes come up to half a
//!   minute late. In some runs most owners finish their work before they consent to a move.
//! * A plan takes up to 150 ms. A proposal waits for up to two seconds, and fails after five with
//!   an unknown result.
//!
//! [`ClusterState`]: mandoline_core::log::state::ClusterState
//! [`Leader`]: mandoline_core::leader::machine::Leader
//! [session]: mandoline_core::session
//! [`Watcher`]: mandoline_core::caller::watch::Watcher

mod clock;
mod network;
mod replicated_log;
pub mod fault_scenario;
pub mod flaw;
pub mod event_counts;
pub mod trace;
mod key_counters;
mod messages;
mod load_profile;
mod applied_state;
mod environment;
mod relay;
mod hub;
mod assigner;
mod task_streams;
mod request_guards;
mod finishing_slices;
mod slice_imports;
mod slice_worker;
mod task;
mod clerk;
mod fenced_storage;
mod broken_links;
mod fault_schedule;
mod service_view;
pub mod simulated_cluster;
pub mod sweep;
