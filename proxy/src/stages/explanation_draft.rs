//! The text and the facts of an explanation, as they grow from stage to stage.

use std::cell::{Cell, RefCell, RefMut};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use mandoline::gateways::Gateways;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Task;
use mandoline_shield::task_turns::TurnCounts;
use serde_json::{Map, Value, json};

use crate::config::shield::{ShieldDecision, ShieldLimit};
use crate::hold::active_pauses::ActivePauses;
use crate::hold::in_flight::RequestFacts;
use crate::identity::callers::Caller;
use crate::identity::client::Host;
use crate::stages::taken_limits::TakenLimits;
use crate::upstreams::target::{NextHop, RequestTarget};
use crate::workers::{RouteSetup, WorkerJob, WorkerSetup};

/// What the proxy would do with a request.
#[derive(Debug, Default)]
pub struct DryOutcome {
    /// The route that takes it.
    pub route: Option<Box<str>>,
    /// The job that gets it.
    pub job: Option<JobName>,
    /// The position of its key.
    pub key: Option<SliceKey>,
    /// The tags of its script.
    pub tags: Vec<String>,
    /// Its headers after the script.
    pub headers: HeaderMap,
    /// The response of the proxy or its script, or the task's after the script. `None` if the task
    /// would answer.
    pub response: Option<Response<Bytes>>,
    /// The reason for the proxy's own response.
    pub reason: Option<String>,
}

/// The explanation so far.
#[derive(Default)]
pub(crate) struct ExplanationDraft {
    /// True in a running proxy. Without one, nobody knows of pauses, tasks, and what clients have
    /// used.
    pub(crate) is_running: bool,
    /// The trusted proxy that sends the request, and the client it names.
    pub(crate) speaks_for: Option<(IpAddr, IpAddr)>,
    /// The body, if the request has one here.
    pub(crate) body: Option<Vec<u8>>,
    /// True if the key may be in the body, which is not here.
    pub(crate) lacks_body: Cell<bool>,
    /// The limits that match the request.
    pub(crate) limits: TakenLimits,
    pub(crate) outcome: RefCell<DryOutcome>,
    pub(crate) stages: RefCell<Vec<Map<String, Value>>>,
}

impl ExplanationDraft {
    /// Begins the next stage.
    pub(crate) fn begin_stage(&self, stage: &str) {
        let begun = [("stage".to_owned(), stage.into()), ("says".to_owned(), json!([]))];
        self.stages.borrow_mut().push(begun.into_iter().collect());
    }

    /// Adds a sentence for people.
    pub(crate) fn add_sentence(&self, text: impl Into<String>) {
        let text: String = text.into();
        self.append_fact("says", text);
    }

    /// Adds a fact for programs.
    pub(crate) fn fact(&self, name: &str, value: impl Into<Value>) {
        self.stage().insert(name.to_owned(), value.into());
    }

    /// Adds to a list of facts.
    pub(crate) fn append_fact(&self, list: &str, value: impl Into<Value>) {
        let mut stage = self.stage();
        let list = stage.entry(list).or_insert_with(|| json!([]));
        list.as_array_mut().expect("it is a list").push(value.into());
    }

    /// Returns true if the stage has such a fact.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.stage().contains_key(name)
    }

    fn stage(&self) -> RefMut<'_, Map<String, Value>> {
        let stages = self.stages.borrow_mut();
        RefMut::map(stages, |stages| stages.last_mut().expect("a stage has begun"))
    }
}

/// Formats a time for people.
pub(crate) fn seconds(length: Duration) -> String {
    format!("{} s", length.as_millis() as f64 / 1e3)
}

/// The most other routes to mention.
const OTHERS_MAX: usize = 8;

impl ExplanationDraft {
    /// Explains the host, and for whom the request is sent.
    pub(crate) fn host(&self, host: &Host) {
        if let Some((proxy, client)) = self.speaks_for {
            self.fact("speaks_for", client.to_string());
            self.add_sentence(format!(
                "it comes from the trusted proxy {proxy}, which speaks for {client}"
            ));
        }
        self.fact("host", host.as_str());
        self.add_sentence(match host.as_str() {
            Some(host) => format!("it is for the host {host}, and can be passed on"),
            None => "it names no host, and can be passed on".to_owned(),
        });
    }

