//! The stage `route`: finds the task that owns the key, or a server of the pool.

use std::future::pending;
use std::rc::Rc;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::region::REGION;
use tracing::debug;

use crate::hold::OwnerWait;
use crate::no_assignment::NoAssignment;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest, Keyed};
use crate::upstreams::pool::ConnectionPool;
use crate::upstreams::target::{NextHop, RequestTarget};
use crate::workers::{ANY_KEY, WorkerJob, WorkerSetup};

/// Finds the task that owns the key, or a server of the pool.
pub(crate) async fn route<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    keyed: &Keyed,
) -> Result<RequestTarget, ProxyError> {
    let IncomingRequest { worker, exchange, .. } = &*request;
    let job = &admitted.job;
    if admitted.route.key().is_none() {
        let found = job.owners.route(ANY_KEY, &worker.pool);
        exchange.explain(|draft| draft.server(job, found.is_some()));
        return found.ok_or(ProxyError::NoServer);
    }
    let key = keyed.key.expect("a request to a job has a key");
    if admitted.route.is_llm
        && let Some(request) = E::real(request)
        && let Some(target) = model_server(request, job, key)
    {
        return Ok(target);
    }
    let IncomingRequest { worker, setup, exchange, .. } = &*request;
    let found = find(job, key, &worker.pool, setup);
    exchange.explain(|draft| draft.owners(job, key, found.as_ref().ok()));
    // The owner was lost a moment ago, and the leader will soon name the next one.
    if matches!(found, Err(ProxyError::Unserved))
        && job.owner_queue.expects_owner()
        && let Some(request) = E::real(request)
    {
        return Box::pin(wait_for_owner(request, job, key)).await;
    }
    found
}

/// Finds the model server for a session: its owner, or another server of the same region if the
/// owner's queue is too long.
#[cold]
fn model_server(
    request: &IncomingRequest,
    job: &WorkerJob,
    key: SliceKey,
) -> Option<RequestTarget> {
    let IncomingRequest { worker, setup, exchange, .. } = request;
    let owners = &job.owners;
    let llm = exchange.llm.as_ref()?;
    if setup
        .config
        .max_staleness
        .is_some_and(|max_staleness| owners.clerk.check_age(max_staleness).is_err())
    {
        return None;
    }
    let owner = owners.route_except(key, &worker.pool, None)?;
    if owner.is_releasing || matches!(owner.to, NextHop::Region(_)) {
        return Some(owner);
    }
    let assignment = owners.clerk.assignment()?;
    let region = assignment.tasks.get(&owner.session())?.info.labels.get(REGION);
    let choice =
        llm.choose(setup.config.llm_alone, |task| task.info.labels.get(REGION) == region)?;
    Some(owners.redirect(owner, &choice, &worker.pool))
}

/// Holds a request until a task serves its key.
async fn wait_for_owner(
    request: &mut IncomingRequest,
    job: &WorkerJob,
    key: SliceKey,
) -> Result<RequestTarget, ProxyError> {
    let worker = Rc::clone(&request.worker);
    let setup = Rc::clone(&request.setup);
    debug!(job = %job.name, %key, "Request waits until a task serves its key");
    let (waiter, exchange) = request.held();
    let mut held = OwnerWait::new(&job.owner_queue, key, waiter);
    while held.until_owned(None, pending()).await? {
        exchange.resume(held.total_wait());
        match find(job, key, &worker.pool, &setup) {
            // This owner was lost, too.
            Err(ProxyError::Unserved) => {}
            found => return found,
        }
    }
    Err(ProxyError::Unserved)
}

/// Finds the task that owns a key.
fn find(
    job: &WorkerJob,
    key: SliceKey,
    pool: &ConnectionPool,
    setup: &WorkerSetup,
) -> Result<RequestTarget, ProxyError> {
    let unserved = || {
        NoAssignment::of(&job.owners.clerk).map_or(ProxyError::Unserved, ProxyError::NoAssignment)
    };
    let target = job.owners.route(key, pool).ok_or_else(unserved)?;
    if let Some(max_staleness) = setup.config.max_staleness {
        job.owners.clerk.check_age(max_staleness).map_err(ProxyError::StaleAssignment)?;
    }
    Ok(target)
}
