//! Tests of the consensus layer as a whole: the storage by itself, a node alone, three nodes over
//! TCP.

mod faulty_disk;
pub(crate) mod kit;
pub(crate) mod relay;
mod storage;
mod golden;
mod power_loss;
mod single_node;
mod cluster;
mod members;
mod far_peers;
mod stalls;
mod returning_nodes;
mod slow_disks;
mod malformed;
mod simulated_log_contract;
mod features;
