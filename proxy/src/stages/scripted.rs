//! Runs a route's script at its stages, and carries out what it asks for.
//!
//! `admit` never sees a request that the shield or authentication refuses. `store` and `respond`
//! can answer in place of the task. After an error the client learns only that the script failed.
//! The file and the line are in the access log's `reason`, and in the log at most every 30 s for
//! each script and worker.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{Response, StatusCode};
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_core::model::key_hash::KEY_MAX_BYTES;
use mandoline_lua::error::ScriptError;
use mlua::{MultiValue, Value};
use tokio::time::Instant;
use tracing::warn;

use crate::config::script::ScriptStage;
use crate::lookup::LookupError;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::script::action::Action;
use crate::script::objects::{ScriptRequest, ScriptResponse, empty_head};
use crate::script::{ActionResult, RouteScript, ScriptRun, ScriptStep};
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest};
use crate::stages::key_body::{KeyBody, read_body};
use crate::workers::{RouteSetup, WorkerJob, WorkerSetup};

/// The key that a script has found.
pub(crate) enum ScriptKey {
    /// The bytes of the key.
    Whole(Vec<u8>),
    /// A group, and a key in it.
    Grouped(Vec<u8>, Vec<u8>),
}

/// Calls `admit(request)`, which may change headers, choose another job or answer.
pub(crate) async fn admit<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &mut Admitted,
    script: Rc<RouteScript>,
) -> Result<(), ProxyError> {
    // Boxed, because this variable also takes space in the future of a real request.
    let before = request.exchange.explanation().map(|_| Box::new(request.head.headers.clone()));
    let mut call = Call::begin(request, admitted, &script, ScriptStage::Admit)?;
    call.run().await?;
    let lent = call.run.lent().request.take().expect("only this function takes it back");
    drop(call);
    request.head = lent.head;
    admitted.cache_key = lent.cache_key;
    let chosen = lent.chosen;
    if let (Some(draft), Some(before)) = (request.exchange.explanation(), before) {
        let headers = (&*before, &request.head.headers);
        draft.changes(&script.config.name, headers, chosen.as_deref());
    }
    if let Some(name) = chosen {
        let job = chosen_job(&request.setup, &admitted.route, &name);
        admitted.job = job.map_err(|why| fault(request, &script, script.error(&why)))?;
    }
    Ok(())
}

/// Finds the job that a script has chosen.
fn chosen_job(
    setup: &WorkerSetup,
    route: &RouteSetup,
    name: &str,
) -> Result<Rc<WorkerJob>, String> {
    if route.key().is_none() {
        return Err(
            "request.job: this route leads to a pool, so it has no job to change".to_owned()
        );
    }
    let job = setup.job(name).map(Rc::clone);
    job.ok_or_else(|| {
        format!("request.job: the proxy does not know the job {name:?}: list it under jobs, or add a route to it")
    })
}

/// Calls `key(request)`, which returns the key, or a group and a key.
pub(crate) async fn key<E: Effects>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    script: Rc<RouteScript>,
) -> Result<ScriptKey, ProxyError> {
    let mut call = Call::begin(request, admitted, &script, ScriptStage::Key)?;
    let returned = call.run().await?;
    let key = parse_key(&returned);
    let key = key.map_err(|why| fault(call.request, &script, script.error(&why)))?;
    key.ok_or_else(|| {
        ProxyError::Key("the script of this route found no key in this request".to_owned())
    })
}

/// Parses what the function `key` has returned. `None` is no key.
fn parse_key(returned: &MultiValue) -> Result<Option<ScriptKey>, String> {
    let bytes = |value: Option<&Value>| match value {
        None | Some(Value::Nil) => Ok(None),
        Some(Value::String(text)) if (1..=KEY_MAX_BYTES).contains(&text.as_bytes().len()) => {
            Ok(Some(text.as_bytes().to_vec()))
        }
        Some(Value::String(text)) => Err(format!(
            "key(request) returned {} bytes: a key has 1 to {KEY_MAX_BYTES}",
            text.as_bytes().len()
        )),
        Some(Value::Integer(number)) => Ok(Some(number.to_string().into_bytes())),
        Some(other) => Err(format!(
            "key(request) returned a {}: return a string, or nil if there is no key",
            other.type_name()
        )),
    };
    let first = bytes(returned.front())?;
    let second = bytes(returned.get(1))?;
    Ok(first.map(|first| match second {
        None => ScriptKey::Whole(first),
        Some(member) => ScriptKey::Grouped(first, member),
    }))
}

