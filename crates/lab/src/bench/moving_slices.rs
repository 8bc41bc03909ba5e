//! `mandoline bench moving`: how many requests notice that the slices of an exclusive job move all
//! the time.
//!
//! This repeats the experiment of Slicer's paper (OSDI'16, 4.4.2) on one machine. There are fifty
//! task processes, and 25 clients in this process, each with its own clerk. They ask for evenly
//! drawn keys. Meanwhile an operator's pins move slices from task to task, and the old owner
//! releases each one in a hand-off. The number of moves comes from the assignments, slice by slice,
//! and not from the pins.
//!
//! Load is open: each request has its due time, whatever happened to earlier ones, and its latency
//! counts from then. After a refusal, clients do as the library does: `Attempts` chooses the next
//! task and the time.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use mandoline::clerk::Clerk;
use mandoline::retry::Attempts;
use mandoline_core::assignment::{Assignment, Replica};
use mandoline_core::key_hash::SliceKey;
use mandoline_core::slice::Slice;
use mandoline_core::spec::{Consistency, JobSpec};
use mandoline_core::task::SessionId;
use mandoline_core::user_error::UserError;
use mandoline_proto::pb;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::bench::interruptible::{STOPPED, until_stopped};
use crate::bench::processes::{Cluster, TaskProcess};
use crate::bench::raw_client::{RawAnswer, RawClient};
use crate::drive::histogram::Histogram;