    /// Explains why a route takes the request, and others do not.
    pub(crate) fn route(
        &self,
        setup: &WorkerSetup,
        head: &Parts,
        host: &Host,
        found: Option<&Rc<RouteSetup>>,
    ) {
        let routes = &setup.config.routes;
        let table = setup.config.table();
        if let Some(route) = found.map(|route| route.config()) {
            self.outcome.borrow_mut().route = Some(route.name.clone());
            self.fact("route", &*route.name);
            self.add_sentence(format!("the route {:?} takes it", route.name));
            if let Some(document) = &route.document {
                let version = setup.config.documents.get(document).copied();
                self.fact("document", &**document);
                self.fact("document_version", version);
                let version = version.unwrap_or_default();
                self.add_sentence(format!("it is in the document {document}, version {version}"));
            }
        }
        let mut others = Vec::new();
        let mut is_taken = false;
        for (index, misses) in table.mismatches(head, host.as_str()).unwrap_or_default() {
            let name = &routes[index].name;
            let why = match &misses[..] {
                [] if !std::mem::replace(&mut is_taken, true) => continue,
                [] => "it matches, but is less specific".to_owned(),
                // Routes with more than one difference are irrelevant.
                [one] => one.to_string(),
                _ => continue,
            };
            if others.len() == OTHERS_MAX {
                break;
            }
            self.add_sentence(format!("not {name:?}: {why}"));
            others.push(json!({"route": &**name, "why": why}));
        }
        self.fact("others", others);
    }

    /// Explains what a route does with bodies and responses.
    pub(crate) fn messages(&self, route: &RouteSetup, body_bytes: Option<u64>) {
        self.fact("body_bytes", body_bytes);
        self.add_sentence(match body_bytes {
            Some(max_bytes) => format!("its body may have {max_bytes} bytes"),
            None => "its body may have any length".to_owned(),
        });
        if !route.options().compress.is_empty() {
            let codings: Vec<String> =
                route.options().compress.iter().map(ToString::to_string).collect();
            self.add_sentence(format!("its response may be compressed by {}", codings.join(", ")));
            self.fact("compress", codings);
        }
        if route.is_llm {
            self.add_sentence("it goes to a model server: its load counts in tokens, and a long queue may send it to another one");
        }
        if route.options().control_headers {
            self.add_sentence("the proxy obeys the control headers of its response");
        }
    }

    /// Explains what the connection may switch to.
    pub(crate) fn upgrade(&self, protocol: Option<&HeaderValue>) {
        if let Some(protocol) = protocol.and_then(|protocol| protocol.to_str().ok()) {
            self.fact("upgrade", protocol);
            self.add_sentence(format!(
                "its connection may switch to {protocol}, if the task agrees"
            ));
        }
    }

    /// Explains the decision of a rule of the shield.
    pub(crate) fn rule(&self, name: &Arc<str>, decision: ShieldDecision) {
        self.append_fact("rules", json!({"rule": &**name, "decision": decision.as_str()}));
        let what = match decision {
            ShieldDecision::Allowed => "lets it pass all further rules and limits",
            ShieldDecision::WouldAllow => "would let it pass",
            ShieldDecision::WouldRefuse => "would refuse it",
            ShieldDecision::WouldChallenge => "would ask for a proof of work",
            // The response says it.
            _ => return,
        };
        self.add_sentence(format!("the rule {name} {what}"));
    }

    /// Explains how much of a limit is left.
    pub(crate) fn limit(&self, limit: &ShieldLimit, may_go_on: bool, left: Option<u32>) {
        let name = &limit.name;
        let dry = if limit.is_dry_run {
            ", in a dry run"
        } else if may_go_on {
            ", but the client has a pass to go on"
        } else {
            ""
        };
        let has = left.map_or_else(String::new, |left| format!(", which has {left} left"));
        self.add_sentence(format!("it counts against the limit {name} ({limit}){dry}{has}"));
        self.append_fact("limits", json!({"limit": &**name, "left": left}));
    }

    /// Explains who sends the request.
    pub(crate) fn caller(&self, route: &RouteSetup, caller: Option<&Caller>) {
        if let Some(caller) = caller {
            self.fact("auth", caller.method());
            self.fact("subject", caller.subject());
            self.add_sentence(format!(
                "{} knows its sender as {:?}",
                caller.method(),
                caller.subject()
            ));
        } else if route.auth.as_ref().is_some_and(|auth| auth.service().is_none()) {
            self.add_sentence("it does not prove who sends it, and the route accepts that");
        }
    }

