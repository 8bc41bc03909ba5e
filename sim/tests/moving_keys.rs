//! What it costs that keys move: requests that miss their owner, load that moves in a rolling
//! restart, and LLM sessions that lose their cache. The real leader runs on a virtual clock.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::log::command::EndReason;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::{Band, BandOf, Consistency, JobSpec, Ratio, Spill};
use mandoline_core::model::task::SessionId;
use mandoline_llm::server_choice::{Affinity, LlmRouter, Prompt};
use mandoline_sim::virtual_job::{Reporters, VirtualJob};
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

/// The time between two steps of a job. Each phase of a hand-off takes one step.
const STEP: Duration = Duration::from_millis(100);

/// The cost of a request.
const ONE: Load = Load::from_milli(1_000);

/// Starts a job whose tasks report the requests that they got.
fn start(spec: JobSpec, tasks: u32) -> VirtualJob {
    let mut job = VirtualJob::new(spec, Reporters::Tasks);
    for task in 0..tasks {
        job.join(task);
    }
    job
}

fn sessions(job: &VirtualJob) -> Vec<SessionId> {
    job.assignment().tasks.keys().copied().collect()
}

fn name() -> JobName {
    "kv".parse().unwrap()
}

fn steps(seconds: u64) -> u128 {
    Duration::from_secs(seconds).as_millis() / STEP.as_millis()
}

fn random_keys(count: usize, prng: &mut SplitMix64) -> Vec<SliceKey> {
    (0..count).map(|_| SliceKey(prng.next_u64())).collect()
}

fn owner(assignment: &Assignment, key: SliceKey) -> Option<SessionId> {
    assignment.get(key).1.replicas.as_slice().first().map(|replica| replica.session)
}

/// Returns the share of the keys that a task owns.
fn share(job: &VirtualJob, session: SessionId, keys: &[SliceKey]) -> f64 {
    let assignment = job.assignment();
    let own = keys.iter().filter(|key| owner(assignment, **key) == Some(session));
    own.count() as f64 / keys.len() as f64
}

#[test]
fn nearly_all_requests_are_right_at_first_try_while_tasks_join_and_drain() {
    // The caller learns of each assignment half a second late, and the reports are noisy.
    const LAG_STEPS: usize = 5;
    const REQUESTS_PER_STEP: usize = 20;
    for seed in 0..5 {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let keys = random_keys(1_000, &mut prng);
        let every = Duration::from_secs(1);
        let spec = JobSpec { report_every: every, balance_every: every, ..JobSpec::new(name()) };
        let mut job = start(spec, 4);
        let mut known = VecDeque::from(vec![Arc::clone(job.assignment()); LAG_STEPS]);
        let mut right = Vec::new();
        let mut run = |job: &mut VirtualJob| {
            for _ in 0..steps(20) {
                job.step(STEP);
                let newest = Arc::clone(job.assignment());
                let lagging = known.pop_front().unwrap();
                for _ in 0..REQUESTS_PER_STEP {
                    let key = keys[prng.random_range(0..keys.len())];
                    job.request(key, ONE);
                    right.push(owner(&lagging, key) == owner(&newest, key));
                }
                known.push_back(newest);
            }
        };
        run(&mut job);
        let newcomer = job.join(4);
        run(&mut job);
        assert!(share(&job, newcomer, &keys) > 0.1, "seed {seed}: the newcomer is not filled");
        let leaving = sessions(&job)[0];
        job.drain(leaving);
        run(&mut job);
        assert_eq!(share(&job, leaving, &keys), 0.0, "seed {seed}");
        // Two fifths of the keys have to move. That costs 0.4 * 0.5 s of 60 s, or 0.33 %.
        let first_try = right.iter().filter(|is| **is).count() as f64 / right.len() as f64;
        println!("seed {seed}: {first_try:.4} at first try");
        assert!((0.99..1.0).contains(&first_try), "seed {seed}: {first_try}");
    }
}

/// Keys with equal load, and how often they have changed their owner.
struct SteadyLoad {
    keys: Vec<SliceKey>,
    owners: Vec<Option<SessionId>>,
    moves: usize,
}

impl SteadyLoad {
    fn run(&mut self, job: &mut VirtualJob, seconds: u64) {
        for _ in 0..steps(seconds) {
            job.step(STEP);
            let assignment = Arc::clone(job.assignment());
            for (key, last) in self.keys.iter().zip(&mut self.owners) {
                job.request(*key, ONE);
                if let Some(owner) = owner(&assignment, *key) {
                    self.moves += usize::from(last.replace(owner) != Some(owner));
                }
            }
        }
    }
}

