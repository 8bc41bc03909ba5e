//! Tests of the choice of a model server. Server 1 owns every key, and three others have none.

use std::collections::BTreeSet;
use std::time::Duration;

use mandoline_core::model::assignment::{Replica, Replicas, SliceAssignment};
use mandoline_core::model::exemption::Exemption;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::TaskInfo;

use super::*;

const OWNER: SessionId = SessionId(1);
const CACHE_TOKENS: u64 = 1_000_000;

struct Job {
    router: LlmRouter,
    assignment: Assignment,
    now: Time,
    is_alone: Option<bool>,
}

impl Job {
    /// Makes a router that has seen no reports, so there may be others.
    fn shared() -> Self {
        let generation = Generation { incarnation: 1, number: 1 };
        let mut assignment = Assignment::new("chat".parse().unwrap(), generation);
        assignment.spill = Some(Ratio::percent(115));
        for number in 1..=4 {
            let name = format!("s{number}");
            let address = format!("h:{number}");
            let info = TaskInfo::new(name.parse().unwrap(), 1, address.parse().unwrap());
            assignment
                .tasks
                .insert(SessionId(number), Arc::new(Task::new(SessionId(number), info)));
        }
        let mut job =
            Self { router: LlmRouter::default(), assignment, now: Time::ZERO, is_alone: None };
        job.give_all_to(OWNER);
        job
    }

    fn alone() -> Self {
        Self::with_share(1)
    }

    /// Makes a router that has sent one of so many requests.
    fn with_share(routers: u64) -> Self {
        let mut job = Self::shared();
        for server in (1..=4).map(SessionId) {
            let call = job.router.begin(&job.assignment, prompt(0, 1), server);
            let cache_tokens = Some(CACHE_TOKENS);
            let load = ServerLoad { waiting: Some(0), running: Some(routers), cache_tokens };
            (0..20).for_each(|_| job.router.report(job.now, server, load));
            job.router.end(call);
        }
        job.now += Duration::from_secs(60);
        job
    }

    fn give_all_to(&mut self, session: SessionId) {
        let replicas = Replicas::One(Replica { session, since: self.assignment.generation });
        self.assignment.slices =
            SliceMap::uniform(SliceAssignment { replicas, ..Default::default() });
    }

    fn choose(&mut self, key: u64, tokens: u64) -> SessionId {
        self.choose_for(prompt(key, tokens))
    }

    fn choose_for(&mut self, prompt: Prompt) -> SessionId {
        let choice =
            self.router.choose(self.now, &self.assignment, prompt, self.is_alone, |_| true);
        choice.unwrap().task.session
    }

    /// Sends a request, and records its answer by `record`.
    fn ask(&mut self, server: SessionId, record: fn(&mut LlmRouter, Time, &mut LlmCall)) {
        let mut call = self.queue(server, 100);
        record(&mut self.router, self.now, &mut call);
        self.router.end(call);
    }

    /// Sends a request, which waits until its call is ended.
    fn queue(&mut self, server: SessionId, tokens: u64) -> LlmCall {
        self.router.begin(&self.assignment, prompt(u64::MAX - tokens, tokens), server)
    }

    /// Sends a turn of a session, and gets its answer.
    fn turn(&mut self, key: u64, tokens: u64) -> SessionId {
        let server = self.choose(key, tokens);
        let call = self.router.begin(&self.assignment, prompt(key, tokens), server);
        self.router.end(call);
        server
    }

    fn second_in_order(&self, key: u64) -> SessionId {
        key_order(&self.assignment, SliceKey(key))[1].session
    }
}

const fn prompt(key: u64, tokens: u64) -> Prompt {
    Prompt { key: SliceKey(key), tokens, affinity: Affinity::Cache }
}

const NO_SESSION: Prompt = Prompt { affinity: Affinity::None, ..prompt(9, 100) };

#[test]
fn a_router_learns_whether_it_is_alone() {
    assert!(!Job::shared().router.own_share.is_alone());
    assert!(Job::with_share(1).router.own_share.is_alone());
    assert!(!Job::with_share(2).router.own_share.is_alone());
    let mut job = Job::alone();
    let stuck = ServerLoad { waiting: Some(0), running: Some(9_999), ..ServerLoad::default() };
    (0..10).for_each(|_| job.router.report(job.now, OWNER, stuck));
    assert!(job.router.own_share.is_alone(), "the other servers outvote a wrong one");
}

#[test]
fn a_setting_overrides_the_guess() {
    for (mut job, is_alone) in [(Job::shared(), true), (Job::alone(), false)] {
        job.is_alone = Some(is_alone);
        let _call = job.queue(OWNER, 30_000);
        assert_eq!(job.choose(2, 10_000) != OWNER, is_alone);
    }
}