    /// Explains that a session begins.
    pub(crate) fn session(&self, cookie: &str) {
        self.fact("new_session", cookie);
        self.add_sentence(format!(
            "it has no cookie {cookie}, so the proxy makes one with a random value"
        ));
    }

    /// Explains what a script has done to a request.
    pub(crate) fn changes(
        &self,
        script: &str,
        (before, after): (&HeaderMap, &HeaderMap),
        job: Option<&str>,
    ) {
        let changes = changes(before, after);
        if !changes.is_empty() {
            self.add_sentence(format!(
                "the script {script} changes headers: {}",
                changes.join(", ")
            ));
            self.fact("headers", changes);
        }
        if let Some(job) = job {
            self.add_sentence(format!("the script {script} chooses the job {job}"));
        }
    }
}

/// Lists the headers that a script has set or removed.
fn changes(before: &HeaderMap, after: &HeaderMap) -> Vec<String> {
    let lines = |headers: &HeaderMap, name: &HeaderName| {
        let lines = headers.get_all(name).iter();
        lines.map(|line| String::from_utf8_lossy(line.as_bytes()).into_owned()).collect::<Vec<_>>()
    };
    let removed = before.keys().filter(|name| !after.contains_key(*name));
    let removed = removed.map(|name| format!("{name} removed"));
    let set = after.keys().filter(|name| lines(before, name) != lines(after, name));
    set.map(|name| format!("{name}: {}", lines(after, name).join(", "))).chain(removed).collect()
}

impl ExplanationDraft {
    /// Explains where the key is: its place, in a form for programs and in a sentence.
    pub(crate) fn key_source(&self, job: &WorkerJob, source: String, sentence: String) {
        self.begin_stage("key");
        self.outcome.borrow_mut().job = Some((*job.name).clone());
        self.fact("job", job.name.as_str());
        self.fact("from", source);
        self.add_sentence(sentence);
    }

    /// Explains the translation of a key.
    pub(crate) fn translation(&self, key: &[u8], translation: &[u8]) {
        let [key, translation] =
            [key, translation].map(|text| String::from_utf8_lossy(text).into_owned());
        self.add_sentence(format!("{key:?} translates to {translation:?}"));
        self.fact("looked_up", key);
        self.fact("stands_for", translation);
    }

    pub(crate) fn key(&self, key: SliceKey) {
        self.outcome.borrow_mut().key = Some(key);
        self.fact("key", key.to_string());
        self.add_sentence(format!("it lies at {key}"));
    }

    /// Explains what holds a request: pauses, its task, or the move of its slice. A pool has no
    /// slices.
    pub(crate) fn waits(
        &self,
        pauses: &ActivePauses,
        facts: &RequestFacts,
        to: &WorkerJob,
        is_exempt: bool,
    ) {
        self.begin_stage("pause");
        if is_exempt {
            self.fact("exempt", true);
            return self.add_sentence("no pause holds it: it is exempt");
        }
        if !self.is_running {
            return self.add_sentence("only a running proxy knows whether a pause holds it");
        }
        let mut waited_at = Vec::new();
        self.fact("pauses", json!([]));
        while let Some(pause) = pauses.find_holding(facts, &waited_at) {
            let state = &pause.state;
            let scope = state.order.scope.to_string();
            let left = state.time_left();
            let id = state.id.to_string();
            let waiting = pause.queue.waiting.borrow().len();
            waited_at.push(state.id);
            self.add_sentence(format!(
                "the pause {id} ({scope}) holds it behind {waiting} other requests of this worker, for at most {}",
                seconds(left)
            ));
            self.append_fact("pauses", json!({"pause": id, "scope": scope, "waiting": waiting, "lasts_yet": left.as_secs_f64()}));
        }
        let held = pauses.registry().service_holds.left(&to.name, facts.key);
        if let Some(left) = held {
            let left = seconds(left);
            self.add_sentence(format!("its task lets requests for this key wait for {left} more"));
        }
        self.fact("held_by_task", held.map(|left| left.as_secs_f64()));
        // Requests to a pool have no key.
        let last = facts.key.and_then(|key| to.owner_queue.last_with_key(key));
        self.fact("behind_others", last.is_some());
        if last.is_some() {
            self.add_sentence(
                "it waits behind other requests for its key until the key's slice has settled",
            );
        } else if waited_at.is_empty() && held.is_none() {
            self.add_sentence("nothing holds it");
        }
    }

