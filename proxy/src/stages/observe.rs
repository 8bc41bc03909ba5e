//! The stage `observe`: follows a request from its head to the last byte of the response. The
//! exchange counts the end exactly once, when it is dropped, with the latest known state.
//!
//! Details for logs and trusted clients are collected only if somebody will read them.

use std::fmt::{self, Write};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};
use mandoline::http::headers::remove_rare;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::Address;
use mandoline_distributor::spans::record_key;
use mandoline_proto::external::otlp_traces::any_value::Value;
use mandoline_upstream::llm::request::{LlmRequest, ReportedOutcome};
use mandoline_upstream::trace_context::TraceContext;
use mandoline_upstream::waits::{WAITS, read_waits};
use tokio::time::Instant;
use tracing::{Span, debug};

use crate::config::route::RouteOptions;
use crate::config::shield::ShieldDecision;
use crate::hold::in_flight::{InFlightId, RequestFacts};
use crate::identity::client::{ClientInfo, Host};
use crate::identity::header_rewrite::RequestValues;
use crate::metrics::counters::{CounterId, Counters};
use crate::request_record::{RequestInfo, RequestOutcome, RequestRecord};
use crate::stages::taken_limits::TakenLimits;
use crate::trace::RequestTrace;
use crate::upstreams::target::{self, RequestTarget};
use crate::workers::{RouteSetup, Worker, WorkerJob, WorkerSetup};

/// The methods of RFC 9110 and RFC 5789 that the proxy forwards.
const USUAL_METHODS: [Method; 7] = [
    Method::GET,
    Method::HEAD,
    Method::POST,
    Method::PUT,
    Method::DELETE,
    Method::OPTIONS,
    Method::PATCH,
];

/// A request in progress.
pub(crate) struct Exchange {
    /// The request's span in the debug log.
    pub(crate) span: Span,
    worker: Rc<Worker>,
    // The settings in force when the request began.
    setup: Rc<WorkerSetup>,
    route: Option<Rc<RouteSetup>>,
    // The job whose offered load includes the request, once it has a key.
    job: Option<Rc<WorkerJob>>,
    // Set for an upgrade. It counts as a request at its end, unless it has become a socket.
    is_uncounted: bool,
    /// The time at which the request's head was complete.
    pub(crate) began: Instant,
    /// The time from which the response timeout counts: the beginning, or the end of the last hold.
    pub(crate) waits_since: Instant,
    // Set while the proxy waits for a response from upstream.
    attempt_began: Option<Instant>,
    /// What is known so far. Until the response is complete, the request counts as abandoned.
    pub(crate) record: RequestRecord,
    // Set once the request has passed all pauses.
    flight: Option<InFlightId>,
    // Set if the request is traced.
    request_trace: Option<Box<RequestTrace>>,
    // Set if there is an access log or a trace.
    info: Option<Box<RequestInfo>>,
    // Set if a trusted client asks for debug information.
    debug_header: Option<HeaderName>,
    /// What the request has taken from the limits of the shield.
    pub(crate) limits: TakenLimits,
    /// The origin of the page that sends the request, if the route has rules for that.
    pub(crate) origin: Option<HeaderValue>,
    /// The request's ID and host, if the route has rules for the headers of responses.
    pub(crate) id_and_host: Option<Box<(HeaderValue, Host)>>,
    /// Set if the request goes to a model server. It counts its own load, in tokens.
    pub(crate) llm: Option<Box<LlmRequest>>,
}

impl Exchange {
    pub(crate) fn begin(
        worker: &Rc<Worker>,
        setup: &Rc<WorkerSetup>,
        client: &ClientInfo,
        head: &mut Parts,
    ) -> Self {
        worker.counters.count(CounterId::Requests);
        let began = Instant::now();
        let request_trace = setup.config.services.traces.as_ref().and_then(|traces| {
            traces.begin(&mut head.headers, began, &mut worker.prng.borrow_mut())
        });
        let log = setup.config.access_log.as_ref();
        let info = (log.is_some() || request_trace.is_some()).then(|| {
            let headers = log.map(|log| log.format.headers(&head.headers)).unwrap_or_default();
            let mut info = Box::new(RequestInfo::of(client.address(), head, headers));
            let trace = request_trace.as_ref().map(|request_trace| request_trace.request);
            let trace = trace.or_else(|| log.and_then(|_| TraceContext::of(&head.headers)));
            info.trace = trace.map(|context| format!("{:032x}", context.trace));
            info
        });
        let debug_header = setup.config.debug.as_ref().and_then(|debug| {
            // Remove the header in any case, because tasks must not see it. Untrusted clients get
            // no response to it.
            head.headers.remove(&debug.header)?;
            debug.trusts(client.address()).then(|| debug.header.clone())
        });
        Self {
            worker: Rc::clone(worker),
            setup: Rc::clone(setup),
            route: None,
            job: None,
            is_uncounted: false,
            began,
            waits_since: began,
            attempt_began: None,
            span: Span::none(),
            record: RequestRecord::default(),
            flight: None,
            request_trace,
            info,
            debug_header,
            limits: TakenLimits::default(),
            origin: None,
            id_and_host: None,
            llm: None,
        }
    }

