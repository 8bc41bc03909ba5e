//! The stage `overload`: a task gets as many requests at a time as it can serve. Others wait, so
//! that each client and each key has its share.
//!
//! A client is a verified identity, or else a network. A request with a cookie or with
//! `Authorization` belongs to a session, and goes ahead of new visitors. A request that waits in
//! vain counts as `limited` by the rule `overload`. Responses from the cache need no turn.

use std::num::NonZeroU32;
use std::rc::Rc;
use std::time::Duration;

use http::header;
use mandoline_config_values::units::HumanDuration;
use mandoline_shield::client_hash::{ClientHash, ClientParts};
use mandoline_shield::fair_queue::Flows;
use tokio::time::Instant;
use tracing::debug;

use crate::config::shield::ShieldDecision;
use crate::hold::grpc_timeout::client_timeout;
use crate::limits::task_queue::{TaskTurn, WaitingRequest};
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest, Keyed};
use crate::upstreams::target::{NextHop, RequestTarget};

/// The name of this stage among the rules of the shield.
const NAME: &str = "overload";

/// How long a request waits for its turn, unless the operator has said so. People wait for two
/// seconds without a complaint.
const WAIT: Duration = Duration::from_secs(2);

/// Waits until the task has time for the request. The proxies of another region do that there.
pub(crate) async fn take_turn<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    keyed: &Keyed,
    target: &RequestTarget,
) -> Result<Option<TaskTurn>, ProxyError> {
    let setup = Rc::clone(&request.setup);
    let shield = setup.config.shield.as_deref();
    let Some(overload) = shield.and_then(|shield| shield.overload.as_ref()) else {
        return Ok(None);
    };
    let Some(request) = E::real(request) else {
        let IncomingRequest { worker, exchange, .. } = request;
        exchange.explain(|draft| draft.turns(worker.limits.tasks.counts(target.session())));
        return Ok(None);
    };
    let NextHop::Task(upstream) = &target.to else { return Ok(None) };
    if target.is_releasing {
        // Another task gets it in a moment.
        return Ok(None);
    }
    let queue = upstream.queue.get_or_init(|| request.worker.limits.tasks.of(target.session()));
    if overload.is_dry_run {
        let (turn, has_to_wait) = queue.enter_dry(overload.concurrent.map(NonZeroU32::get));
        if has_to_wait {
            request.exchange.record_shield(&NAME.into(), ShieldDecision::WouldLimit);
        }
        return Ok(Some(turn));
    }
    match queue.enter(overload.concurrent.map(NonZeroU32::get), || flows(request, admitted, keyed))
    {
        Ok(turn) => Ok(Some(turn)),
        Err(waiting) => {
            let given = overload.wait.map(|HumanDuration(wait)| wait);
            let max_wait = given.unwrap_or_else(|| queue.max_wait(WAIT));
            Box::pin(wait(request, waiting, max_wait)).await.map(Some)
        }
    }
}

/// Holds a request until its turn comes.
async fn wait(
    request: &mut IncomingRequest,
    waiting: WaitingRequest,
    max_wait: Duration,
) -> Result<TaskTurn, ProxyError> {
    let since = Instant::now();
    let waits = &mut request.waits;
    if waits.deadline.is_none() {
        let left = client_timeout(&request.head.headers);
        waits.deadline = left.and_then(|left| since.checked_add(left));
    }
    let left = waits.deadline.map(|deadline| deadline.saturating_duration_since(since));
    let max_wait = left.map_or(max_wait, |left| left.min(max_wait));
    debug!(patience = ?max_wait, "Request waits for an overloaded task");
    let IncomingRequest { body, presence, .. } = &*request;
    let disconnect = async {
        if !body.has_unread() {
            // Until then the connection itself notices it.
            presence.wait_for_pipelined().await;
        }
        presence.wait_for_disconnect().await;
    };
    let turn = tokio::select! {
        turn = waiting.turn(max_wait) => turn,
        () = disconnect => return Err(ProxyError::ClientLeft),
    };
    request.waits.held += since.elapsed();
    request.resume();
    turn.ok_or_else(|| {
        request.exchange.record_shield(&NAME.into(), ShieldDecision::Limited);
        ProxyError::Overloaded
    })
}

/// Returns what the request counts with: its sender and its key. The flag is true if it is one of a
/// session, which goes first.
fn flows(request: &IncomingRequest, admitted: &Admitted, keyed: &Keyed) -> (Flows, bool) {
    let headers = &request.head.headers;
    // The proxy itself has added the cookie of a new session.
    let has_cookie = headers.contains_key(header::COOKIE) && admitted.session.is_none();
    let has_session = has_cookie || headers.contains_key(header::AUTHORIZATION);
    let hash = ClientHash::new(request.worker.limits.secret);
    let mut client = hash;
    let mut key = hash;
    // Some auth services do not say who it is.
    match admitted.caller.as_ref().filter(|caller| !caller.subject().is_empty()) {
        Some(caller) => {
            client.add(caller.method().as_bytes());
            client.add(caller.subject().as_bytes());
        }
        None => client.add_network(request.client.address(), 32, 64),
    }
    let client = client.finish();
    let key = keyed.key.map_or(client, |number| {
        key.add(b"key");
        key.add_number(number.0);
        key.finish()
    });
    ([client, key], has_session)
}