/// Calls `store(request, response)` or `respond(request, response)`, which may change the head of
/// the response or answer in place of the task.
pub(crate) async fn respond<E: Effects, B>(
    request: &mut IncomingRequest<E>,
    admitted: &Admitted,
    (stage, script): (ScriptStage, Rc<RouteScript>),
    response: &mut Response<B>,
) -> Result<(), ProxyError> {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(());
    }
    let mut call = Call::begin(request, admitted, &script, stage)?;
    let status = response.status();
    let headers = std::mem::take(response.headers_mut());
    call.run.lent().response.replace(Some(ScriptResponse { status, headers }));
    call.run().await?;
    let lent = call.run.lent().response.take();
    let ScriptResponse { status, headers } = lent.expect("only this function takes it back");
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    Ok(())
}

/// A function that is running for a request. The script has the request's head meanwhile.
struct Call<'a, E> {
    request: &'a mut IncomingRequest<E>,
    script: &'a Rc<RouteScript>,
    run: ScriptRun,
    /// The body that the script has asked for. Its memory counts until the script ends.
    body: Option<KeyBody>,
    is_llm: bool,
}

impl<'a, E: Effects> Call<'a, E> {
    fn begin(
        request: &'a mut IncomingRequest<E>,
        admitted: &Admitted,
        script: &'a Rc<RouteScript>,
        stage: ScriptStage,
    ) -> Result<Self, ProxyError> {
        let run = script.run(stage).map_err(|error| fault(request, script, error))?;
        // The script gets the head itself, because a copy would cost more than a short script.
        let lent = ScriptRequest {
            head: std::mem::replace(&mut request.head, empty_head()),
            host: admitted.host.clone(),
            client: request.client.address(),
            route: Arc::clone(&admitted.route.counters.name),
            job: admitted.route.key().map(|_| Rc::clone(&admitted.job.name)),
            chosen: None,
            cache_key: None,
            body: None,
        };
        run.lent().request.replace(Some(lent));
        Ok(Self { request, script, run, body: None, is_llm: admitted.route.is_llm })
    }

    /// Runs the function to its end. Most do not ask for anything, and those need no memory for
    /// waiting.
    async fn run(&mut self) -> Result<MultiValue, ProxyError> {
        match self.run.begin() {
            Ok(ScriptStep::Returned(values)) => Ok(values),
            step => Box::pin(self.finish(step)).await,
        }
    }

    async fn finish(
        &mut self,
        mut step: Result<ScriptStep, ScriptError>,
    ) -> Result<MultiValue, ProxyError> {
        loop {
            match step {
                Ok(ScriptStep::Returned(values)) => return Ok(values),
                Ok(ScriptStep::Suspended(action)) => {
                    let result = self.carry_out(action).await?;
                    step = self.run.resume(result);
                }
                Err(error) => return Err(fault(self.request, self.script, error)),
            }
        }
    }

    /// Returns a part of the body. The body stays out of the script's memory, so it may be long.
    async fn find_in_body(&self, part: &KeyFrom) -> Result<ActionResult, ProxyError> {
        let lent = take_request(&self.run);
        let host = lent.host.as_str();
        let client = Some(lent.client);
        let input = KeyInput { head: &lent.head, host, client, body: None };
        let found = match read_body(self.request, &lent.head.headers, self.is_llm).await {
            Ok(body) => Ok(body.search(part, input, KeyFrom::bytes_in).await),
            Err(error) => Err(error),
        };
        self.run.lent().request.replace(Some(lent));
        Ok(found?.map_or(ActionResult::Nothing, ActionResult::Text))
    }