    /// Explains the choice of a pool's server.
    pub(crate) fn server(&self, pool: &WorkerJob, is_found: bool) {
        self.begin_stage("route");
        self.fact("pool", pool.name.as_str());
        if is_found {
            let pool = &pool.name;
            self.add_sentence(format!(
                "any server of the pool {pool} that is available, such as the one below"
            ));
        }
    }

    /// Explains which tasks serve a key, and why one of them gets the request.
    pub(crate) fn owners(&self, job: &WorkerJob, key: SliceKey, chosen: Option<&RequestTarget>) {
        self.begin_stage("route");
        let Some(assignment) = job.owners.clerk.assignment() else {
            return self
                .add_sentence(format!("no assignment of the job {} has come in yet", job.name));
        };
        let (slice, assigned) = assignment.slices.get(key);
        let generation = assignment.generation.to_string();
        let tasks = assigned.replicas.as_slice().iter();
        let tasks: Vec<&Arc<Task>> =
            tasks.filter_map(|replica| assignment.tasks.get(&replica.session)).collect();
        let names: Vec<String> = tasks
            .iter()
            .map(|task| format!("{} at {}", task.info.name, task.info.address))
            .collect();
        let names = if names.is_empty() { "nobody".to_owned() } else { names.join(", ") };
        self.add_sentence(format!(
            "the slice {slice} is served by {names}, as of generation {generation}"
        ));
        let owner = |task: &&Arc<Task>| {
            json!({
                "session": task.session.to_string(),
                "task": task.info.name.as_str(),
                "address": task.info.address.as_str(),
            })
        };
        self.fact("slice", slice.to_string());
        self.fact("generation", generation);
        self.fact("owners", tasks.iter().map(owner).collect::<Vec<_>>());
        if let Some(transit) = &assigned.transit {
            self.add_sentence(format!(
                "it is on its way to session {}: {}",
                transit.to, transit.step
            ));
        }
        if let Some(target) = chosen {
            self.chosen(job, target, tasks.len());
        }
    }

    /// Explains the choice of a task.
    fn chosen(&self, job: &WorkerJob, target: &RequestTarget, owners: usize) {
        let session = target.session();
        self.fact("chosen", session.to_string());
        let why = match (target.is_releasing, target.is_spilled, owners) {
            (true, ..) => {
                "it is releasing the slice, so the request is held until the next owner serves it"
            }
            (_, true, _) => {
                "the tasks that serve the slice are loaded above the cap, so the request spills to this one"
            }
            (_, _, 0 | 1) => "it is the only one that serves the slice",
            _ => {
                "of the tasks that serve the slice, it is near, not avoided, and the less loaded of two random picks"
            }
        };
        self.fact("why", why);
        self.add_sentence(format!("session {session} is chosen: {why}"));
        if let NextHop::Region(region) = &target.to {
            let gateways = job.owners.gateways.as_ref().map(Gateways::stats).unwrap_or_default();
            let there = gateways.gateways.iter().filter(|(gateway, _)| gateway.region == *region);
            let there: Vec<String> =
                there.map(|(gateway, _)| gateway.address.to_string()).collect();
            self.add_sentence(format!(
                "it is in region {region}: the request goes through a gateway there ({})",
                there.join(", ")
            ));
            self.fact("region", region.to_string());
            self.fact("gateways", there);
        }
    }

    /// Explains how busy the task is.
    pub(crate) fn turns(&self, counts: Option<TurnCounts>) {
        self.begin_stage("overload");
        let Some(TurnCounts { limit, in_flight, waiting }) = counts else {
            return self.add_sentence("its task has had no requests from this proxy yet");
        };
        self.fact("limit", limit);
        self.fact("in_flight", in_flight);
        self.fact("waiting", waiting);
        let limit_text = limit.map_or_else(String::new, |limit| format!(" of at most {limit}"));
        self.add_sentence(format!(
            "its task has {in_flight} requests{limit_text} at a time, and {waiting} wait"
        ));
    }
}