#[test]
fn a_quick_rolling_restart_of_an_exclusive_job_moves_each_key_about_once() {
    const TASKS: u32 = 6;
    // In a slow rollout the leader fills each restarted task, so keys move twice.
    for (pause, limit) in [(1, 1.05), (4, 1.05), (10, 1.05), (25, 1.6)] {
        let keys = random_keys(600, &mut SplitMix64::seed_from_u64(pause));
        let mut load = SteadyLoad { owners: vec![None; keys.len()], keys, moves: 0 };
        let spec = JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new(name()) };
        let mut job = start(spec, TASKS);
        load.run(&mut job, 60);
        load.moves = 0;
        let old = sessions(&job);
        let first = share(&job, old[0], &load.keys);
        for (task, session) in (0..).zip(old) {
            job.drain(session);
            load.run(&mut job, 2);
            assert_eq!(share(&job, session, &load.keys), 0.0, "t{task} is drained");
            job.end(session, EndReason::Left);
            load.run(&mut job, 2);
            job.join(task);
            load.run(&mut job, pause);
        }
        load.run(&mut job, 90);
        for session in sessions(&job) {
            let part = share(&job, session, &load.keys) * f64::from(TASKS);
            assert!((0.8..1.2).contains(&part), "{session} has {part:.3} of its part at the end");
        }
        // Each key moves once. Those of the first task move twice, because no restarted task is
        // there yet to keep them. The last task can get its keys only from restarted ones.
        let last = share(&job, *sessions(&job).last().unwrap(), &load.keys);
        let necessary = 1.0 + first + last;
        let moved = load.moves as f64 / load.keys.len() as f64 / necessary;
        println!("{pause} s between tasks: {moved:.3} of the necessary moves");
        assert!(moved <= limit, "{pause} s between tasks: {moved:.3} of the necessary moves");
    }
}

/// LLM sessions whose turns go through two routers at random.
struct Chats {
    keys: Vec<SliceKey>,
    routers: [LlmRouter; 2],
    prng: SplitMix64,
    /// The server of each session's last turn.
    servers: BTreeMap<SliceKey, SessionId>,
}

impl Chats {
    /// Sends one turn in each step. Returns the old and the new server of each turn that changed
    /// it.
    fn run(&mut self, job: &mut VirtualJob, seconds: u64) -> Vec<(SessionId, SessionId)> {
        let mut changes = Vec::new();
        for _ in 0..steps(seconds) {
            job.step(STEP);
            let assignment = Arc::clone(job.assignment());
            let key = self.keys[self.prng.random_range(0..self.keys.len())];
            let router = &mut self.routers[self.prng.random_range(0..2)];
            let prompt = Prompt { key, tokens: 4_000, affinity: Affinity::Cache };
            let server =
                router.choose(job.now(), &assignment, prompt, None, |_| true).unwrap().task.session;
            let mut call = router.begin(&assignment, prompt, server);
            router.answered(&mut call);
            router.end(call);
            job.request(key, ONE);
            let before = self.servers.insert(key, server).filter(|before| *before != server);
            changes.extend(before.map(|before| (before, server)));
        }
        changes
    }
}

#[test]
fn llm_turns_stay_on_their_server_when_another_one_dies_or_joins() {
    const SESSIONS: usize = 200;
    for seed in 0..5 {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let keys = random_keys(SESSIONS, &mut prng);
        let mut chats = Chats { keys, routers: Default::default(), prng, servers: BTreeMap::new() };
        // The spec of `examples/llm`.
        let spec = JobSpec {
            spill: Some(Spill { cap: Ratio::percent(105) }),
            report_every: Duration::from_secs(120),
            balance_every: Duration::from_secs(120),
            band: Band::Fixed { ratio: Ratio::percent(75), of: BandOf::Mean },
            ..JobSpec::new(name())
        };
        let mut job = start(spec, 4);
        assert_eq!(chats.run(&mut job, 600), [], "seed {seed}: nothing has happened yet");

        let dead = sessions(&job)[0];
        let orphans = chats.servers.values().filter(|server| **server == dead).count();
        job.end(dead, EndReason::Lost);
        let changes = chats.run(&mut job, 600);
        assert!(changes.iter().all(|(from, _)| *from == dead), "seed {seed}: {changes:?}");
        assert_eq!(changes.len(), orphans, "seed {seed}: each session moves once");

        let newcomer = job.join(4);
        let changes = chats.run(&mut job, 600);
        println!("seed {seed}: {} sessions moved after the join", changes.len());
        assert!(changes.iter().all(|(_, to)| *to == newcomer), "seed {seed}: {changes:?}");
        // Its part is a quarter of the sessions.
        assert!((1..=SESSIONS / 3).contains(&changes.len()), "seed {seed}: {}", changes.len());
    }
}
