//! `mandoline bench pause`: what callers notice when all tasks are down for a while, and a pause
//! holds their requests.
//!
//! A real cluster runs as child processes: assigners, tasks and two proxies. Callers send an even
//! stream of writes through the proxies. An operator's pause begins. Once no request is in flight,
//! all tasks stop, stay down for a while, and start again. Then the pause ends, and the proxies
//! release the held requests slowly. Each caller waits on its own connection. Meanwhile other
//! clients disconnect while the pause holds them, some after sending a megabyte. The bench measures
//! how soon the proxy notices.
//!
//! The responses' times show how many requests were released in each second, and in which order for
//! each key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use mandoline_core::leader::pause_tracker::PROXY_TIMEOUT;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::user_error::UserError;
use mandoline_core::proxies::pause_flags::{AtEnd, PauseOrder, PauseScope};
use mandoline_proto::pb;
use mandoline_upstream::descriptors;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::bench::interruptible::{STOPPED, until_stopped};
use crate::bench::processes::{Cluster, ProxyOptions, ProxyProcess, page};
use crate::bench::raw_client::RawClient;

/// Stops every task for a while behind a pause, and measures how callers are affected
///
/// Starts assigners, tasks and two proxies as separate processes on loopback, with data in a
/// temporary directory. They stop with this command.
///
/// Exits with 1 if a request failed, if the proxy took more than 300 ms to notice a client that
/// left, or if it released held requests out of order or more than 10 % faster or slower than
/// ordered.
///
/// Example: mandoline bench pause --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct PauseArgs {
    /// Approximate number of held requests; they arrive evenly while the tasks are down
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(20..=8_000))]
    requests: u32,
    /// How long every task is down, in seconds
    #[arg(long, default_value_t = 10, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=60))]
    down: u32,
    /// Time over which to release the held requests, in seconds
    #[arg(long, default_value_t = 10, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=60))]
    over: u32,
    /// Number of clients that disconnect while held, half of them after sending a megabyte
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u32).range(2..=1_000))]
    leaves: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: PauseArgs) -> Result<ExitCode, UserError> {
    let Some(results) = until_stopped(Box::pin(measure(&args))).await? else {
        return Ok(ExitCode::from(STOPPED));
    };
    if args.json {
        println!("{}", results.json());
    } else {
        println!("{}", results.text());
    }
    Ok(if results.is_good() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

struct PauseResults {
    held: usize,
    /// Of all requests, held or not.
    failed: usize,
    requests: usize,
    /// From the start of the pause until no request was in flight.
    quiet: Duration,
    /// From the first task's stop until all keys had a task again.
    down: Duration,
    /// How soon the proxy noticed clients that left: those without a body, and those with a
    /// megabyte.
    left: [Vec<Duration>; 2],
    /// The ordered rate of release, and the actual rate in each second.
    target_rate: f64,
    rates: Vec<f64>,
    /// From the first response to a held request to the last one.
    took: Duration,
    /// Pairs of requests for one key with their responses in the wrong order.
    out_of_order: usize,
}

async fn measure(args: &PauseArgs) -> anyhow::Result<PauseResults> {
    raise_open_file_limit()?;
    let cluster = Cluster::start(&std::env::current_exe()?, 3).await?;
    let spec = JobSpec { heartbeat: Duration::from_millis(500), ..JobSpec::new("kv".parse()?) };
    cluster.apply(&(&spec).into(), WITHIN).await?;
    let mut tasks = cluster.start_tasks(TASKS)?;
    cluster.served("kv", tasks.len(), WITHIN).await?;
    let proxies = [
        cluster.start_proxy("proxy-1", ProxyOptions::default()).await?,
        cluster.start_proxy("proxy-2", ProxyOptions::default()).await?,
    ];
    // A new leader waits for reports of all proxies before it says that no request is in flight.
    sleep(PROXY_TIMEOUT).await;
    let every = Duration::from_secs(args.down.into()) / args.requests;
    let load = SteadyWrites::start(proxies.each_ref().map(|proxy| proxy.address), every);
    sleep(WARM_UP).await;

    let paused_at = Instant::now();
    let pause = begin(&cluster).await?;
    until_quiet(&cluster, pause).await?;
    let quiet = paused_at.elapsed();
    let stopped_at = Instant::now();
    eprintln!("pause p{pause}: no request in flight after {quiet:.1?}; stopping every task");
    let down = async {
        for task in &tasks {
            task.process.terminate()?;
        }
        for task in &mut tasks {
            task.process.wait_ended(WITHIN).await?;
        }
        sleep(Duration::from_secs(args.down.into()).saturating_sub(stopped_at.elapsed())).await;
        let tasks = cluster.start_tasks(TASKS)?;
        cluster.served("kv", tasks.len(), WITHIN).await?;
        anyhow::Ok((tasks, stopped_at.elapsed()))
    };
    let (down, left) = tokio::try_join!(down, disconnect_clients(&proxies[0], pause, args.leaves))?;
    let (_tasks, down) = down;
    let requests = load.stop();
    let held = until_held(&proxies, pause).await?;
    eprintln!(
        "all keys served again after {down:.1?}; releasing {held} held requests over {} s",
        args.over
    );

    let over = Duration::from_secs(args.over.into());
    let released_at = Instant::now();
    end(&cluster, pause, over).await?;
    let responses = timeout(over + WITHIN, requests.responses()).await;
    let responses = responses.context("the last answers did not arrive")?;
    let mut release_times: Vec<Instant> =
        responses.iter().map(|response| response.at).filter(|at| *at > released_at).collect();
    release_times.sort_unstable();
    let first = release_times.first().context("an answer")?;
    let last = release_times.last().context("an answer")?;
    Ok(PauseResults {
        held,
        failed: responses.iter().filter(|response| !response.is_good).count(),
        requests: responses.len(),
        quiet,
        down,
        left,
        target_rate: held as f64 / over.as_secs_f64(),
        rates: rates(&release_times, *first, args.over),
        took: *last - *first,
        out_of_order: out_of_order(&responses),
    })
}

/// An even stream of writes, each on its own connection.
struct SteadyWrites {
    stop: watch::Sender<bool>,
    sent: tokio::task::JoinHandle<JoinSet<WriteResult>>,
}

/// The requests that were sent.
struct SentWrites {
    sent: tokio::task::JoinHandle<JoinSet<WriteResult>>,
}

/// A request and its response.
#[derive(Clone, Copy, Debug)]
struct WriteResult {
    number: usize,
    at: Instant,
    is_good: bool,
}

impl SteadyWrites {
    fn start(proxies: [SocketAddr; 2], every: Duration) -> Self {
        let (stop, mut stopped) = watch::channel(false);
        let sent = tokio::spawn(async move {
            let mut all = JoinSet::new();
            let mut ticks = interval(every);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
            for number in 0.. {
                tokio::select! {
                    biased;
                    _ = stopped.changed() => break,
                    _ = ticks.tick() => {}
                }
                let key = number % KEYS;
                // All requests for a key go through one proxy, since proxies do not know each
                // other's order.
                let mut caller = RawClient::new(proxies[key % proxies.len()]);
                all.spawn(async move {
                    let body = number.to_string();
                    let result = caller.send("PUT", &format!("key-{key}"), body.as_bytes()).await;
                    let is_good = result.is_ok_and(|response| response.status == 204);
                    WriteResult { number, at: Instant::now(), is_good }
                });
            }
            all
        });
        Self { stop, sent }
    }

    fn stop(self) -> SentWrites {
        self.stop.send_replace(true);
        SentWrites { sent: self.sent }
    }
}

impl SentWrites {
    async fn responses(self) -> Vec<WriteResult> {
        let mut all = self.sent.await.expect("the load does not panic");
        let mut responses = Vec::with_capacity(all.len());
        while let Some(response) = all.join_next().await {
            responses.push(response.expect("a caller does not panic"));
        }
        responses
    }
}

/// Counts the responses in each second.
fn rates(responses: &[Instant], first: Instant, seconds: u32) -> Vec<f64> {
    let in_second = |second: u32| {
        let from = first + Duration::from_secs(second.into());
        let within = from..from + Duration::from_secs(1);
        responses.iter().filter(|at| within.contains(at)).count() as f64
    };
    (0..seconds).map(in_second).collect()
}

/// Counts neighbouring requests for the same key with their responses in the wrong order.
fn out_of_order(responses: &[WriteResult]) -> usize {
    let mut by_key: BTreeMap<usize, Vec<WriteResult>> = BTreeMap::new();
    for response in responses {
        by_key.entry(response.number % KEYS).or_default().push(*response);
    }
    let inversions = |mut requests: Vec<WriteResult>| {
        requests.sort_by_key(|response| response.number);
        requests.windows(2).filter(|pair| pair[1].at < pair[0].at).count()
    };
    by_key.into_values().map(inversions).sum()
}

async fn begin(cluster: &Cluster) -> anyhow::Result<u64> {
    let order = PauseOrder {
        scope: PauseScope { job: Some("kv".parse()?), ..PauseScope::default() },
        why: "bench".into(),
        lasts: PAUSE_LENGTH,
        at_end: AtEnd::GoOn,
        release_over: Duration::ZERO,
    };
    let leader = cluster.leader(WITHIN).await?;
    let request = pb::AddPauseRequest { order: Some((&order).into()) };
    let reply = cluster.admin(leader.index).add_pause(request).await;
    Ok(reply.context("the assigner refused the pause")?.into_inner().id)
}

/// Waits until no request is in flight in any proxy, as `mandoline pause wait` does.
async fn until_quiet(cluster: &Cluster, id: u64) -> anyhow::Result<()> {
    let quiet = async |cluster: &Cluster| {
        let leader = cluster.leader(WITHIN).await.ok()?;
        let result = cluster.admin(leader.index).list_pauses(pb::ListPausesRequest { id }).await;
        let progress = result.ok()?.into_inner().pauses.first()?.progress?;
        // Both proxies must have reported.
        (progress.quiet && progress.proxies == 2).then_some(())
    };
    cluster.until("all requests in flight to end", WITHIN, quiet).await
}

async fn end(cluster: &Cluster, id: u64, over: Duration) -> anyhow::Result<()> {
    let leader = cluster.leader(WITHIN).await?;
    let over_ms = Some(u64::try_from(over.as_millis())?);
    let ended = cluster.admin(leader.index).end_pause(pb::EndPauseRequest { id, over_ms }).await;
    ended.context("the assigner did not end the pause")?;
    Ok(())
}

/// Waits until all requests have reached the proxies, and returns the number of held ones.
async fn until_held(proxies: &[ProxyProcess; 2], pause: u64) -> anyhow::Result<usize> {
    let count_held = async || {
        let [one, two] = proxies.each_ref().map(|proxy| number(proxy, "pause_held", pause));
        anyhow::Ok(one.await? + two.await?)
    };
    let mut previous_count = count_held().await?;
    loop {
        // Requests need far less time than this through loopback.
        sleep(Duration::from_millis(200)).await;
        let count = count_held().await?;
        if count == previous_count {
            return Ok(usize::try_from(count)?);
        }
        previous_count = count;
    }
}

/// Disconnects held clients one after another, and measures how soon the proxy notices.
async fn disconnect_clients(
    proxy: &ProxyProcess,
    pause: u64,
    times: u32,
) -> anyhow::Result<[Vec<Duration>; 2]> {
    let mut delays = [vec![], vec![]];
    let head = |method: &str, length: usize| {
        format!("{method} /kv/leaves HTTP/1.1\r\nhost: task\r\ncontent-length: {length}\r\n\r\n")
    };
    let body = vec![b'x'; BODY_BYTES];
    for nth in 0..times {
        let has_body = nth % 2 == 1;
        let left = number(proxy, "pause_left_total", pause).await?;
        let holds = "pause_holds_total";
        let before = number(proxy, holds, pause).await?;
        let mut stream = TcpStream::connect(proxy.address).await?;
        if has_body {
            stream.write_all(head("PUT", body.len()).as_bytes()).await?;
            stream.write_all(&body).await?;
        } else {
            stream.write_all(head("GET", 0).as_bytes()).await?;
        }
        // Other requests arrive, too. After this moment, this one is certainly among the held ones.
        until_metric_grows(proxy, holds, pause, before).await?;
        sleep(Duration::from_millis(20)).await;
        let disconnected_at = Instant::now();
        drop(stream);
        until_metric_grows(proxy, "pause_left_total", pause, left).await?;
        delays[usize::from(has_body)].push(disconnected_at.elapsed());
    }
    delays.iter_mut().for_each(|lengths| lengths.sort_unstable());
    Ok(delays)
}

async fn until_metric_grows(
    proxy: &ProxyProcess,
    what: &str,
    pause: u64,
    before: u64,
) -> anyhow::Result<()> {
    let more = async {
        while number(proxy, what, pause).await? <= before {
            sleep(Duration::from_millis(2)).await;
        }
        anyhow::Ok(())
    };
    timeout(WITHIN, more).await.with_context(|| format!("{what} of p{pause} did not grow"))?
}

/// Reads a pause's metric from a proxy's page.
async fn number(proxy: &ProxyProcess, what: &str, pause: u64) -> anyhow::Result<u64> {
    let page = page(proxy.admin, "/metrics").await.context("the proxy shows no metrics")?;
    let start = format!("mandoline_proxy_{what}{{pause=\"p{pause}\"}} ");
    let line = page.lines().find_map(|line| line.strip_prefix(start.as_str()));
    Ok(line.with_context(|| format!("the proxy does not show {what} of p{pause}"))?.parse()?)
}

/// Raises the limit of open files for this process and its children. Each held request needs one at
/// both ends.
fn raise_open_file_limit() -> anyhow::Result<()> {
    let limit = descriptors::raise();
    if limit < DESCRIPTORS {
        bail!(
            "the limit of open files is {limit}, but the benchmark needs {DESCRIPTORS}: raise it with ulimit -n"
        );
    }
    Ok(())
}

impl PauseResults {
    /// Returns the relative error of the release rate in the worst second.
    fn worst(&self) -> f64 {
        self.rates.iter().map(|rate| (rate / self.target_rate - 1.0).abs()).fold(0.0, f64::max)
    }

    fn left_max(&self) -> Duration {
        self.left.iter().flatten().max().copied().unwrap_or_default()
    }

    fn is_good(&self) -> bool {
        self.failed == 0
            && self.out_of_order == 0
            && self.worst() <= 0.1
            && self.left_max() <= Duration::from_millis(300)
    }

    fn json(&self) -> Value {
        let ms = |length: Duration| (length.as_secs_f64() * 1e4).round() / 10.0;
        let left = |lengths: &[Duration]| {
            let at = |share: f64| lengths.get((lengths.len() as f64 * share) as usize);
            json!({
                "p50": at(0.5).copied().map(ms),
                "max": lengths.last().copied().map(ms),
                "clients": lengths.len(),
            })
        };
        json!({
            "asked": self.requests,
            "held": self.held,
            "failed": self.failed,
            "quiet_ms": ms(self.quiet),
            "down_s": self.down.as_secs_f64(),
            "left_ms": {"without_body": left(&self.left[0]), "behind_a_megabyte": left(&self.left[1])},
            "set_rate": self.target_rate,
            "rates": self.rates,
            "off_at_worst": self.worst(),
            "released_over_s": self.took.as_secs_f64(),
            "out_of_order": self.out_of_order,
        })
    }

    fn text(&self) -> String {
        format!(
            "{} of {} requests held while every task was down for {:.1?}: {} failed, {} out of order; released over {:.2?} at {:.0} a second, with an error of {:.1} % \
             in the worst second; the proxy noticed each disconnected client within {:.0?}",
            self.held,
            self.requests,
            self.down,
            self.failed,
            self.out_of_order,
            self.took,
            self.target_rate,
            self.worst() * 100.0,
            self.left_max(),
        )
    }
}

const TASKS: usize = 4;
/// Each key has about ten held requests.
const KEYS: usize = 200;
/// Fills all buffers on the way if the proxy does not read it.
const BODY_BYTES: usize = 1_000_000;
/// How long requests run before the pause.
const WARM_UP: Duration = Duration::from_secs(1);
/// Far longer than the whole bench.
const PAUSE_LENGTH: Duration = Duration::from_secs(300);
/// How long a start or a change may take on a busy machine.
const WITHIN: Duration = Duration::from_secs(30);
/// Twice the maximum of held requests.
const DESCRIPTORS: u64 = 20_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_the_other_way_round_are_seen() {
        let now = Instant::now();
        let response =
            |number, ms| WriteResult { number, at: now + Duration::from_millis(ms), is_good: true };
        let other = 1;
        let good =
            [response(0, 1), response(KEYS, 2), response(other, 9), response(KEYS + other, 10)];
        assert_eq!(out_of_order(&good), 0);
        assert_eq!(out_of_order(&[response(KEYS, 1), response(0, 2), response(2 * KEYS, 3)]), 1);
    }

    #[test]
    fn each_second_has_its_rate() {
        let now = Instant::now();
        let responses: Vec<Instant> =
            (0..40).map(|n| now + Duration::from_millis(n * 50)).collect();
        assert_eq!(rates(&responses, now, 3), [20.0, 20.0, 0.0]);
    }
}