#[test]
fn alone_a_new_session_avoids_a_queue_and_a_cached_one_waits() {
    let mut job = Job::alone();
    assert_eq!(job.turn(1, 10_000), OWNER);
    let mut call = job.queue(OWNER, 30_000);
    assert_eq!(job.choose(1, 11_000), OWNER);
    assert_eq!(job.choose(2, 11_000), job.second_in_order(2));
    job.router.answered(&mut call);
    assert_eq!(job.choose(2, 11_000), OWNER, "the first token ends the wait");
    let _long = job.queue(OWNER, 400_000);
    assert_eq!(job.choose(1, 11_000), job.second_in_order(1));
}

#[test]
fn alone_a_long_new_prompt_avoids_a_queue_even_below_the_cap() {
    let mut job = Job::alone();
    assert_eq!([job.turn(1, 40_000), job.turn(1, 40_000)], [OWNER; 2]);
    let _short = job.queue(OWNER, 1_000);
    assert_eq!(job.choose(2, 40_000), OWNER, "a short queue is no reason to leave");
    let _calls = [(1, 10_000), (2, 20_001), (3, 20_002), (4, 1)]
        .map(|(server, tokens)| job.queue(SessionId(server), tokens));
    assert_eq!(job.choose(2, 10_000), OWNER);
    assert_eq!(job.choose(2, 40_000), SessionId(4));
    assert_eq!(job.choose(1, 41_000), OWNER, "this one is cached");
}

#[test]
fn alone_prompts_that_spill_at_one_moment_are_spread_by_their_keys() {
    let mut job = Job::alone();
    let _call = job.queue(OWNER, 30_000);
    let servers: BTreeSet<SessionId> = (10..60).map(|key| job.choose(key, 10_000)).collect();
    assert_eq!(servers.len(), 3, "{servers:?}");
}

#[test]
fn alone_a_session_stays_with_its_server_until_it_is_forgotten_or_moved() {
    let spilled = || {
        let mut job = Job::alone();
        let call = job.queue(OWNER, 30_000);
        let other = job.turn(7, 10_000);
        job.router.end(call);
        assert_ne!(other, OWNER);
        assert_eq!(job.turn(7, 11_000), other);
        (job, other)
    };
    let (mut job, other) = spilled();
    let call = job.queue(other, CACHE_TOKENS + 1);
    job.router.end(call);
    assert_eq!(job.choose(7, 12_000), OWNER, "other prompts have filled the cache");

    let (mut job, other) = spilled();
    let new_owner = (2..=4).map(SessionId).find(|server| *server != other).unwrap();
    job.give_all_to(new_owner);
    assert_eq!(job.choose(7, 12_000), new_owner);
}

#[test]
fn among_others_only_a_long_queue_moves_a_request_and_all_routers_agree() {
    let mut one = Job::with_share(5);
    let mut two = Job::shared();
    let _calls = [one.queue(OWNER, 30_000), two.queue(OWNER, 30_000)];
    assert_eq!(one.choose(2, 10_000), OWNER);
    let calls = [one.queue(OWNER, 400_000), two.queue(OWNER, 400_000)];
    for key in 0..50 {
        assert_eq!([one.turn(key, 10_000), two.turn(key, 10_000)], [one.second_in_order(key); 2]);
    }
    let [call, _] = calls;
    one.router.end(call);
    assert_eq!(one.choose(2, 10_000), OWNER);
}

#[test]
fn a_report_counts_until_it_is_stale() {
    let crowded = ServerLoad { waiting: Some(200), running: Some(100), ..ServerLoad::default() };
    let mut job = Job::shared();
    job.router.report(job.now, OWNER, crowded);
    assert_ne!(job.choose(1, 1_000), OWNER);
    job.now += Duration::from_secs(5);
    assert_eq!(job.choose(1, 1_000), OWNER);
}

#[test]
fn a_server_whose_answers_fail_gets_only_its_own_sessions() {
    let failing = SessionId(2);
    for mut job in [Job::shared(), Job::alone()] {
        let _call = job.queue(OWNER, 400_000);
        let gets_any = |job: &mut Job| {
            let prompts = (0..40).flat_map(|key| [prompt(key, 100), NO_SESSION]);
            prompts.into_iter().any(|prompt| job.choose_for(prompt) == failing)
        };
        job.ask(failing, LlmRouter::refused);
        assert!(!gets_any(&mut job));
        job.ask(failing, |router, _, call| router.answered(call));
        assert!(gets_any(&mut job), "a good answer clears it");
        (0..9).for_each(|_| job.ask(failing, LlmRouter::refused));
        job.now += Duration::from_secs(30);
        assert!(gets_any(&mut job), "it is tried again");
        job.ask(failing, LlmRouter::refused);
        job.give_all_to(failing);
        assert_eq!(job.choose(1, 100), failing);
    }
}

