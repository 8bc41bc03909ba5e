//! Requests on hold: by an operator's pause, while the slice of their key moves, or while its owner
//! is lost.
//!
//! They wait here instead of failing, in queues that all work the same way. A new assignment or the
//! end of a pause wakes the queue. It releases the requests in order of arrival, at the pace of a
//! ramp (`mandoline_core::caller::ramp`), to protect the tasks from a burst. Each request then
//! looks up its task again.
//!
//! The number and size of held requests are limited for each pause and in total, and so is the time
//! of each one. Beyond a limit the client gets a 503. A request is dropped as soon as its client
//! disconnects. The connection detects this only at the end of the request body, so the body is
//! read as far as the capacity allows. `Presence` covers longer bodies.

pub(crate) mod service_holds;
pub(crate) mod capacity;
pub(crate) mod pause_registry;
pub(crate) mod worker_queues;
pub(crate) mod task_departures;
pub(crate) mod owner_queue;
pub(crate) mod in_flight;
pub(crate) mod ended_pauses;
pub(crate) mod active_pauses;
pub(crate) mod grpc_timeout;

use std::future::pending;
use std::time::Duration;

use http::request::Parts;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::SessionId;
use tokio::time::{Instant, sleep_until};

use crate::hold::owner_queue::{OWNER_WAIT, OwnerQueue, WaitCondition};
use crate::hold::pause_registry::WaitEnd;
use crate::hold::worker_queues::{BoundedQueue, QueueTicket, ReleaseSignal};
use crate::messages::client_body::ClientBody;
use crate::messages::client_body::state::GatherEnd;
use crate::messages::client_input::Presence;
use crate::own_responses::proxy_error::ProxyError;
use crate::own_responses::refusals::PauseRefusalReason;

/// A request that may have to wait, with the means to end its wait.
pub(crate) struct HeldRequest<'a> {
    pub(crate) head: &'a Parts,
    pub(crate) body: &'a ClientBody,
    pub(crate) presence: &'a Presence,
    pub(crate) totals: &'a mut WaitTotals,
    /// True if the client waits for `100 Continue` before it sends the body. The task decides about
    /// that.
    pub(crate) expects_continue: bool,
}

/// The total of a request's waits so far.
#[derive(Default)]
pub(crate) struct WaitTotals {
    // Its position among all requests of the worker, once it has waited.
    arrival: Option<u64>,
    /// The time spent waiting.
    pub(crate) held: Duration,
    // The latest time to wait for a slice to settle.
    settle_deadline: Option<Instant>,
    /// The client's own deadline, if it sent one. It is set with the first wait.
    pub(crate) deadline: Option<Instant>,
}

/// The reasons why a wait ended without a release.
pub(crate) enum WaitError {
    /// The capacity was exhausted, so the wait did not begin.
    NoCapacity(PauseRefusalReason),
    /// The longest allowed wait is over.
    TimedOut,
    /// The condition will not be met.
    Refused,
    /// The client disconnected, sent an invalid body, or reached its deadline.
    ClientGone(ProxyError),
}

/// A request waiting for an owner of its key. The limit covers all such waits together.
pub(crate) struct OwnerWait<'a> {
    owner_queue: &'a OwnerQueue,
    key: SliceKey,
    waiter: HeldRequest<'a>,
    // The latest time to wait for an owner.
    owner_deadline: Option<Instant>,
}

impl<'a> OwnerWait<'a> {
    pub(crate) const fn new(
        owner_queue: &'a OwnerQueue,
        key: SliceKey,
        waiter: HeldRequest<'a>,
    ) -> Self {
        Self { owner_queue, key, waiter, owner_deadline: None }
    }

    /// Returns the total time on hold, including pauses.
    pub(crate) const fn total_wait(&self) -> Duration {
        self.waiter.totals.held
    }

    /// Waits behind other requests for the same key, if there are any. Returns true if it had to
    /// wait.
    pub(crate) async fn wait_behind_others(&mut self) -> Result<bool, ProxyError> {
        match self.owner_queue.last_with_key(self.key) {
            Some(WaitCondition::Settled(task_generation)) => {
                self.until_settled(task_generation).await.map(|()| true)
            }
            // The owner may be back. The requests that wait for it detect that themselves.
            Some(WaitCondition::Owner { .. }) | None => Ok(false),
        }
    }

    /// Waits for an assignment newer than `task_generation` in which the slice of the key has
    /// settled.
    pub(crate) async fn until_settled(
        &mut self,
        task_generation: Generation,
    ) -> Result<(), ProxyError> {
        let Self { owner_queue, key, waiter, .. } = self;
        let latest = || Instant::now() + owner_queue.wait_max;
        let until = *waiter.totals.settle_deadline.get_or_insert_with(latest);
        // The task knows this assignment, so the clerk's source should have it soon.
        owner_queue.clerk.refresh(task_generation);
        let awaited = (*key, WaitCondition::Settled(task_generation));
        let result = waiter.wait(&owner_queue.queue, until, awaited, pending()).await;
        result.map_err(|error| match error {
            WaitError::NoCapacity(_) => ProxyError::OwnerQueueFull,
            WaitError::TimedOut | WaitError::Refused => ProxyError::OwnerTimeout,
            WaitError::ClientGone(refusal) => refusal,
        })
    }