    /// Records the route of the request.
    pub(crate) fn set_route(&mut self, route: &Rc<RouteSetup>) {
        route.counters.count_request();
        self.route = Some(Rc::clone(route));
    }

    /// Returns the options of the request's route, if it has one.
    pub(crate) fn options(&self) -> Option<&RouteOptions> {
        self.route.as_deref().map(RouteSetup::options)
    }

    /// Records that the request continues after a hold. `held` is the total time on hold.
    pub(crate) fn resume(&mut self, held: Duration) {
        self.waits_since = Instant::now();
        self.add_hold(held);
    }

    fn add_hold(&mut self, held: Duration) {
        let lasted = held.saturating_sub(std::mem::replace(&mut self.record.held, held));
        if let Some(request_trace) = &mut self.request_trace
            && !lasted.is_zero()
        {
            request_trace.add_hold(lasted, &mut self.worker.prng.borrow_mut());
        }
    }

    /// Records the request's key, and counts the request once in the job's offered load.
    pub(crate) fn set_key(&mut self, key: SliceKey, job: &Rc<WorkerJob>, is_upgrade: bool) {
        self.record.key = Some(key);
        record_key(&self.span, key, || job.owners.clerk.assignment());
        self.is_uncounted = is_upgrade && self.llm.is_none();
        if !is_upgrade && self.llm.is_none() {
            job.owners.count_offered(key);
        }
        self.job = Some(Rc::clone(job));
    }

    /// Records that the request has passed all pauses. A new pause counts it until it ends.
    pub(crate) fn track_in_flight(&mut self, facts: RequestFacts) {
        self.flight = Some(self.worker.pauses.in_flight.add(facts));
    }

    /// Records the beginning of an attempt.
    pub(crate) fn begin_attempt(&mut self, target: &RequestTarget) {
        if self.record.first.is_none() {
            self.record.first = Some(target.session());
            self.record.generation = target.generation;
        }
        self.record.tries += 1;
        debug!(
            job = self.job.as_ref().map(|job| display(&job.name)),
            key = self.record.key.map(display),
            session = %target.session(),
            generation = %target.generation,
            is_spilled = target.is_spilled,
            attempt = self.record.tries,
            "Task chosen"
        );
        if let (Some(llm), target::NextHop::Task(_)) = (&mut self.llm, &target.to) {
            llm.send(target.session());
        }
        self.attempt_began = Some(Instant::now());
        if let Some(request_trace) = &mut self.request_trace {
            request_trace.begin_attempt(&mut self.worker.prng.borrow_mut());
        }
        self.set_answering_task(target);
    }

    /// Records the answering task.
    pub(crate) fn set_answering_task(&mut self, target: &RequestTarget) {
        self.record.last = Some(target.session());
        if let (Some(info), target::NextHop::Task(upstream)) = (&mut self.info, &target.to) {
            info.address = upstream.address().cloned();
        }
    }

    /// Takes the waits that a gate reports out of the response to the current attempt.
    pub(crate) fn take_waits(&mut self, response: &mut HeaderMap) {
        if let Some(waits) = remove_rare(response, &WAITS)
            && let Some(request_trace) = &mut self.request_trace
        {
            request_trace.add_waits(read_waits(&waits), &mut self.worker.prng.borrow_mut());
        }
    }