/// Moves slices of an exclusive job all the time under load, and measures how many requests notice
///
/// Starts assigners and tasks as separate processes on loopback, with data in a temporary
/// directory. They stop with this command. Exits with 1 if a request failed.
///
/// Example: mandoline bench moving --rate 5000 --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct MovingArgs {
    /// Number of tasks
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(2..=100))]
    tasks: u8,
    /// Number of clients, each with its own clerk
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u8).range(1..=100))]
    clients: u8,
    /// Requests per second, of all clients together
    #[arg(long, default_value_t = 10_000, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Slices to move per second; 0 for a baseline
    #[arg(long, default_value_t = 16, value_name = "PER_SECOND", value_parser = clap::value_parser!(u8).range(0..=100))]
    moves: u8,
    /// Length of the measurement, in seconds
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=3_600))]
    seconds: u16,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: MovingArgs) -> Result<ExitCode, UserError> {
    let Some(found) = until_stopped(measure(&args)).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    if args.json {
        println!("{}", found.json());
    } else {
        println!("{}", found.text());
    }
    Ok(if found.tally.failed == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

async fn measure(args: &MovingArgs) -> anyhow::Result<MovingResults> {
    let cluster = Cluster::start(&std::env::current_exe()?, 3).await?;
    let spec = JobSpec {
        consistency: Consistency::Exclusive,
        // The next round applies a pin.
        balance_every: Duration::from_millis(500),
        ..JobSpec::new("kv".parse()?)
    };
    cluster.apply(&(&spec).into(), START_WITHIN).await?;
    let tasks: Vec<TaskProcess> = (0..args.tasks)
        .map(|index| cluster.start_task(&format!("kv-{index}")))
        .collect::<Result<_, _>>()?;
    cluster.served("kv", tasks.len(), START_WITHIN).await?;
    let clerks: Vec<Clerk> = (0..args.clients)
        .map(|client| {
            let named = format!("client-{client}");
            Clerk::builder("kv")
                .sources(cluster.addresses())
                .named(named)
                .start()
                .map_err(anyhow::Error::from)
        })
        .collect::<Result<_, _>>()?;
    for clerk in &clerks {
        timeout(START_WITHIN, clerk.ready()).await.context("a client received no assignment")?;
    }
    let mut mover = SliceMover::new(&clerks[0], args.moves);
    let tally = Arc::<Mutex<RequestCounts>>::default();
    let mut clients = BenchClients::start(&clerks, args, &tally);
    until_all_own(&clerks[0], tasks.len()).await?;
    eprintln!("{} tasks own their part; {} clients send requests", tasks.len(), clerks.len());
    // By then, all requests from the start have ended.
    sleep(PATIENCE).await;
    drop(take(&tally));
    let mut found =
        MovingResults { tasks: tasks.len(), clients: clerks.len(), ..MovingResults::default() };
    let began = Instant::now();
    let busy = cpu_time();
    let seen = MoveCounter::new(&clerks[0])?;
    for second in 1..=u32::from(args.seconds) {
        let end = began + Duration::from_secs(second.into());
        tokio::select! {
            () = mover.until(end, &cluster) => {},
            ended = clients.0.join_next() => bail!("a client ended: {ended:?}"),
        }
        let moved = seen.take();
        let of_second = take(&tally);
        eprintln!(
            "second {second}: {} requests, {} not at first try, {} failed; {} slices with {:.2} % of the keys moved",
            of_second.requests,
            of_second.requests - of_second.at_first,
            of_second.failed,
            moved.slices,
            moved.share * 100.0
        );
        found.tally.add(&of_second);
        found.moved.push(moved);
    }
    found.seconds = began.elapsed().as_secs_f64();
    found.busy = busy.zip(cpu_time()).map(|(before, after)| after.busy_since(before));
    Ok(found)
}

/// Waits until no task owns more than twice its part, and no hand-off is running.
async fn until_all_own(clerk: &Clerk, tasks: usize) -> anyhow::Result<()> {
    let mut changes = clerk.changes();
    let even = |newest: &Option<Arc<Assignment>>| {
        let Some(assignment) = newest else { return false };
        let mut owned: BTreeMap<SessionId, f64> = BTreeMap::new();
        for (slice, assigned) in assignment.slices.iter() {
            let owner = assigned.replicas.as_slice().first();
            let Some(owner) = owner.filter(|_| assigned.transit.is_none()) else { return false };
            *owned.entry(owner.session).or_default() += width(slice);
        }
        let most = owned.values().fold(0.0_f64, |most, width| most.max(*width));
        owned.len() == tasks && most * tasks as f64 <= 2.0
    };
    timeout(EVEN_WITHIN, changes.wait_for(even))
        .await
        .with_context(|| format!("the load was still uneven after {EVEN_WITHIN:?}"))?
        .context("the clerk ended")?;
    Ok(())
}

/// Returns a slice's share of all keys.
fn width(slice: Slice) -> f64 {
    slice.width() as f64 / 2_f64.powi(64)
}

/// Moves slices to other tasks, one after another.
struct SliceMover {
    clerk: Clerk,
    every: Option<Duration>,
    due: Instant,
    // The last position, as a share of the key space. Steps by the golden ratio spread evenly, for
    // any number of them.
    at: f64,
    prng: SplitMix64,
    // Pinned slices, the oldest first. Once unpinned, a slice may stay or be moved by the balancer.
    pinned: VecDeque<Slice>,
}

impl SliceMover {
    fn new(clerk: &Clerk, moves: u8) -> Self {
        let every = (moves > 0).then(|| Duration::from_secs(1) / u32::from(moves.max(1)));
        let clerk = clerk.clone();
        let prng = SplitMix64::seed_from_u64(1);
        let pinned = VecDeque::new();
        Self { clerk, every, due: Instant::now(), at: 0.0, prng, pinned }
    }

    /// Makes the moves that are due before `end`, then waits until `end`.
    async fn until(&mut self, end: Instant, cluster: &Cluster) {
        if let Some(every) = self.every {
            // Skips moves from before the measurement.
            self.due = self.due.max(end - Duration::from_secs(1));
            while self.due < end {
                sleep_until(self.due).await;
                self.due += every;
                // An election or a slow leader reduces the number of moves, and the figures show
                // that.
                let ordered = timeout(ORDER_WITHIN, self.order(cluster)).await;
                match ordered {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => eprintln!("a pin failed: {error:#}"),
                    Err(_) => eprintln!("a pin took longer than {ORDER_WITHIN:?}"),
                }
            }
        }
        sleep_until(end).await;
    }

    async fn order(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let leader = cluster.leader(ORDER_WITHIN).await?;
        let mut admin = cluster.admin(leader.index);
        let job = || "kv".to_owned();
        if self.pinned.len() >= PINS {
            let slice = self.pinned.pop_front().map(Into::into);
            admin.unpin_slice(pb::UnpinSliceRequest { job: job(), slice }).await?;
        }
        let (slice, task) = self.next()?;
        let order = pb::PinSliceRequest { job: job(), slice: Some(slice.into()), task };
        // Noted first: the pin may hold even if the answer is lost.
        self.pinned.push_back(slice);
        admin.pin_slice(order).await?;
        Ok(())
    }

    /// Chooses the next slice without a pin, and a task that does not own it.
    fn next(&mut self) -> anyhow::Result<(Slice, String)> {
        let assignment = self.clerk.assignment().context("the clerk knows an assignment")?;
        let look = || {
            self.at = (self.at + 0.618_034) % 1.0;
            let (slice, assigned) = assignment.get(SliceKey((self.at * 2_f64.powi(64)) as u64));
            let is_free = self.pinned.iter().all(|pinned| pinned.overlap(slice).is_none());
            is_free.then_some((slice, assigned))
        };
        let free = std::iter::repeat_with(look).take(LOOKS).flatten().next();
        let (slice, assigned) =
            free.context("there are too few slices to move: use more --tasks")?;
        let owner = assigned.replicas.as_slice().first().map(|replica| replica.session);
        let others: Vec<_> =
            assignment.tasks.iter().filter(|(session, _)| Some(**session) != owner).collect();
        let chosen = self.prng.random_range(0..others.len().max(1) as u64) as usize;
        let (_, task) = others.get(chosen).context("there is another task")?;
        Ok((slice, task.info.name.to_string()))
    }
}

/// The moves of a second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct MovedSlices {
    slices: u64,
    /// Share of all keys, and so of the load: keys are drawn evenly.
    share: f64,
}

/// Compares each assignment with the one before.
struct MoveCounter {
    moved: Arc<Mutex<MovedSlices>>,
    _watching: JoinSet<()>,
}

impl MoveCounter {
    fn new(clerk: &Clerk) -> anyhow::Result<Self> {
        let mut before = clerk.assignment().context("the clerk knows an assignment")?;
        let moved = Arc::<Mutex<MovedSlices>>::default();
        let mut watching = JoinSet::new();
        let mut changes = clerk.changes();
        let sums = Arc::clone(&moved);
        watching.spawn(async move {
            while changes.changed().await.is_ok() {
                let newest = changes.borrow_and_update().clone();
                let Some(newest) = newest else { continue };
                let more = moved_between(&before, &newest);
                let mut sums = sums.lock().unwrap_or_else(PoisonError::into_inner);
                sums.slices += more.slices;
                sums.share += more.share;
                before = newest;
            }
        });
        Ok(Self { moved, _watching: watching })
    }

    fn take(&self) -> MovedSlices {
        std::mem::take(&mut *self.moved.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Counts the slices with another owner, and adds up their keys.
fn moved_between(before: &Assignment, after: &Assignment) -> MovedSlices {
    let owner = |replicas: &[Replica]| replicas.first().map(|r| r.session);
    let mut moved = MovedSlices::default();
    for (slice, assigned) in after.slices.iter() {
        let now = owner(assigned.replicas.as_slice());
        let other = before
            .slices
            .touching(slice)
            .filter(|(_, was)| now.is_some() && owner(was.replicas.as_slice()) != now)
            .filter_map(|(was, _)| was.overlap(slice));
        let share: f64 = other.map(width).sum();
        moved.slices += u64::from(share > 0.0);
        moved.share += share;
    }
    moved
}

/// Outcomes of the requests.
#[derive(Debug, Default)]
struct RequestCounts {
    requests: u64,
    /// Served by the first task.
    at_first: u64,
    /// Answered within `SOON` of the due time.
    soon: u64,
    /// Either of the two.
    good: u64,
    failed: u64,
    latency: Histogram,
    /// Latency of the requests that needed another attempt.
    again: Histogram,
    /// How late requests were sent, because the machine or the driver was busy.
    late: Histogram,
    errors: BTreeMap<String, u64>,
}

impl RequestCounts {
    fn add(&mut self, more: &Self) {
        self.requests += more.requests;
        self.at_first += more.at_first;
        self.soon += more.soon;
        self.good += more.good;
        self.failed += more.failed;
        self.latency.add(&more.latency);
        self.again.add(&more.again);
        self.late.add(&more.late);
        for (error, times) in &more.errors {
            *self.errors.entry(error.clone()).or_default() += times;
        }
    }
}

fn take(tally: &Mutex<RequestCounts>) -> RequestCounts {
    std::mem::take(&mut *tally.lock().unwrap_or_else(PoisonError::into_inner))
}

/// The running clients. Dropping them ends them.
struct BenchClients(JoinSet<()>);

impl BenchClients {
    fn start(clerks: &[Clerk], args: &MovingArgs, tally: &Arc<Mutex<RequestCounts>>) -> Self {
        let each = Duration::from_secs_f64(clerks.len() as f64 / f64::from(args.rate));
        let mut all = JoinSet::new();
        for (nth, clerk) in clerks.iter().enumerate() {
            let client = Arc::new(BenchClient {
                clerk: clerk.clone(),
                idle: Mutex::default(),
                tally: Arc::clone(tally),
            });
            // Spreads the clients over the interval.
            let first = Instant::now() + each.mul_f64(nth as f64 / clerks.len() as f64);
            all.spawn(client.ask_on(first, each, SplitMix64::seed_from_u64(nth as u64)));
        }
        Self(all)
    }
}

struct BenchClient {
    clerk: Clerk,
    // At most as many as were in use at once.
    idle: Mutex<BTreeMap<SocketAddr, Vec<RawClient>>>,
    tally: Arc<Mutex<RequestCounts>>,
}

impl BenchClient {
    async fn ask_on(self: Arc<Self>, first: Instant, each: Duration, mut prng: SplitMix64) {
        let mut asking = JoinSet::new();
        let room = Arc::new(Semaphore::new(IN_FLIGHT));
        let mut due = first;
        loop {
            sleep_until(due).await;
            let permit = Arc::clone(&room).acquire_owned().await.expect("it is never closed");
            let client = Arc::clone(&self);
            let key = prng.random_range(0..KEYS);
            let was_due = due;
            asking.spawn(async move {
                client.ask(key, was_due).await;
                drop(permit);
            });
            while asking.try_join_next().is_some() {}
            due += each;
        }
    }

    /// Asks until a task answers, as the library does, and records the outcome.
    async fn ask(&self, key: u64, due: Instant) {
        let key = format!("key-{key}");
        let late = due.elapsed();
        let mut tried = 0;
        let mut error = None;
        let mut tries = Attempts::new(&self.clerk, SliceKey::of(key.as_bytes()), PATIENCE);
        loop {
            let target = match tries.next().await {
                Ok(target) => target,
                Err(gave_up) => {
                    error = Some(gave_up.to_string().replace(&key, "KEY"));
                    break;
                }
            };
            tried += 1;
            let address: Result<SocketAddr, _> = target.address().as_str().parse();
            drop(target);
            let Ok(address) = address else {
                error = Some("a task's address is not IP:PORT".to_owned());
                break;
            };
            match self.send(address, &key).await {
                Err(_) => tries.unreached(),
                Ok(answer) if answer.is_served() => break,
                Ok(answer) => match answer.refusal() {
                    Some(refusal) => tries.refused(refusal),
                    None => {
                        error = Some(format!("status {}", answer.status));
                        break;
                    }
                },
            }
        }
        let took = due.elapsed();
        let mut tally = self.tally.lock().unwrap_or_else(PoisonError::into_inner);
        tally.requests += 1;
        tally.late.record(late);
        match error {
            Some(error) => {
                tally.failed += 1;
                *tally.errors.entry(error).or_default() += 1;
            }
            None => {
                let at_first = tried == 1;
                let soon = took <= SOON;
                tally.at_first += u64::from(at_first);
                tally.soon += u64::from(soon);
                tally.good += u64::from(at_first || soon);
                tally.latency.record(took);
                if !at_first {
                    tally.again.record(took);
                }
            }
        }
    }

    async fn send(&self, address: SocketAddr, key: &str) -> anyhow::Result<RawAnswer> {
        let idle = self.lock().get_mut(&address).and_then(Vec::pop);
        let mut caller = idle.unwrap_or_else(|| RawClient::new(address));
        let answer = timeout(PATIENCE, caller.ask("GET", key, &[])).await;
        let answer = answer.map_err(|_| anyhow!("no answer within {PATIENCE:?}"))??;
        self.lock().entry(address).or_default().push(caller);
        Ok(answer)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Vec<RawClient>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The results.
#[derive(Debug, Default)]
struct MovingResults {
    tasks: usize,
    clients: usize,
    seconds: f64,
    tally: RequestCounts,
    moved: Vec<MovedSlices>,
    /// The share of CPU time that the whole machine used.
    busy: Option<f64>,
}

impl MovingResults {
    fn share(&self, of: u64) -> f64 {
        of as f64 / self.tally.requests.max(1) as f64
    }

    /// Returns the mean and the minimum per second.
    fn a_second(&self, of: impl Fn(&MovedSlices) -> f64) -> (f64, f64) {
        let sum: f64 = self.moved.iter().map(&of).sum();
        let least = self.moved.iter().map(of).fold(f64::INFINITY, f64::min);
        (sum / self.moved.len().max(1) as f64, least)
    }

    fn json(&self) -> Value {
        let ms = |of: &Histogram, share: f64| of.quantile(share).as_secs_f64() * 1e3;
        let spread = |of: &Histogram| {
            json!({
                "p50": ms(of, 0.5), "p99": ms(of, 0.99), "p999": ms(of, 0.999),
                "max": of.max().as_secs_f64() * 1e3,
            })
        };
        let (slices, slices_least) = self.a_second(|moved| moved.slices as f64);
        let (share, share_least) = self.a_second(|moved| moved.share);
        let tally = &self.tally;
        json!({
            "tasks": self.tasks,
            "clients": self.clients,
            "seconds": self.seconds,
            "requests": tally.requests,
            "requests_per_s": tally.requests as f64 / self.seconds,
            "failed": tally.failed,
            "errors": tally.errors,
            "at_first_try": self.share(tally.at_first),
            "within_50_ms": self.share(tally.soon),
            "at_first_try_or_within_50_ms": self.share(tally.good),
            "not_so": tally.requests - tally.good,
            "latency_ms": spread(&tally.latency),
            "retried": tally.again.count(),
            "retried_latency_ms": spread(&tally.again),
            "sent_late_ms": spread(&tally.late),
            "moves_per_s": { "mean": slices, "least": slices_least },
            "load_moved_per_s": { "mean": share, "least": share_least },
            "machine_busy": self.busy,
        })
    }

    fn text(&self) -> String {
        let percent = |of: u64| format!("{:.3} %", self.share(of) * 100.0);
        let tally = &self.tally;
        let (slices, _) = self.a_second(|moved| moved.slices as f64);
        let (share, _) = self.a_second(|moved| moved.share);
        let at = |share: f64| tally.latency.quantile(share).as_secs_f64() * 1e3;
        let mut text = format!(
            "{} requests in {:.1} s while {slices:.1} slices with {:.2} % of the load moved each second\n\
             served at the first try {}, within 50 ms {}, either {}; failed: {}\n\
             latency p50 {:.1} ms, p99 {:.1} ms, p99.9 {:.1} ms",
            tally.requests,
            self.seconds,
            share * 100.0,
            percent(tally.at_first),
            percent(tally.soon),
            percent(tally.good),
            tally.failed,
            at(0.5),
            at(0.99),
            at(0.999),
        );
        for (error, times) in &tally.errors {
            text.push_str(&format!("\n{times} times: {error}"));
        }
        text
    }
}

/// CPU time of the whole machine since its start, in ticks.
#[derive(Clone, Copy, Debug, PartialEq)]
struct CpuTicks {
    all: u64,
    idle: u64,
}

impl CpuTicks {
    fn busy_since(self, before: Self) -> f64 {
        let all = self.all - before.all;
        let idle = self.idle - before.idle;
        1.0 - idle as f64 / all.max(1) as f64
    }
}

/// Reads the CPU time, on Linux.
fn cpu_time() -> Option<CpuTicks> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    // cpu user nice system idle iowait irq softirq steal guest guest_nice; guests are in user and
    // nice.
    let line = text.lines().next()?.strip_prefix("cpu ")?;
    let ticks: Vec<u64> = line.split_whitespace().take(8).map_while(|n| n.parse().ok()).collect();
    Some(CpuTicks { all: ticks.iter().sum(), idle: ticks.get(3)? + ticks.get(4)? })
}

/// Number of pinned slices. Small, so that there is always another slice to move.
const PINS: usize = 20;
/// Timeout of a move; the next ones wait meanwhile.
const ORDER_WITHIN: Duration = Duration::from_secs(1);
/// How many positions to try for a slice without a pin.
const LOOKS: usize = 1_000;
/// Number of keys: many in each slice.
const KEYS: u64 = 1_000_000;
/// The paper's limit for a satisfied request.
const SOON: Duration = Duration::from_millis(50);
/// Requests of one client at the same time. Above this limit it waits, and sends late.
const IN_FLIGHT: usize = 1_000;
/// Timeout of a request.
const PATIENCE: Duration = Duration::from_secs(5);
/// Fifty processes take a while to start on two cores.
const START_WITHIN: Duration = Duration::from_secs(60);
/// How long new tasks may take to get their part.
const EVEN_WITHIN: Duration = Duration::from_secs(120);