    async fn carry_out(&mut self, action: Action) -> Result<ActionResult, ProxyError> {
        let worker = Rc::clone(&self.request.worker);
        let draft = self.request.exchange.explanation();
        Ok(match action {
            Action::Answer(answer) => return Err(ProxyError::Scripted(answer)),
            Action::Body(_) if draft.is_some_and(|draft| draft.body.is_none()) => {
                ActionResult::Failed("body: this request has no body here".to_owned())
            }
            Action::Body(Some(part)) => self.find_in_body(&part).await?,
            Action::Body(None) => {
                let mut lent = take_request(&self.run);
                let body = read_body(self.request, &lent.head.headers, false).await;
                lent.body = body.as_ref().ok().map(|body| body.content.clone());
                self.run.lent().request.replace(Some(lent));
                let body = body?;
                // What is in an unknown coding may still be of use to the script.
                let fault = body.fault.as_ref();
                if let Some(fault) = fault.filter(|fault| !fault.is_unknown_coding()) {
                    return Err(ProxyError::Key(fault.to_string()));
                }
                let content = body.content.clone();
                self.body = Some(body);
                ActionResult::Text(content)
            }
            Action::Count { name, by, window } => {
                // The numbers of a running proxy are not those of a test.
                let counts = &worker.counts;
                let now = Instant::now();
                ActionResult::Number(if draft.is_some_and(|draft| draft.is_running) {
                    counts.peek(&name, now).saturating_add(by)
                } else {
                    counts.add(&name, by, window, now)
                })
            }
            Action::Lookup { name, key } => {
                let Some(lookup) = self.request.setup.config.services.lookups.get(&*name) else {
                    return Ok(ActionResult::Failed(format!(
                        "lookup: the configuration has no lookup {name:?}: add it under lookups"
                    )));
                };
                match self.request.look_up(lookup, &key, None).await {
                    Ok(answer) => ActionResult::Text(answer.to_vec()),
                    Err(LookupError::NotFound) => ActionResult::Nothing,
                    Err(error) => return Err(ProxyError::Lookup(error)),
                }
            }
            Action::Pause(length) => {
                self.explain(|| format!("holds it for {} s", length.as_secs_f64()));
                self.pause(length).await?;
                ActionResult::Nothing
            }
            Action::Tag(name) => {
                self.explain(|| format!("tags it as {name:?}"));
                match draft {
                    Some(draft) => draft.outcome.borrow_mut().tags.push(name),
                    None => worker.counters.tag(&name),
                }
                ActionResult::Nothing
            }
        })
    }

    /// Holds the request.
    async fn pause(&mut self, length: Duration) -> Result<(), ProxyError> {
        let Some(request) = E::real(self.request) else { return Ok(()) };
        let lent = take_request(&self.run);
        let empty = std::mem::replace(&mut request.head, lent.head);
        let waited = request.hold_for(length).await;
        let head = std::mem::replace(&mut request.head, empty);
        self.run.lent().request.replace(Some(ScriptRequest { head, ..lent }));
        waited
    }

    /// Explains what the script asks for.
    fn explain(&self, what: impl FnOnce() -> String) {
        let sentence = || format!("the script {} {}", self.script.config.name, what());
        self.request.exchange.explain(|draft| draft.add_sentence(sentence()));
    }
}

impl<E> Drop for Call<'_, E> {
    fn drop(&mut self) {
        if let Some(lent) = self.run.lent().request.take() {
            self.request.head = lent.head;
        }
    }
}

/// Takes the request back from a script that waits for the proxy.
fn take_request(run: &ScriptRun) -> ScriptRequest {
    run.lent().request.take().expect("the script waits for this function")
}

/// Counts and logs the fault of a script.
fn fault<E: Effects>(
    request: &IncomingRequest<E>,
    script: &RouteScript,
    error: ScriptError,
) -> ProxyError {
    request.count(CounterId::ScriptFaults);
    if request.exchange.explanation().is_none() && script.log_throttle.is_due(Instant::now()) {
        // The message may include bytes from a client.
        let text = error.to_string();
        warn!(error = %text.escape_debug(), "A script failed, and its request got a 500");
    }
    ProxyError::ScriptFailed(error)
}
