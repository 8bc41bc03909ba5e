//! Tests of the choice of a model server. Server 1 owns every key, and three others have none.

use std::collections::BTreeSet;
use std::time::Duration;

use super::*;
use crate::assignment::{Replica, Replicas, SliceAssignment};
use crate::slice_map::SliceMap;
use crate::spec::Ratio;
use crate::task::TaskInfo;

const OWNER: SessionId = SessionId(1);
const CACHE_TOKENS: u64 = 1_000_000;

struct Job {
    router: LlmRouter,
    assignment: Assignment,
    now: Time,
}

impl Job {
    /// Makes a router that has seen no reports, so there may be others.
    fn shared() -> Self {
        let generation = Generation { incarnation: 1, number: 1 };
        let mut assignment = Assignment::new("chat".parse().unwrap(), generation);
        assignment.spill = Some(Ratio::percent(115));
        for number in 1..=4 {
            let (name, address) = (format!("s{number}"), format!("h:{number}"));
            let info = TaskInfo::new(name.parse().unwrap(), 1, address.parse().unwrap());
            assignment
                .tasks
                .insert(SessionId(number), Arc::new(Task::new(SessionId(number), info)));
        }
        let mut job = Self { router: LlmRouter::default(), assignment, now: Time::ZERO };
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
            let load = ServerLoad {
                waiting: Some(0),
                running: Some(routers),
                cache_used: None,
                cache_tokens,
            };
            (0..20).for_each(|_| job.router.report(job.now, server, load));
            job.router.end(call, None);
        }
        job.now += Duration::from_secs(60);
        job
    }

    fn give_all_to(&mut self, session: SessionId) {
        let replicas = Replicas::One(Replica { session, since: self.assignment.generation });
        self.assignment.slices =
            SliceMap::uniform(SliceAssignment { replicas, ..Default::default() });
    }

    fn choose(&self, key: u64, tokens: u64) -> SessionId {
        self.router
            .choose(self.now, &self.assignment, prompt(key, tokens), |_| true)
            .unwrap()
            .task
            .session
    }

    /// Sends a request, which waits until its call is ended.
    fn queue(&mut self, server: SessionId, tokens: u64) -> LlmCall {
        self.router.begin(&self.assignment, prompt(u64::MAX - tokens, tokens), server)
    }

    /// Sends a turn of a session, and gets its answer.
    fn turn(&mut self, key: u64, tokens: u64) -> SessionId {
        let server = self.choose(key, tokens);
        let call = self.router.begin(&self.assignment, prompt(key, tokens), server);
        self.router.end(call, None);
        server
    }

    fn second_in_order(&self, key: u64) -> SessionId {
        key_order(&self.assignment, SliceKey(key))[1].session
    }
}

const fn prompt(key: u64, tokens: u64) -> Prompt {
    Prompt { key: SliceKey(key), tokens }
}

#[test]
fn a_router_learns_whether_it_is_alone() {
    assert!(!Job::shared().router.is_alone());
    assert!(Job::with_share(1).router.is_alone());
    assert!(!Job::with_share(2).router.is_alone());
    let mut job = Job::alone();
    let stuck = ServerLoad { waiting: Some(0), running: Some(9_999), ..ServerLoad::default() };
    (0..10).for_each(|_| job.router.report(job.now, OWNER, stuck));
    assert!(job.router.is_alone(), "the other servers outvote a wrong one");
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
    let _short = job.queue(OWNER, 5_000);
    assert_eq!(job.choose(2, 40_000), OWNER, "a short queue is no reason to leave");
    let _calls = [(1, 14_000), (2, 20_001), (3, 20_002), (4, 1)]
        .map(|(server, tokens)| job.queue(SessionId(server), tokens));
    assert_eq!(job.choose(2, 10_000), OWNER);
    assert_eq!(job.choose(2, 40_000), SessionId(4));
    assert_eq!(job.choose(1, 41_000), OWNER, "this one is cached");
}

