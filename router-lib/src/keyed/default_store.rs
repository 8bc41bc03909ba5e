//! The store of a map whose program has chosen none.

use std::sync::Arc;

use mandoline_core::owner::store::{MEMORY_ONLY, Store, URL_VARIABLE};

use crate::keyed::error::StartError;
use crate::slicelet;

/// Opens the store that the environment names. Returns `None` if that asks for memory only.
pub(super) fn open_default_store(
    task: &slicelet::Builder,
) -> Result<Option<Arc<dyn Store>>, StartError> {
    // A secret that comes from a file often ends with a newline.
    match std::env::var(URL_VARIABLE).unwrap_or_default().trim() {
        "" => Err(StartError::NoStore),
        MEMORY_ONLY => Ok(None),
        url => open(url, task).map(Some),
    }
}

/// Uses a thread of its own, because the caller may or may not be inside a runtime.
#[cfg(feature = "drivers")]
fn open(url: &str, task: &slicelet::Builder) -> Result<Arc<dyn Store>, StartError> {
    use crate::key_engine::open_job_store;
    use crate::runtime_thread::{CALLBACKS_MAX, spawn_thread};

    let (job, assigners) = task.job_and_assigners()?;
    let (url, connector) = (url.to_owned(), task.connector.clone().unshared());
    let (sender, opened) = std::sync::mpsc::channel();
    let open = async move {
        drop(sender.send(open_job_store(&url, &job, &assigners, &connector).await));
    };
    spawn_thread("mandoline-store", CALLBACKS_MAX, open).map_err(slicelet::StartError::Thread)?;
    match opened.recv().expect("opening a store does not panic") {
        Ok(database) => Ok(Arc::new(database)),
        Err(error) => Err(StartError::Store(error.to_string())),
    }
}

#[cfg(not(feature = "drivers"))]
fn open(_: &str, _: &slicelet::Builder) -> Result<Arc<dyn Store>, StartError> {
    Err(StartError::Store(
        "this program has no driver: use the feature `keyed`, or call Builder::store".to_owned(),
    ))
}