    /// Waits until a task other than `lost` serves the key, or until `recovery` completes because
    /// the lost task answers again. Returns false on a timeout or without capacity.
    pub(crate) async fn until_owned(
        &mut self,
        lost: Option<SessionId>,
        recovery: impl Future<Output = ()>,
    ) -> Result<bool, ProxyError> {
        let Self { owner_queue, key, waiter, owner_deadline } = self;
        let latest = || Instant::now() + owner_queue.wait_max.min(OWNER_WAIT);
        let until = *owner_deadline.get_or_insert_with(latest);
        let awaited = (*key, WaitCondition::Owner { not: lost });
        match waiter.wait(&owner_queue.queue, until, awaited, recovery).await {
            Ok(()) => Ok(true),
            Err(WaitError::NoCapacity(_) | WaitError::TimedOut | WaitError::Refused) => Ok(false),
            Err(WaitError::ClientGone(refusal)) => Err(refusal),
        }
    }
}

impl HeldRequest<'_> {
    /// Waits in a queue until the request is released or `early_release` completes. `awaited` has
    /// its key and its condition.
    pub(crate) async fn wait<F>(
        &mut self,
        queue: &BoundedQueue<F>,
        until: Instant,
        awaited: (SliceKey, F),
        early_release: impl Future<Output = ()>,
    ) -> Result<(), WaitError> {
        let since = Instant::now();
        let result = self.wait_in(queue, until, awaited, early_release).await;
        self.totals.held += since.elapsed();
        result
    }

    async fn wait_in<F>(
        &mut self,
        queue: &BoundedQueue<F>,
        until: Instant,
        awaited: (SliceKey, F),
        early_release: impl Future<Output = ()>,
    ) -> Result<(), WaitError> {
        let bytes = head_bytes(self.head) + self.body.buffered_bytes();
        if self.totals.arrival.is_none() {
            let client_timeout = grpc_timeout::client_timeout(&self.head.headers);
            self.totals.deadline =
                client_timeout.and_then(|length| Instant::now().checked_add(length));
        }
        let deadline = self.totals.deadline;
        let (mut ticket, signal) =
            queue.enter(&mut self.totals.arrival, bytes, awaited).map_err(WaitError::NoCapacity)?;
        let is_client_deadline = deadline.is_some_and(|deadline| deadline <= until);
        let end = deadline.map_or(until, |deadline| deadline.min(until));

        tokio::select! {
            biased;
            signal = signal => match signal {
                // The sender disappears only together with the queue and its worker.
                Ok(ReleaseSignal::Go) | Err(_) => {
                    ticket.end = WaitEnd::Released;
                    Ok(())
                }
                Ok(ReleaseSignal::Fail) => {
                    ticket.end = WaitEnd::Failed;
                    Err(WaitError::Refused)
                }
            },
            () = early_release => {
                ticket.end = WaitEnd::Released;
                Ok(())
            }
            refusal = self.client_gone(&ticket) => Err(WaitError::ClientGone(refusal)),
            () = sleep_until(end) => {
                ticket.end = WaitEnd::TimedOut;
                Err(if is_client_deadline { WaitError::ClientGone(ProxyError::ClientDeadline) } else { WaitError::TimedOut })
            }
        }
    }

    /// Waits until the client disconnects or sends an invalid body, in the cases that the
    /// connection does not detect.
    async fn client_gone<F>(&self, ticket: &QueueTicket<'_, F>) -> ProxyError {
        if !self.body.has_unread() {
            self.presence.wait_for_pipelined().await;
            self.presence.wait_for_disconnect().await;
            return ProxyError::ClientLeft;
        }
        let body_error = async {
            if self.expects_continue {
                return pending().await;
            }
            match self.body.gather(GATHER_MAX, |more| ticket.grow(more)).await {
                GatherEnd::Enough | GatherEnd::Full => pending().await,
                GatherEnd::Gone => ProxyError::ClientLeft,
                GatherEnd::Broken => self.body.fault().expect("a broken body has an error"),
            }
        };
        tokio::select! {
            refusal = body_error => refusal,
            () = self.presence.wait_for_disconnect() => ProxyError::ClientLeft,
        }
    }
}

/// Estimates the memory of a head: its text and its header map entries.
fn head_bytes(head: &Parts) -> usize {
    let target = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let lines = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    target + lines.sum::<usize>() + head.headers.len() * HEADER_ENTRY_BYTES
}

/// The size of an entry in `http`'s header map, with its index.
const HEADER_ENTRY_BYTES: usize = 112;

/// The most bytes to read of a held request's body. Its end must be reached, or the client's
/// disconnect stays unnoticed behind unread bytes in the kernel. For longer bodies only a reset of
/// the connection is noticed.
const GATHER_MAX: usize = 1 << 20;