#[test]
fn alone_a_spilled_prompt_spares_the_cache_of_conversations_until_they_have_faded() {
    let mut job = Job::alone();
    let _call = job.queue(OWNER, 30_000);
    let next = job.second_in_order(7);
    let send = |job: &mut Job, key, tokens| {
        let call = job.router.begin(&job.assignment, prompt(key, tokens), next);
        job.router.end(call, None);
    };
    send(&mut job, 1, 10_000);
    assert_eq!(job.choose(7, 10_000), next, "most first turns are also the last");
    send(&mut job, 1, 11_000);
    assert_eq!(job.choose(7, 10_000), key_order(&job.assignment, SliceKey(7))[2].session);
    send(&mut job, 2, CACHE_TOKENS);
    assert_eq!(job.choose(7, 10_000), next);
}

#[test]
fn alone_prompts_that_spill_at_one_moment_are_spread_by_their_keys() {
    let mut job = Job::alone();
    let _call = job.queue(OWNER, 30_000);
    // Only server 4 has had no later turn.
    for server in [2, 2, 3, 3] {
        let call = job.router.begin(&job.assignment, prompt(server, 10_000), SessionId(server));
        job.router.end(call, None);
    }
    let servers: BTreeSet<SessionId> = (10..60).map(|key| job.choose(key, 10_000)).collect();
    assert!(servers.len() > 1, "{servers:?}");
}

#[test]
fn alone_a_session_stays_with_its_server_until_it_is_forgotten_or_moved() {
    let spilled = || {
        let mut job = Job::alone();
        let call = job.queue(OWNER, 30_000);
        let other = job.turn(7, 10_000);
        job.router.end(call, None);
        assert_ne!(other, OWNER);
        assert_eq!(job.turn(7, 11_000), other);
        (job, other)
    };
    let (mut job, other) = spilled();
    let call = job.queue(other, 100);
    job.router.end(call, Some(TokenUsage { prompt: CACHE_TOKENS + 1, cached: Some(0), output: 0 }));
    assert_eq!(job.choose(7, 12_000), OWNER, "other prompts have filled the cache");

    let (mut job, other) = spilled();
    let new_owner = (2..=4).map(SessionId).find(|server| *server != other).unwrap();
    job.give_all_to(new_owner);
    assert_eq!(job.choose(7, 12_000), new_owner);
}

#[test]
fn among_others_only_a_long_queue_moves_a_request_and_all_routers_agree() {
    let (mut one, mut two) = (Job::with_share(5), Job::shared());
    let _calls = [one.queue(OWNER, 30_000), two.queue(OWNER, 30_000)];
    assert_eq!(one.choose(2, 10_000), OWNER);
    let calls = [one.queue(OWNER, 400_000), two.queue(OWNER, 400_000)];
    for key in 0..50 {
        assert_eq!([one.turn(key, 10_000), two.turn(key, 10_000)], [one.second_in_order(key); 2]);
    }
    let [call, _] = calls;
    one.router.end(call, None);
    assert_eq!(one.choose(2, 10_000), OWNER);
}

#[test]
fn a_report_counts_until_it_is_stale() {
    let full = ServerLoad { cache_used: Some(0.99), ..ServerLoad::default() };
    let crowded = ServerLoad { waiting: Some(200), running: Some(100), ..ServerLoad::default() };
    for load in [full, crowded] {
        let mut job = Job::shared();
        job.router.report(job.now, OWNER, load);
        assert_ne!(job.choose(1, 1_000), OWNER, "{load:?}");
        job.now += Duration::from_secs(5);
        assert_eq!(job.choose(1, 1_000), OWNER, "{load:?}");
    }
}

#[test]
fn a_server_that_fails_is_avoided_for_a_while() {
    let mut job = Job::shared();
    let fail = |job: &mut Job, server| {
        let mut call = job.queue(server, 100);
        job.router.failed(job.now, &mut call);
        job.router.end(call, None);
    };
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
    assert!(job.router.choose(job.now, &job.assignment, prompt(1, 100), |_| false).is_none());
}

#[test]
fn cached_tokens_cost_little_and_an_answer_costs_much() {
    let cost = |prompt, cached, output| TokenUsage { prompt, cached, output }.cost() * UNIT_TOKENS;
    assert_eq!(cost(10_000, None, 0), 10_000.0);
    assert_eq!(cost(10_000, Some(10_000), 1_000), 5_000.0);
    assert_eq!(cost(10_000, Some(99_999), 0), 1_000.0);
}