    /// Records the end of an attempt: a response or a failure.
    pub(crate) fn end_attempt(&mut self) {
        let Some(began) = self.attempt_began.take() else { return };
        self.record.upstream += began.elapsed();
        if let Some(request_trace) = &mut self.request_trace {
            let address = self.info.as_ref().and_then(|info| info.address.as_ref());
            let (host, port) = address.and_then(host_and_port).unzip();
            let resends = i64::from(self.record.tries) - 1;
            request_trace.end_attempt(attributes([
                ("server.address", host.map(text)),
                ("mandoline.task", self.record.last.map(text)),
                ("server.port", port.map(|port| Value::IntValue(port.into()))),
                ("http.request.resend_count", Some(Value::IntValue(resends))),
            ]));
        }
    }

    /// Returns the trace context of the current attempt, if the request is traced.
    pub(crate) fn trace_context(&self) -> Option<TraceContext> {
        self.request_trace.as_ref().map(|request_trace| request_trace.attempt_context())
    }

    /// Records the head of the response.
    pub(crate) fn begin_response(&mut self, status: StatusCode, headers: &mut HeaderMap) {
        self.record.status = Some(status.as_u16());
        if let Some(name) = self.debug_header.take() {
            headers.insert(name, self.debug_line());
        }
        self.limits.announce(self.setup.config.shield.as_deref(), headers);
        if let Some(cors) = self.options().and_then(|options| options.cors.as_ref()) {
            cors.apply(self.origin.as_ref(), headers);
        }
    }

    /// Gives a response of the proxy itself the headers of the route.
    pub(crate) fn add_route_headers(&self, client: &ClientInfo, headers: &mut HeaderMap) {
        if let Some(route) = &self.route
            && let Some(rules) = &route.options().response
            && let Some((request_id, host)) = self.id_and_host.as_deref()
        {
            let values = RequestValues {
                request_id,
                client,
                host,
                route: &route.counters.name,
                key: self.record.key,
                translation: None,
                task: None,
                generation: self.record.generation,
            };
            rules.add_to_own(headers, &values);
        }
    }

    /// Records a decision of a rule or a limit of the shield.
    pub(crate) fn record_shield(&mut self, name: &Arc<str>, decision: ShieldDecision) {
        debug!(rule = %name, %decision, "Shield decided");
        self.worker.counters.shield(name, decision.as_str());
        if let Some(info) = &mut self.info {
            let comma = if info.shield.is_empty() { "" } else { "," };
            write!(info.shield, "{comma}{}:{name}", decision.as_str())
                .expect("writing to a string does not fail");
        }
    }

    /// Records an error response of the proxy. `held` is the total time on hold.
    pub(crate) fn refuse(&mut self, why: &impl fmt::Display, held: Duration) {
        self.add_hold(held);
        let route = self.route.as_ref().map(|route| &*route.counters.name);
        debug!(route, key = self.record.key.map(display), %why, "Proxy answers by itself");
        self.set_reason(why);
    }

    /// Records that the connection switches protocols. The request lasts as long as its tunnel, but
    /// pauses do not wait for it, because it has its response.
    pub(crate) fn begin_tunnel(&mut self, counts_as_socket: bool) {
        self.is_uncounted &= !counts_as_socket;
        if let Some(flight) = self.flight.take() {
            self.worker.pauses.in_flight.remove(flight);
        }
    }

    /// Records the reason for the outcome.
    pub(crate) fn set_reason(&mut self, why: &impl fmt::Display) {
        if let Some(info) = &mut self.info {
            info.reason = Some(why.to_string());
        }
    }

    /// Returns the request's state so far as one line.
    fn debug_line(&self) -> HeaderValue {
        let record = &self.record;
        let seconds = |length: Duration| Some(format!("{:.6}", length.as_secs_f64()));
        // Operators choose the names of routes, so they may contain any character.
        let quoted =
            |route: &Rc<RouteSetup>| format!("\"{}\"", route.counters.name.escape_default());
        let parts = [
            ("route", self.route.as_ref().map(quoted)),
            ("key", record.key.map(|key| format!("{:016x}", key.0))),
            ("owner", record.last.map(|task| task.to_string())),
            ("generation", record.first.map(|_| record.generation.to_string())),
            ("tries", Some(record.tries.to_string())),
            ("held", seconds(record.held)),
            ("upstream_time", seconds(record.upstream)),
        ];
        let parts =
            parts.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", value?)));
        HeaderValue::try_from(parts.collect::<Vec<_>>().join("; ")).expect("the text is escaped")
    }

