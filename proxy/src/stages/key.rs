//! The stage `key`: finds the key of a request, if its route leads to a job.

use std::rc::Rc;

use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_core::key_hash::SliceKey;
use mandoline_core::key_source::KeyError;
use mandoline_core::name::JobName;
use mandoline_upstream::llm::request::{LlmRequest, is_upload};
use mandoline_upstream::new_key::{NewKey, check_segments, is_absent};

use crate::config::script::ScriptStage;
use crate::hold::in_flight::RequestFacts;
use crate::identity::client::Host;
use crate::lookup::{Lookup, LookupError};
use crate::own_responses::proxy_error::ProxyError;
use crate::script::RouteScript;
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest, KeyTranslation, Keyed};
use crate::stages::key_body::read_body;
use crate::stages::scripted::{self, ScriptKey};

/// Finds the key at the place that the route names. Requests to a pool have none.
pub(crate) async fn key<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
) -> Result<Keyed, ProxyError> {
    let Admitted { route, host, job, .. } = admitted;
    let Some(key) = route.key() else { return Ok(Keyed::default()) };
    if let Some(script) = route.script_at(ScriptStage::Key) {
        return run_script(request, admitted, Rc::clone(script)).await;
    }
    request.exchange.explain(|draft| {
        draft.key_source(job, key.to_string(), format!("the key is {}", key.describe()));
    });
    let input = KeyInput {
        head: &request.head,
        host: host.as_str(),
        client: Some(request.client.address()),
        body: None,
    };
    let needs_body = if route.is_llm {
        key.needs_body(&input) && !has_no_prompt(request)
    } else {
        key.reads_body()
    };
    let body = if needs_body {
        Some(Box::pin(read_body(request, &request.head.headers, route.is_llm)).await?)
    } else {
        None
    };
    // A body in chunks may turn out to be empty.
    let body = body.filter(|body| !route.is_llm || !body.content.is_empty());
    // The key may have been elsewhere.
    let fault = body.as_ref().and_then(|body| body.fault.as_ref()).map(ToString::to_string);
    let may_draw = route.options().new_key && fault.is_none();
    let refusal = |miss| ProxyError::Key(fault.unwrap_or_else(|| explain_miss(&miss, key)));
    let (key, translated) = match &route.lookup {
        None => {
            let found = match body {
                None => key.find_in(&input).inspect(|found| {
                    if key.is_public() {
                        job.owners.clerk.name_offered(*found, || key.bytes_in(&input).ok());
                    }
                }),
                Some(body) => Box::pin(body.search(key, input, KeyFrom::find_in)).await,
            };
            match found {
                Err(miss) if is_absent(&miss) && may_draw => (draw_key(request, key)?, None),
                found => (found.map_err(refusal)?, None),
            }
        }
        Some(lookup) => {
            let looked_up = match body {
                None => key.bytes_in(&input),
                Some(body) => Box::pin(body.search(key, input, KeyFrom::bytes_in)).await,
            };
            let translated =
                translate(request, host, &job.name, lookup, looked_up.map_err(refusal)?);
            let translated = Box::pin(translated).await?;
            (translated.key(), Some(translated))
        }
    };
    Ok(found(request, admitted, key, translated))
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
        (ScriptKey::Grouped(key), _) => (key, None),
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

/// Translates a key through a lookup. A negative answer ends the request, so it must be newer than
/// the last pause that may have covered the request. A positive answer is compared with pauses
/// later.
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
