//! A copy of a service's EndpointSlices, which follows the API server through broken connections.

use std::collections::BTreeMap;

use mandoline_core::model::user_error::UserError;
use tokio::time::{Instant, timeout_at};

use crate::kubernetes::endpoint_slice::{EndpointSlice, Pod, UnusablePod};
use crate::kubernetes::reconnect::ReconnectDelay;
use crate::kubernetes::slice_watch::{ApiStatus, SliceChange, SliceClient, SliceWatch};

/// The slices as the API server has last reported them.
pub(super) struct SliceMirror {
    client: SliceClient,
    /// `None` until the slices are listed again.
    watch: Option<SliceWatch>,
    reconnect: ReconnectDelay,
    /// By name.
    slices: BTreeMap<String, EndpointSlice>,
}

/// Why a list or a watch has failed.
pub(super) struct WatchFailure {
    pub(super) error: UserError,
    /// Whether the connection had been stable, so that this failure begins a new outage.
    pub(super) is_new_outage: bool,
}

impl SliceMirror {
    pub(super) fn new(client: SliceClient) -> Self {
        Self { client, watch: None, reconnect: ReconnectDelay::new(), slices: BTreeMap::new() }
    }

    /// Waits until the slices may have changed. Only an open watch also returns at `deadline`,
    /// because without one the copy may be stale. After a failure, the next call reconnects.
    pub(super) async fn next_change(
        &mut self,
        deadline: Option<Instant>,
    ) -> Result<(), WatchFailure> {
        self.update(deadline).await.map_err(|error| {
            self.watch = None;
            WatchFailure { error, is_new_outage: self.reconnect.was_stable() }
        })
    }

    /// Returns the pods that have this port, and the endpoints that cannot be tasks.
    pub(super) fn pods(&self, port: Option<&str>) -> (Vec<Pod>, Vec<UnusablePod>) {
        let (mut pods, mut unusable) = (Vec::new(), Vec::new());
        for endpoint in self.slices.values().flat_map(|slice| slice.pods(port)) {
            match endpoint {
                Ok(pod) => pods.push(pod),
                Err(pod) => unusable.push(pod),
            }
        }
        (pods, unusable)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slices.is_empty()
    }

    async fn update(&mut self, deadline: Option<Instant>) -> Result<(), UserError> {
        let Some(watch) = &mut self.watch else { return self.list().await };
        let change = match deadline {
            Some(deadline) => match timeout_at(deadline, watch.next()).await {
                Ok(change) => change?,
                Err(_elapsed) => return Ok(()),
            },
            None => watch.next().await?,
        };
        self.apply(change)
    }

    /// Replaces the copy by a new list, and watches for the changes after it.
    async fn list(&mut self) -> Result<(), UserError> {
        self.reconnect.wait().await;
        let (slices, watch) = self.client.open().await?;
        let named = slices.into_iter().map(|slice| (slice.metadata.name.clone(), slice));
        self.slices = named.collect();
        self.watch = Some(watch);
        Ok(())
    }

    /// Applies a change. `None` is the end of the watch.
    fn apply(&mut self, change: Option<SliceChange>) -> Result<(), UserError> {
        match change {
            Some(SliceChange::Added(slice) | SliceChange::Modified(slice)) => {
                self.slices.insert(slice.metadata.name.clone(), slice);
            }
            Some(SliceChange::Deleted(slice)) => {
                self.slices.remove(&slice.metadata.name);
            }
            Some(SliceChange::Error(ApiStatus { code, message })) => {
                return Err(UserError::new(format!(
                    "the API server has ended the watch: {code} {message}"
                )));
            }
            // API servers end each watch after half an hour or more.
            None if self.reconnect.was_stable() => self.watch = None,
            None => return Err(UserError::new("the API server has closed the watch")),
        }
        Ok(())
    }
}