    /// Counts the finished request in its job's load.
    fn count_load(&mut self) {
        let record = &self.record;
        if self.is_uncounted
            && let (Some(key), Some(job)) = (record.key, &self.job)
        {
            job.owners.count_offered(key);
        }
        if let Some(llm) = &mut self.llm {
            match record.outcome {
                RequestOutcome::Failed => llm.record_outcome(ReportedOutcome::Failed),
                RequestOutcome::Answered => count_tokens(&self.worker.counters, llm),
                RequestOutcome::Refused | RequestOutcome::Abandoned => {}
            }
        } else if let (Some(key), Some(job), RequestOutcome::Failed) =
            (record.key, &self.job, record.outcome)
        {
            job.owners.count_failed(key);
        }
    }

    fn write_access_log(&mut self) {
        let config = &self.setup.config;
        if let (Some(info), Some(log), Some(writer)) =
            (&mut self.info, &config.access_log, &config.services.log)
        {
            info.job = self.job.as_ref().map(|job| (*job.name).clone());
            log.log_request(writer, &self.record, info, &mut self.worker.prng.borrow_mut());
        }
    }

    /// Finishes the request's trace.
    fn finish_trace(&mut self) {
        let (Some(request_trace), Some(info)) = (self.request_trace.take(), &self.info) else {
            return;
        };
        let record = &self.record;
        // Clients can invent methods, but the number of span names must stay small.
        let is_usual = USUAL_METHODS.contains(&info.method);
        let method = if is_usual { info.method.as_str() } else { "HTTP" };
        let route = record.route.as_deref();
        let name = route.map_or_else(|| method.to_owned(), |route| format!("{method} {route}"));
        let span_attributes = attributes([
            ("http.request.method", Some(text(&info.method))),
            ("url.path", Some(text(info.uri.path()))),
            ("client.address", Some(text(info.client))),
            ("http.route", route.map(text)),
            ("mandoline.key", record.key.map(text)),
            ("mandoline.generation", record.first.map(|_| text(record.generation))),
            ("mandoline.outcome", Some(text(record.outcome.as_str()))),
            ("mandoline.reason", info.reason.as_ref().map(text)),
            (
                "http.response.status_code",
                record.status.map(|status| Value::IntValue(status.into())),
            ),
        ]);
        request_trace.finish(
            name,
            record.duration,
            record.outcome == RequestOutcome::Failed,
            span_attributes,
        );
    }
}

#[cold]
fn count_tokens(counters: &Counters, request: &LlmRequest) {
    let Some(usage) = request.usage() else { return counters.count(CounterId::LlmWithoutUsage) };
    counters.add(CounterId::LlmPromptTokens, usage.prompt);
    counters.add(CounterId::LlmCachedTokens, usage.cached.unwrap_or(0));
    counters.add(CounterId::LlmOutputTokens, usage.output);
}

fn text(value: impl ToString) -> Value {
    Value::StringValue(value.to_string())
}

/// Returns the attributes of a span that are known.
fn attributes<const N: usize>(
    all: [(&'static str, Option<Value>); N],
) -> Vec<(&'static str, Value)> {
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Splits an address as OpenTelemetry requires: the host without brackets, and the port.
fn host_and_port(address: &Address) -> Option<(&str, u16)> {
    let (host, port) = address.as_str().rsplit_once(':')?;
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    Some((bare.unwrap_or(host), port.parse().ok()?))
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.end_attempt();
        self.record.route = self.route.as_ref().map(|route| Arc::clone(&route.counters.name));
        self.record.duration = self.began.elapsed();

        self.count_load();
        if let Some(shield) = self.setup.config.shield.as_deref() {
            self.limits.end(&self.worker.limits, shield);
        }
        if let Some(flight) = self.flight.take() {
            self.worker.pauses.in_flight.remove(flight);
        }

        let record = &self.record;
        let route = self.route.as_ref().map(|route| &*route.counters);
        self.worker.counters.record(record, route);
        if let Some(observer) = &self.worker.setup().config.services.observer {
            observer.observe(record);
        }
        self.finish_trace();
        self.write_access_log();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        for (address, wanted) in [("10.0.0.1:80", ("10.0.0.1", 80)), ("[::1]:8080", ("::1", 8080))]
        {
            assert_eq!(host_and_port(&address.parse().unwrap()), Some(wanted));
        }
    }
}
