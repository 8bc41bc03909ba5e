//! The stage `key`: finds the key of a request, if its route leads to a job.
//!
//! The route names the *place* of the key, such as a header or a field of the body. Usually the
//! bytes at that place are the key. A route may instead have a *lookup*, which translates them into
//! another key, or a script, which finds the key by itself.

use std::rc::Rc;

use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_source::KeyError;
use mandoline_core::model::name::JobName;
use mandoline_upstream::llm::request::{LlmRequest, is_upload};
use mandoline_upstream::new_key::{NewKey, check_segments, is_absent};

use crate::config::script::ScriptStage;
use crate::hold::in_flight::RequestFacts;
use crate::identity::client::Host;
use crate::lookup::{Lookup, LookupError};
use crate::own_responses::proxy_error::ProxyError;
use crate::response_cache::KeyDigest;
use crate::script::RouteScript;
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest, KeyTranslation, Keyed};
use crate::stages::key_body::{KeyBody, read_body};
use crate::stages::scripted::{self, ScriptKey};

/// Finds the key at the place that the route names. Requests to a pool have none.
pub(crate) async fn key<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
) -> Result<Keyed, ProxyError> {
    let Admitted { route, job, .. } = admitted;
    let Some(place) = route.key() else { return Ok(Keyed::default()) };
    if let Some(script) = route.script_at(ScriptStage::Key) {
        return run_script(request, admitted, Rc::clone(script)).await;
    }

    request.exchange.explain(|draft| {
        draft.key_source(job, place.to_string(), format!("the key is {}", place.describe()));
    });

    // The futures of the rare steps are boxed, here and below. Otherwise their size would be part
    // of the future of every request.
    let body = if needs_body(request, admitted, place) {
        Box::pin(read_key_body(request, route.is_llm)).await?
    } else {
        None
    };

    match &route.lookup {
        None => direct_key(request, admitted, place, body).await,
        Some(lookup) => translated_key(request, admitted, place, body, lookup).await,
    }
}

/// Returns the key as the head of a request has it, before any lookup. The cache needs that to keep
/// the responses for different keys apart. This counts no load, and draws no key.
pub(crate) async fn peek_key<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
) -> Option<KeyDigest> {
    let Some(place) = admitted.route.key() else { return Some(KeyDigest::of(&[], &[])) };
    let Some(script) = admitted.route.script_at(ScriptStage::Key) else {
        let [group, key] = place.group_and_bytes_in(&key_input(request, &admitted.host)).ok()?;
        return Some(KeyDigest::of(&group, &key));
    };
    Some(match Box::pin(scripted::key(request, admitted, Rc::clone(script))).await.ok()? {
        ScriptKey::Grouped(group, key) => KeyDigest::of(&group, &key),
        ScriptKey::Whole(key) => KeyDigest::of(&[], &key),
    })
}

/// Takes the bytes at `place` as the key.
async fn direct_key<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    place: &KeyFrom,
    body: Option<KeyBody>,
) -> Result<Keyed, ProxyError> {
    let Admitted { route, host, job, .. } = admitted;
    let input = key_input(request, host);
    let body_fault = fault_of(body.as_ref());

    let search = match body {
        Some(body) => Box::pin(body.search(place, input, KeyFrom::find_in)).await,
        None => place.find_in(&input).inspect(|key| {
            // Operators see the text of a hot key, so we record it only where it is no secret.
            if place.is_public() {
                job.owners.clerk.name_offered(*key, || place.bytes_in(&input).ok());
            }
        }),
    };

    // A body that we cannot decompress may well contain a key, so its request gets no new one.
    let may_draw = route.options().new_key && body_fault.is_none();
    let key = match search {
        Ok(key) => key,
        Err(miss) if may_draw && is_absent(&miss) => draw_key(request, place)?,
        Err(miss) => return Err(refusal(&miss, place, body_fault)),
    };
    Ok(found(request, admitted, key, None))
}

/// Translates the bytes at `place` into the key.
async fn translated_key<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    place: &KeyFrom,
    body: Option<KeyBody>,
    lookup: &Lookup,
) -> Result<Keyed, ProxyError> {
    let Admitted { host, job, .. } = admitted;
    let input = key_input(request, host);
    let body_fault = fault_of(body.as_ref());

    let search = match body {
        Some(body) => Box::pin(body.search(place, input, KeyFrom::bytes_in)).await,
        None => place.bytes_in(&input),
    };
    let looked_up = search.map_err(|miss| refusal(&miss, place, body_fault))?;

    let translated = Box::pin(translate(request, host, &job.name, lookup, looked_up)).await?;
    Ok(found(request, admitted, translated.key(), Some(translated)))
}

/// Returns the parts of a request in which a key may be, apart from its body.
fn key_input<'a, E: Effects>(request: &'a IncomingRequest<E>, host: &'a Host) -> KeyInput<'a> {
    let client = Some(request.client.address());
    KeyInput { head: &request.head, host: host.as_str(), client, body: None }
}

/// Returns true if the body has to be read before the key can be found.
fn needs_body<E: Effects>(
    request: &IncomingRequest<E>,
    Admitted { route, host, .. }: &Admitted,
    place: &KeyFrom,
) -> bool {
    if route.is_llm {
        // A prompt can be long, so we read it only if the head does not decide the key.
        place.needs_body(&key_input(request, host)) && !has_no_prompt(request)
    } else {
        place.reads_body()
    }
}

