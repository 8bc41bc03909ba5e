//! Clients that count through the proxy, and record what they see.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_tests::http::ask;
use mandoline_tests::wait::until;
use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::SplitMix64;
use tokio::time::Instant;

use crate::history::checker::{Operation, check};

const COUNTERS: usize = 12;
/// Each counter has clients of its own, so that a lost task does not stop the others.
const CLIENTS_PER_COUNTER: usize = 2;
/// The longest pause between two requests of a client.
const PAUSE_MAX_MS: u64 = 100;
/// How long a client waits for an answer before its next request. So a new owner counts while the
/// former one is stuck.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Running clients.
pub(super) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

/// What the servers understand.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Counters,
    /// That of `tests/carry`, which counts each request.
    CarriedCounters,
    /// That of `lists.mjs`. The length of a list is its counter.
    Lists,
}

struct Shared {
    proxy: SocketAddr,
    protocol: Protocol,
    /// For each list, the ids that responses have shown, each with the length up to it.
    seen_ids: [Mutex<BTreeSet<(usize, String)>>; COUNTERS],
    began: Instant,
    stop: AtomicBool,
    histories: [Mutex<Vec<Operation>>; COUNTERS],
}

impl Clients {
    pub(super) fn start(proxy: SocketAddr, protocol: Protocol, seed: u64) -> Self {
        let began = Instant::now();
        let stop = AtomicBool::new(false);
        let shared = Arc::new(Shared {
            proxy,
            protocol,
            seen_ids: Default::default(),
            began,
            stop,
            histories: Default::default(),
        });
        let mut seeds = SplitMix64::seed_from_u64(seed);
        let client = |number| {
            let shared = Arc::clone(&shared);
            let mut prng = SplitMix64::seed_from_u64(seeds.random());
            thread::spawn(move || {
                while !shared.stop.load(Ordering::Relaxed) {
                    let shared = Arc::clone(&shared);
                    let increments = prng.random_bool(0.8) || protocol == Protocol::CarriedCounters;
                    let (done, ended) = mpsc::channel();
                    thread::spawn(move || {
                        shared.call(number % COUNTERS, increments);
                        done.send(())
                    });
                    let _may_end_later = ended.recv_timeout(WAIT_MAX);
                    thread::sleep(Duration::from_millis(prng.random_range(0..PAUSE_MAX_MS)));
                }
            })
        };
        let threads = (0..COUNTERS * CLIENTS_PER_COUNTER).map(client).collect();
        Self { shared, threads }
    }

    /// Returns the number of answers for each counter.
    pub(super) fn answers(&self) -> [usize; COUNTERS] {
        let answers = |history: &Mutex<Vec<Operation>>| {
            history.lock().unwrap().iter().filter(|it| it.answer.is_some()).count()
        };
        self.shared.histories.each_ref().map(answers)
    }

    /// Checks the histories so far. Returns the number of increments without an answer, and how
    /// often a counter began anew.
    pub(super) fn check(&self) -> Result<(usize, usize), String> {
        let (mut unanswered, mut restarts) = (0, 0);
        for (counter, history) in self.shared.histories.iter().enumerate() {
            let history = history.lock().unwrap();
            let states = check(&history).map_err(|fault| format!("counter {counter}: {fault}"))?;
            restarts += states.saturating_sub(1);
            unanswered += history.iter().filter(|it| it.increments && it.answer.is_none()).count();
        }
        Ok((unanswered, restarts))
    }

    /// Checks that each id that a response has shown is in its list, once and at that place.
    /// Returns the number of these ids. Call this where the proxy can be reached.
    pub(super) fn check_lists(&self) -> usize {
        let check_list = |(list, seen): (usize, &Mutex<BTreeSet<(usize, String)>>)| {
            let seen = seen.lock().unwrap().clone();
            let all = until("the whole list", || {
                let response = ask(self.shared.proxy, "GET", &format!("/lists/{list}"), "")?;
                (response.status == 200 && response.body.ends_with('\n')).then_some(response.body)
            });
            let ids: Vec<&str> = all.trim().split(',').collect();
            assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len(), "list {list} has an id twice");
            for (length, id) in &seen {
                assert_eq!(ids.get(length - 1), Some(&&**id), "place {length} of list {list}");
            }
            seen.len()
        };
        self.shared.seen_ids.iter().enumerate().map(check_list).sum()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|client| drop(client.join()));
    }
}

impl Shared {
    fn call(&self, counter: usize, increments: bool) {
        let history = || self.histories[counter].lock().unwrap();
        let index = {
            let mut history = history();
            history.push(Operation {
                increments,
                called: self.began.elapsed(),
                answer: None,
                state: 0,
            });
            history.len() - 1
        };
        let method = if increments { "POST" } else { "GET" };
        // Gates find the key in the second segment, and the servers of `tests/carry` in the first.
        let path = match self.protocol {
            Protocol::Counters => format!("/counters/{counter}"),
            Protocol::CarriedCounters => format!("/{counter}/{counter}"),
            Protocol::Lists => format!("/lists/{counter}/{index}"),
        };
        let Some(answer) = ask(self.proxy, method, &path, "") else { return };
        let answered = self.began.elapsed();
        match answer.status {
            200 if answer.body.contains(' ') => {
                let (state, value) = answer.body.split_once(' ').unwrap();
                let operation = &mut history()[index];
                operation.answer = Some((answered, value.parse().unwrap()));
                operation.state = SliceKey::of(state.as_bytes()).0;
            }
            // An answer can be cut after its head.
            200 if answer.body.ends_with('\n') => {
                let body = answer.body.trim();
                let (value, last_id) = body.split_once(':').unwrap_or((body, ""));
                history()[index].answer = Some((answered, value.parse().unwrap()));
                if !last_id.is_empty() {
                    let seen = (value.parse().unwrap(), last_id.to_owned());
                    self.seen_ids[counter].lock().unwrap().insert(seen);
                }
            }
            // The proxy promises that no task has acted. So the request counts as a read without a
            // result.
            503 => history()[index].increments = false,
            _ => {}
        }
    }
}