#[test]
fn a_server_that_takes_requests_for_invalid_counts_as_failing_from_the_third_in_a_row() {
    let mut job = Job::shared();
    for gets_any in [true, true, false] {
        job.ask(OWNER, LlmRouter::rejected);
        assert_eq!((0..4).any(|_| job.choose_for(NO_SESSION) == OWNER), gets_any);
    }
}

#[test]
fn alone_a_session_returns_to_its_owner_from_a_server_that_fails() {
    let mut job = Job::alone();
    let call = job.queue(OWNER, 30_000);
    let other = job.turn(7, 10_000);
    job.router.end(call);
    job.ask(other, LlmRouter::refused);
    assert_eq!(job.choose(7, 11_000), OWNER);
}

#[test]
fn a_request_that_needs_what_its_owner_has_stored_never_spills() {
    for mut job in [Job::shared(), Job::alone()] {
        let _call = job.queue(OWNER, 400_000);
        (0..9).for_each(|_| job.ask(OWNER, LlmRouter::failed));
        let stored = Prompt { affinity: Affinity::Storage, ..prompt(1, 100) };
        assert_eq!(job.choose_for(stored), OWNER);
    }
}

#[test]
fn requests_without_a_session_take_the_shortest_queue_and_equal_ones_in_turn() {
    let mut job = Job::shared();
    let four: BTreeSet<SessionId> = (0..4).map(|_| job.choose_for(NO_SESSION)).collect();
    assert_eq!(four.len(), 4);
    let _calls = [1, 2, 4].map(|server| job.queue(SessionId(server), 1));
    assert!((0..4).all(|_| job.choose_for(NO_SESSION) == SessionId(3)));
    (1..=4).for_each(|server| job.ask(SessionId(server), LlmRouter::refused));
    assert_eq!(job.choose_for(NO_SESSION), SessionId(3), "if all fail, the queue decides");
}

#[test]
fn short_prompts_that_share_a_key_are_spread() {
    for mut job in [Job::shared(), Job::alone()] {
        let mut counts: BTreeMap<SessionId, u32> = BTreeMap::new();
        for _ in 0..16 {
            let server = job.choose(1, 250);
            job.router.begin(&job.assignment, prompt(1, 250), server);
            *counts.entry(server).or_default() += 1;
        }
        assert!(counts.values().all(|count| *count < 8), "{counts:?}");
    }
}

#[test]
fn a_server_that_fails_is_avoided_for_a_while() {
    let mut job = Job::shared();
    let fail = |job: &mut Job, server| job.ask(server, LlmRouter::failed);
    (0..2).for_each(|_| fail(&mut job, OWNER));
    assert_eq!(job.choose(1, 100), OWNER);
    fail(&mut job, OWNER);
    assert_eq!(job.choose(1, 100), job.second_in_order(1));
    job.now += Duration::from_secs(5);
    assert_eq!(job.choose(1, 100), OWNER);
    (0..12).for_each(|n| fail(&mut job, SessionId(n % 4 + 1)));
    assert_eq!(job.choose(1, 100), OWNER, "if all fail, none is better");
}

#[test]
fn requests_spill_only_if_the_job_allows_it_and_only_to_servers_that_stay() {
    let mut job = Job::alone();
    let _call = job.queue(OWNER, 400_000);
    for server in [2, 3].map(SessionId) {
        Arc::make_mut(job.assignment.tasks.get_mut(&server).unwrap()).phase = TaskPhase::Draining;
    }
    assert!((0..20).all(|key| job.choose(key, 100) == SessionId(4)));
    job.assignment.spill = None;
    assert_eq!(job.choose(1, 100), OWNER);
    assert_eq!(job.choose_for(NO_SESSION), OWNER);
    assert!(job.router.choose(job.now, &job.assignment, prompt(1, 100), None, |_| false).is_none());
}

#[test]
fn cached_tokens_cost_little_and_an_answer_costs_much() {
    let cost = |prompt, cached, output| TokenUsage { prompt, cached, output }.cost() * UNIT_TOKENS;
    assert_eq!(cost(10_000, None, 0), 10_000.0);
    assert_eq!(cost(10_000, Some(10_000), 1_000), 5_000.0);
    assert_eq!(cost(10_000, Some(99_999), 0), 1_000.0);
}

#[test]
fn no_session_leaves_a_quarantine_or_enters_one() {
    for (keeper, expected) in [(OWNER, vec![1]), (SessionId(2), vec![1, 3, 4])] {
        let mut assignment = Job::shared().assignment;
        let keeper = Arc::make_mut(assignment.tasks.get_mut(&keeper).unwrap());
        keeper.info.exemption = Exemption::Quarantine;
        let servers = key_order(&assignment, SliceKey(7)).into_iter().map(|task| task.session.0);
        assert_eq!(BTreeSet::from_iter(servers), BTreeSet::from_iter(expected));
    }
}