/// Reads the body in which the key is. Returns `None` if a request to a model server turns out to
/// have none, which a body in chunks shows only when it is read.
async fn read_key_body<E: Effects>(
    request: &IncomingRequest<E>,
    is_llm: bool,
) -> Result<Option<KeyBody>, ProxyError> {
    let body = read_body(request, &request.head.headers, is_llm).await?;
    Ok(if is_llm && body.content.is_empty() { None } else { Some(body) })
}

/// Returns why a body could not be decompressed, if that happened. This alone is no error, because
/// the key may be found outside the body.
fn fault_of(body: Option<&KeyBody>) -> Option<String> {
    body?.fault.as_ref().map(ToString::to_string)
}

/// Returns the error for a request without a usable key. A fault of the body is the likelier cause,
/// so it takes precedence.
fn refusal(miss: &KeyError, place: &KeyFrom, body_fault: Option<String>) -> ProxyError {
    ProxyError::Key(body_fault.unwrap_or_else(|| explain_miss(miss, place)))
}

/// Says why a request has no usable key at `place`. A browser's first requests have none at all, so
/// that case also names the remedies.
fn explain_miss(miss: &KeyError, place: &KeyFrom) -> String {
    let cause = format!("{miss}; the key is {}", place.describe());
    if !is_absent(miss) || place.reads_body() || !place.is_whole() {
        return cause;
    }
    format!(
        "{cause}. To serve / and static files too, let the key be first({place}, 'home'). For browser sessions, use session_cookie in place of a key"
    )
}

/// Gives a request without a key at `place` a random one.
fn draw_key<E: Effects>(
    request: &mut IncomingRequest<E>,
    place: &KeyFrom,
) -> Result<SliceKey, ProxyError> {
    if place.reads_path() {
        check_segments(request.head.uri.path()).map_err(|why| ProxyError::Key(why.to_string()))?;
    }
    request.exchange.explain(|draft| {
        draft.add_sentence("it has none, so the proxy draws one for the header Mandoline-New-Key");
    });

    let key = NewKey::draw();
    key.add_with_seed(&mut request.head.headers);
    Ok(SliceKey::of(key.as_str().as_bytes()))
}

/// Returns true if a request to a model server has no JSON body, such as that for the list of
/// models.
fn has_no_prompt<E: Effects>(request: &IncomingRequest<E>) -> bool {
    let is_empty = match request.exchange.explanation() {
        None => request.body.is_empty(),
        Some(draft) => draft.body.is_none() && request.head.method.is_safe(),
    };
    is_empty || is_upload(&request.head.headers)
}

/// Lets the route's script find the key.
async fn run_script<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    script: Rc<RouteScript>,
) -> Result<Keyed, ProxyError> {
    let Admitted { route, host, job, .. } = admitted;
    request.exchange.explain(|draft| {
        let name = &script.config.name;
        draft.key_source(job, format!("script {name}"), format!("the script {name} finds the key"));
    });

    let (key, translated) = match (scripted::key(request, admitted, script).await?, &route.lookup) {
        (ScriptKey::Grouped(group, key), _) => (SliceKey::grouped(&group, &key), None),
        (ScriptKey::Whole(key), None) => (SliceKey::of(&key), None),
        (ScriptKey::Whole(key), Some(lookup)) => {
            let translated = translate(request, host, &job.name, lookup, key);
            let translated = Box::pin(translated).await?;
            (translated.key(), Some(translated))
        }
    };
    Ok(found(request, admitted, key, translated))
}

/// Records the key of a request.
fn found<E: Effects>(
    request: &mut IncomingRequest<E>,
    Admitted { route, job, upgrade, .. }: &Admitted,
    key: SliceKey,
    translated: Option<KeyTranslation>,
) -> Keyed {
    request.exchange.explain(|draft| draft.key(key));

    // A request that is only being explained must leave no trace in counters and budgets.
    if let Some(IncomingRequest { worker, setup, head, body, exchange, .. }) = E::real(request) {
        if route.is_llm {
            body.set_replay_limit(setup.config.limits.llm_body_bytes, &worker.replay_budget);
            let servers = job.llm(&setup.config, &worker.counters);
            exchange.llm = Some(Box::new(LlmRequest::new(servers, head, key, body.length())));
        }
        exchange.set_key(key, job, upgrade.is_some());
    }
    Keyed { key: Some(key), translated }
}

/// Translates a key through a lookup.
///
/// An operator may pause requests in order to change the lookup's table, so a cached result from
/// before the end of a pause may be outdated. A later stage checks a translation against the pauses
/// that cover its key. But a negative result has no key and ends the request here, so we repeat it
/// if any pause may have covered the request.
async fn translate<E: Effects>(
    request: &IncomingRequest<E>,
    host: &Host,
    job: &Rc<JobName>,
    lookup: &Lookup,
    looked_up: Vec<u8>,
) -> Result<KeyTranslation, ProxyError> {
    request.exchange.explain(|draft| {
        draft.fact("lookup", lookup.name());
        draft.add_sentence(format!("the lookup {:?} translates it", lookup.name()));
    });

    let mut found = request.look_up(lookup, &looked_up, None).await;
    let mut since = None;
    if matches!(
        found,
        Err(LookupError::NotFound | LookupError::TwoAnswers | LookupError::BadLength(_))
    ) {
        let facts = RequestFacts::of(&request.head, &host.0, Some(job), None);
        since = request.worker.pauses.ended.last_covering_any_key(&facts);
        if since.is_some() {
            found = request.look_up(lookup, &looked_up, since).await;
        }
    }

    let translation = found.map_err(ProxyError::Lookup)?;
    request.exchange.explain(|draft| draft.translation(&looked_up, &translation));
    Ok(KeyTranslation { looked_up, translation, since })
}
