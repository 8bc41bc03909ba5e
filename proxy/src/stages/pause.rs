//! The stage `pause`: a request waits while a pause covers it, and behind others for the same key
//! while their slice moves.

use std::future::pending;

use http::request::Parts;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::proxies::pause_flags::PauseId;
use tokio::time::Instant;
use tracing::debug;

use crate::config::PauseExemptions;
use crate::hold::active_pauses::ActivePause;
use crate::hold::in_flight::RequestFacts;
use crate::hold::{OwnerWait, WaitError};
use crate::own_responses::proxy_error::ProxyError;
use crate::own_responses::refusals::{PauseRefusal, PauseRefusalReason};
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest, Keyed};

/// Holds the request while a pause covers it, or while others for the same key are held.
pub(crate) async fn pause<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    keyed: &mut Keyed,
) -> Result<(), ProxyError> {
    // A pool is not a job for pauses, which can still name its host or path. It has no moving
    // slices either.
    let job = admitted.route.key().map(|_| &admitted.job);
    let name = job.map(|job| &job.name);
    let is_exempt = is_exempt(&request.setup.config.exempt, &mut request.head);
    // This comes first, because a pause may begin meanwhile.
    let holds = &request.worker.pauses.registry().service_holds;
    let left = holds.left(&admitted.job.name, keyed.key).filter(|_| !is_exempt);
    if let Some((left, request)) = left.zip(E::real(request)) {
        request.hold_for(left).await?;
    }
    let mut facts = RequestFacts::of(&request.head, &admitted.host.0, name, keyed.key);
    if keyed.translated.is_some() {
        Box::pin(retranslate_after_pauses(request, admitted, keyed, &mut facts)).await?;
    }
    let Some(request) = E::real(request) else {
        let IncomingRequest { worker, exchange, .. } = request;
        exchange.explain(|draft| draft.waits(&worker.pauses, &facts, &admitted.job, is_exempt));
        return Ok(());
    };
    if !is_exempt {
        if request.worker.pauses.is_any() {
            Box::pin(wait_for_pauses(request, admitted, keyed, &mut facts)).await?;
        }
        request.exchange.track_in_flight(facts);
    }
    let Some((job, key)) = job.zip(keyed.key) else { return Ok(()) };
    let (held, exchange) = request.held();
    let mut held = OwnerWait::new(&job.owner_queue, key, held);
    if held.wait_behind_others().await? {
        exchange.resume(held.total_wait());
    }
    Ok(())
}

/// Repeats the lookup of a key if a pause that covered the request has ended since.
async fn retranslate_after_pauses<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    keyed: &mut Keyed,
    facts: &mut RequestFacts,
) -> Result<(), ProxyError> {
    // A pause may also have covered the new translation.
    while let Some(translated) = &keyed.translated {
        let ended = request.worker.pauses.ended.last_covering(facts);
        if ended <= translated.since {
            break;
        }
        retranslate(request, admitted, keyed, facts, ended).await?;
    }
    Ok(())
}

/// Repeats the lookup after the end of a pause. The purpose of the pause may have been to move the
/// key to another shard.
async fn retranslate<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    keyed: &mut Keyed,
    facts: &mut RequestFacts,
    ended: Option<Instant>,
) -> Result<(), ProxyError> {
    let lookup = admitted.route.lookup.as_ref();
    let Some((lookup, translated)) = lookup.zip(keyed.translated.as_mut()) else { return Ok(()) };
    let since = ended.unwrap_or_else(Instant::now);
    let translation = request.look_up(lookup, &translated.looked_up, Some(since)).await;
    translated.translation = translation.map_err(ProxyError::Lookup)?;
    translated.since = translated.since.max(Some(since));
    let key = translated.key();
    keyed.key = Some(key);
    facts.key = Some(key);
    if let Some(request) = E::real(request) {
        request.exchange.record.key = Some(key);
    }
    Ok(())
}

/// Holds the request until it has waited for every pause that covers it.
async fn wait_for_pauses(
    request: &mut IncomingRequest,
    admitted: &Admitted,
    keyed: &mut Keyed,
    facts: &mut RequestFacts,
) -> Result<(), ProxyError> {
    let timeout = request.setup.config.timeouts.pause;
    let until = Instant::now() + timeout;
    let mut waited_at: Vec<PauseId> = Vec::new();
    while let Some(pause) = request.worker.pauses.find_holding(facts, &waited_at) {
        waited_at.push(pause.state.id);
        debug!(pause = %pause.state.id, key = keyed.key.map(display), "Request waits for a pause");
        // Requests without a key are ordered only by their arrival.
        let queue_key = keyed.key.unwrap_or(SliceKey::MIN);
        let (mut waiter, _) = request.held();
        let waited = waiter.wait(&pause.queue, until, (queue_key, ()), pending());
        let refusal = |why| refusal(&pause, why);
        waited.await.map_err(|ended| match ended {
            WaitError::NoCapacity(why) => refusal(why),
            WaitError::TimedOut => refusal(PauseRefusalReason::HeldTooLong(timeout)),
            WaitError::Refused if pause.refuses_held() => refusal(PauseRefusalReason::FailsAtEnd),
            WaitError::Refused => refusal(PauseRefusalReason::ProxyStopping),
            WaitError::ClientGone(refusal) => refusal,
        })?;
        retranslate(request, admitted, keyed, facts, pause.release_began()).await?;
        // Other pauses may have ended or begun meanwhile. There is no await between the last two
        // checks.
        retranslate_after_pauses(request, admitted, keyed, facts).await?;
    }
    if !waited_at.is_empty() {
        request.resume();
    }
    Ok(())
}

fn refusal(active_pause: &ActivePause, why: PauseRefusalReason) -> ProxyError {
    let pause = active_pause.state.id;
    let lasts_yet = active_pause.state.time_left();
    ProxyError::Paused(PauseRefusal { pause, why, lasts_yet })
}

/// Returns true if no pause may hold the request. Removes the header that proves it, because tasks
/// must not see it.
fn is_exempt(exempt: &PauseExemptions, head: &mut Parts) -> bool {
    let PauseExemptions { paths, header } = exempt;
    let is_probe = paths.iter().any(|path| **path == *head.uri.path());
    let Some((name, secret)) = header else { return is_probe };
    let shown = head.headers.remove(name);
    is_probe || shown.is_some_and(|shown| is_same(shown.as_bytes(), secret.as_bytes()))
}

/// Compares in constant time, so the duration reveals nothing about the secret.
fn is_same(shown: &[u8], secret: &[u8]) -> bool {
    let differing = shown.iter().zip(secret).fold(0, |all, (a, b)| all | (a ^ b));
    shown.len() == secret.len() && differing == 0
}
