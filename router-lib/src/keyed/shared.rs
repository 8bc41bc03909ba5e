//! What the handles of a map share, whatever their kind of key.

use std::sync::Arc;

use crate::clerk::Clerk;
use crate::key_engine::Store;
use crate::keyed::all_values::AllValues;
use crate::keyed::task::MapTask;

/// Dropping this ends the task, so entries and handlers have only weak references to it.
pub(super) struct SharedMap {
    pub(super) values: Arc<AllValues>,
    pub(super) task: Arc<MapTask>,
    pub(super) store: Option<Arc<dyn Store>>,
    pub(super) clerk: Clerk,
    pub(super) listen_address: String,
}

impl Drop for SharedMap {
    fn drop(&mut self) {
        self.task.steps.forced.cancel();
        // The engine's thread may keep the slicelet until the program has exited.
        if let Some(port) = &self.task.slicelet.request_port {
            port.flush_blocking();
        }
    }
}
