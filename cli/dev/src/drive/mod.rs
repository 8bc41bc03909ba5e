//! Drives a running system with load: a recording, faster or slower than it was, or generated
//! requests.
//!
//! The load is open: each request goes out at its due time, even if earlier ones have no response
//! yet, as with real callers. A closed loop would wait for a slow system, and so hide its slowness.
//! At most `RunLimits::in_flight` requests run at the same time. Above this limit the driver waits
//! and records its delay, which bounds its memory.
//!
//! A request is `GET /kv/KEY` with the header `mandoline-cost`, the request's weight. After a miss
//! (404), the driver fills the cache by `PUT /kv/KEY` with a value of the request's size. A fill
//! has no cost, so a run's load is exactly that of the recording.

pub mod histogram;
pub mod client;
pub mod run_stats;
mod feed;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_sim::access_log::{AccessLogFormat, KeyPart};
use mandoline_sim::input_lines::InputError;
use mandoline_sim::timed_request::TimedRequest;
use mandoline_sim::workload::Workload;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::drive::client::DriverClient;
use crate::drive::feed::EventFeed;
use crate::drive::run_stats::{DriverOutcome, RunStats, RunTotals, RunWindow};

/// A load and its pace.
#[derive(Clone, Debug)]
pub enum DriverLoad {
    /// The requests of a trace or an access log. Sent once, or repeated if the run has a length.
    /// Then the next pass begins one mean gap after the last request.
    Recorded {
        /// The file.
        path: PathBuf,
        /// The part of a log line that is the key.
        key: Option<KeyPart>,
        /// The log's format, if its lines do not show it.
        format: Option<AccessLogFormat>,
        /// The pace.
        pace: ReplayPace,
    },
    /// Keys drawn from a distribution, without an end.
    Generated {
        /// The distribution.
        workload: Workload,
        /// The same seed draws the same keys.
        seed: u64,
        /// The pace.
        rate: Rate,
    },
}

/// The pace of a recording.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReplayPace {
    /// The recorded times, sped up by a factor. Times in whole seconds or minutes are spread
    /// evenly.
    Speed(Speed),
    /// A steady rate, in the recorded order.
    Rate(Rate),
}

/// A number that is not a valid pace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a {what}: use a number above 0 and up to {PACE_MAX:e}")]
pub struct PaceError {
    what: &'static str,
    text: String,
}

/// The highest pace, far beyond a single machine.
const PACE_MAX: f64 = 1e7;

macro_rules! pace {
    ($(#[$doc:meta])* $type:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq)]
        pub struct $type(f64);

        impl FromStr for $type {
            type Err = PaceError;

            fn from_str(text: &str) -> Result<Self, PaceError> {
                let number = text.parse().ok().filter(|number| *number > 0.0 && *number <= PACE_MAX);
                number.map(Self).ok_or_else(|| PaceError { what: $what, text: text.to_owned() })
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

pace! {
    /// Requests per second.
    Rate, "rate in requests a second"
}
pace! {
    /// The factor between recorded and replayed time.
    Speed, "speed"
}

/// Limits of a run.
#[derive(Clone, Debug)]
pub struct RunLimits {
    /// The run ends after this time.
    pub length: Option<Duration>,
    /// Requests at the same time. Each has its own keep-alive connection.
    pub in_flight: usize,
    /// Timeout of a request.
    pub timeout: Duration,
    /// The largest value that a fill writes.
    pub value_max_bytes: usize,
}

impl Default for RunLimits {
    fn default() -> Self {
        // With 512 requests of 10 ms each, the rate is 50,000 requests/s, more than one machine
        // sends. Values are at most 4 KiB, so a recording of large files does not measure memory
        // copies.
        Self {
            length: None,
            in_flight: 512,
            timeout: Duration::from_secs(10),
            value_max_bytes: 4 * 1024,
        }
    }
}

/// A running load. Dropping it stops it.
#[derive(Debug)]
pub struct Driver {
    stats: Arc<RunStats>,
    run: Option<JoinHandle<Option<InputError>>>,
    error: Option<InputError>,
    _stop: DropGuard,
}

impl Driver {
    /// Opens the load and starts sending it to `target`. Ends with the load, at `limits.length`, or
    /// when `stop` is cancelled.
    pub async fn start(
        target: SocketAddr,
        load: DriverLoad,
        limits: RunLimits,
        stop: &CancellationToken,
    ) -> Result<Self, InputError> {
        let stop = stop.child_token();
        let (feed, pace) = match load {
            DriverLoad::Recorded { path, key, format, pace } => {
                (EventFeed::recorded(path, key, format, limits.length.is_some()).await?, pace)
            }
            DriverLoad::Generated { workload, seed, rate } => {
                (EventFeed::generated(workload, seed), ReplayPace::Rate(rate))
            }
        };
        let stats = Arc::new(RunStats::new(Instant::now()));
        let sender = Arc::new(RequestSender {
            client: DriverClient::new(target),
            stats: Arc::clone(&stats),
            value: vec![b'.'; limits.value_max_bytes].into(),
            timeout: limits.timeout,
            abandon: CancellationToken::new(),
        });
        let run = tokio::spawn(run(feed, pace, limits, sender, stop.clone()));
        Ok(Self { stats, run: Some(run), error: None, _stop: stop.drop_guard() })
    }

    /// Returns the totals so far.
    pub fn totals(&self) -> RunTotals {
        self.stats.totals()
    }

    /// Returns the load since the last call, by task and by key.
    pub fn take_window(&self) -> RunWindow {
        self.stats.take_window()
    }

    /// Waits for the end and returns the totals, with an error if the recording could not be read
    /// to its end. Can be cancelled and called again.
    pub async fn finished(&mut self) -> (RunTotals, Option<&InputError>) {
        if let Some(run) = &mut self.run {
            self.error = run.await.expect("the run does not panic, and nobody aborts it");
            self.run = None;
        }
        (self.stats.totals(), self.error.as_ref())
    }
}

/// Sends each request at its due time, then waits for the last responses.
async fn run(
    mut feed: EventFeed,
    pace: ReplayPace,
    limits: RunLimits,
    sender: Arc<RequestSender>,
    stop: CancellationToken,
) -> Option<InputError> {
    let tasks = TaskTracker::new();
    let start = sender.stats.start();
    let end = limits.length.map(|length| start + length);
    let ended = async {
        match end {
            Some(end) => tokio::select! { () = sleep_until(end) => {} () = stop.cancelled() => {} },
            None => stop.cancelled().await,
        }
    };
    let send = send_all(&mut feed, pace, limits.in_flight, start, &sender, &tasks);
    let error = tokio::select! {
        biased;
        () = ended => None,
        sent = send => sent.err(),
    };
    feed.close().await;

    tasks.close();
    // Requests have their own timeouts. After a stop, they get only `STOP_TIMEOUT`.
    tokio::select! {
        () = tasks.wait() => {}
        () = stop_timeout(&stop) => {
            sender.abandon.cancel();
            tasks.wait().await;
        }
    }
    sender.client.close().await;
    sender.stats.end();
    error
}

async fn stop_timeout(stop: &CancellationToken) {
    stop.cancelled().await;
    sleep(STOP_TIMEOUT).await;
}

/// How long running requests may take after a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

async fn send_all(
    feed: &mut EventFeed,
    pace: ReplayPace,
    in_flight: usize,
    start: Instant,
    sender: &Arc<RequestSender>,
    tasks: &TaskTracker,
) -> Result<(), InputError> {
    let permits = Arc::new(Semaphore::new(in_flight));
    let mut number = 0_u64;
    while let Some(event) = feed.next(&sender.stats).await? {
        let after = match pace {
            ReplayPace::Speed(Speed(times)) => event.at.as_secs_f64() / times,
            ReplayPace::Rate(Rate(rate)) => number as f64 / rate,
        };
        let due = start + Duration::from_secs_f64(after.min(DUE_MAX_SECONDS));
        number += 1;
        // Requests that are due after the run's end wait here, too, until the end cancels this.
        if due > Instant::now() {
            sleep_until(due).await;
        }
        let permit =
            Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        sender.stats.record_sent(Instant::now() - due);
        let sender = Arc::clone(sender);
        tasks.spawn(async move {
            sender.serve(event).await;
            drop(permit);
        });
    }
    Ok(())
}

/// Thirty years, so that sums of times do not overflow.
const DUE_MAX_SECONDS: f64 = 1e9;

/// The shared state of all requests.
#[derive(Debug)]
struct RequestSender {
    client: DriverClient,
    stats: Arc<RunStats>,
    // Fills send a part of it.
    value: Bytes,
    timeout: Duration,
    // Cancelled when the run gives up its last requests.
    abandon: CancellationToken,
}

impl RequestSender {
    /// Requests the key, and fills it after a miss.
    async fn serve(&self, event: TimedRequest) {
        let path = path_of(&event.key);
        let key_hash = SliceKey::of(event.key.as_bytes());
        let status = self.exchange(Method::GET, &path, event.weight, Bytes::new(), key_hash).await;
        if status == Some(StatusCode::NOT_FOUND) {
            let bytes = event
                .bytes
                .map_or(FILL_BYTES, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
            let value = self.value.slice(..bytes.min(self.value.len()));
            self.stats.record_sent(Duration::ZERO);
            self.exchange(Method::PUT, &path, 0, value, key_hash).await;
        }
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        cost: u64,
        body: Bytes,
        key_hash: SliceKey,
    ) -> Option<StatusCode> {
        let began = Instant::now();
        let request = self.client.send(method.clone(), path, cost, body);
        let reply = tokio::select! {
            biased;
            reply = timeout(self.timeout, request) => reply,
            () = self.abandon.cancelled() => {
                self.stats.record_abandoned();
                return None;
            }
        };
        let took = began.elapsed();
        let reply = reply.unwrap_or_else(|_| Err(format!("no answer within {:?}", self.timeout)));
        let outcome = DriverOutcome { method: &method, path, cost, key_hash, took, reply: &reply };
        self.stats.record(&outcome);
        reply.ok().map(|reply| reply.status)
    }
}

/// Size of a fill if the recording names none: a small record.
const FILL_BYTES: usize = 128;

/// Returns the path of a key. Encodes each byte that is not unreserved (RFC 3986, 2.3) as `%` and
/// two hex digits.
fn path_of(key: &str) -> String {
    let mut path = String::with_capacity("/kv/".len() + key.len());
    path.push_str("/kv/");
    // Servers remove the path segments `.` and `..` (RFC 3986, 5.2.4).
    let escaped = if matches!(key, "." | "..") { NON_ALPHANUMERIC } else { NOT_UNRESERVED };
    path.extend(utf8_percent_encode(key, escaped));
    path
}

const NOT_UNRESERVED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[cfg(test)]
mod tests {
    use std::io::Write;

    use mandoline_core::model::slice::Slice;
    use mandoline_sim::input_lines::InputProblem;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::demo::server::DemoServer;
    use crate::demo::store::Store;
    use crate::demo::testing::Part;

    /// After this time something hangs, even on a busy machine.
    const TEST_TIMEOUT: Duration = Duration::from_secs(120);

    async fn task(name: &str) -> (DemoServer, Arc<Part>, CancellationToken) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let part = Arc::new(Part::new(Slice::FULL));
        let stop = CancellationToken::new();
        let store = Arc::new(Store::new(16 << 20));
        let server = DemoServer::start(
            &name.parse().unwrap(),
            listener,
            Arc::clone(&part),
            store,
            stop.clone(),
        );
        (server.unwrap(), part, stop)
    }

    fn trace(lines: &str) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(lines.as_bytes()).unwrap();
        file
    }

    fn recorded(file: &tempfile::NamedTempFile, pace: ReplayPace) -> DriverLoad {
        DriverLoad::Recorded { path: file.path().to_owned(), key: None, format: None, pace }
    }

    async fn finish(driver: &mut Driver) -> RunTotals {
        let (totals, error) =
            timeout(TEST_TIMEOUT, driver.finished()).await.expect("the run ends in time");
        assert!(error.is_none(), "{error:?}");
        totals
    }

    #[tokio::test]
    async fn a_trace_is_sent_with_its_costs_and_misses_are_filled() {
        let (server, part, _stop) = task("t1").await;
        let file = trace("0 a 2 10\n0.01 a/b? 3\n0.05 a 5\n0.05 .. 7 99999999\n");
        let load = recorded(&file, ReplayPace::Speed("2".parse().unwrap()));
        let stop = CancellationToken::new();
        let mut driver =
            Driver::start(server.address(), load, RunLimits::default(), &stop).await.unwrap();
        let totals = finish(&mut driver).await;
        assert_eq!(
            (totals.hits, totals.misses, totals.fills, totals.failed),
            (1, 3, 3, 0),
            "{totals:?}"
        );
        assert_eq!((totals.requests, totals.in_flight, totals.passes), (7, 0, 1));
        assert_eq!((totals.cost, part.counted()), (17, 17.0));
        assert_eq!(totals.by_task["t1"], run_stats::TaskTotals { requests: 7, cost: 17 });
        assert!(totals.elapsed >= Duration::from_millis(25), "{:?}", totals.elapsed);
        assert_eq!(driver.take_window().by_task["t1"], 17);
        assert!(driver.take_window().by_task.is_empty(), "a window is taken once");
    }

    /// Waits until the totals fulfil a condition.
    async fn until(driver: &Driver, what: &str, is_true: impl Fn(&RunTotals) -> bool) {
        let wait = async {
            while !is_true(&driver.totals()) {
                tokio::task::yield_now().await;
            }
        };
        let waited = timeout(TEST_TIMEOUT, wait).await;
        waited.unwrap_or_else(|_| panic!("never {what}: {:?}", driver.totals()));
    }

    #[tokio::test]
    async fn a_run_with_a_length_starts_the_trace_over() {
        let (server, _, _stop) = task("t1").await;
        let file = trace("0 a\n0.02 b\n0.04 c\n");
        let limits = RunLimits { length: Some(Duration::from_secs(3_600)), ..RunLimits::default() };
        for pace in
            [ReplayPace::Speed("1".parse().unwrap()), ReplayPace::Rate("100".parse().unwrap())]
        {
            let stop = CancellationToken::new();
            let load = recorded(&file, pace);
            let mut driver =
                Driver::start(server.address(), load, limits.clone(), &stop).await.unwrap();
            until(&driver, "a third pass", |totals| totals.passes >= 3 && totals.requests > 6)
                .await;
            stop.cancel();
            let totals = finish(&mut driver).await;
            assert_eq!((totals.failed, totals.refused), (0, 0), "{pace:?}: {totals:?}");
        }
    }

    #[tokio::test]
    async fn a_run_lasts_as_long_as_it_was_given() {
        let (server, _, _stop) = task("t1").await;
        let file = trace("0 a\n3600.5 b\n");
        let length = Duration::from_millis(50);
        let limits = RunLimits { length: Some(length), ..RunLimits::default() };
        let load = recorded(&file, ReplayPace::Speed("1".parse().unwrap()));
        let stop = CancellationToken::new();
        let mut driver = Driver::start(server.address(), load, limits, &stop).await.unwrap();
        let totals = finish(&mut driver).await;
        assert!(totals.elapsed >= length && totals.hits + totals.misses <= 1, "{totals:?}");
    }

    #[tokio::test]
    async fn made_load_comes_at_its_rate_until_it_is_stopped() {
        let (server, _, _stop) = task("t1").await;
        let workload = "zipf:1,keys=50".parse().unwrap();
        let rate = "2000".parse().unwrap();
        let load = DriverLoad::Generated { workload, seed: 1, rate };
        let stop = CancellationToken::new();
        let mut driver =
            Driver::start(server.address(), load, RunLimits::default(), &stop).await.unwrap();
        until(&driver, "1,000 requests", |totals| totals.requests >= 1_000).await;
        stop.cancel();
        let totals = finish(&mut driver).await;
        assert_eq!((totals.failed, totals.in_flight), (0, 0), "{totals:?}");
        let due = totals.elapsed.as_secs_f64() * 2_000.0 + 50.0;
        assert!(
            (totals.hits + totals.misses) as f64 <= due + 1.0,
            "no more than were due: {totals:?}"
        );
        assert!(totals.misses >= 30, "{totals:?}");
    }

    #[tokio::test]
    async fn what_is_not_answered_has_failed_and_is_told_why() {
        let nobody = "127.0.0.1:1".parse().unwrap();
        let file = trace("0 a\n0 b\n");
        let load = recorded(&file, ReplayPace::Speed("1".parse().unwrap()));
        let stop = CancellationToken::new();
        let mut driver = Driver::start(nobody, load, RunLimits::default(), &stop).await.unwrap();
        let totals = finish(&mut driver).await;
        assert_eq!((totals.requests, totals.failed), (2, 2));
        assert!(totals.errors[0].contains("cannot connect to 127.0.0.1:"), "{:?}", totals.errors);
    }

    /// Answers the first request of each connection with `reply`.
    async fn speaks(reply: &'static str) -> (SocketAddr, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let speaker = tokio::spawn(async move {
            let mut open = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 4_096];
                assert!(stream.read(&mut request).await.unwrap() > 0);
                stream.write_all(reply.as_bytes()).await.unwrap();
                if reply.is_empty() {
                    open.push(stream);
                }
            }
        });
        (address, speaker)
    }

    #[tokio::test]
    async fn a_5xx_has_failed_and_a_4xx_was_refused() {
        let file = trace("0 a\n");
        let stop = CancellationToken::new();
        for (reply, failed, refused, expected) in [
            (
                "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 7\r\n\r\nno task",
                1,
                0,
                "503 Service Unavailable no task",
            ),
            ("HTTP/1.1 421 Misdirected Request\r\ncontent-length: 0\r\n\r\n", 0, 1, ""),
            ("HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\ncut", 1, 0, "the answer ended too early"),
            ("nonsense\r\n\r\n", 1, 0, "no answer"),
        ] {
            let (address, speaker) = speaks(reply).await;
            let load = recorded(&file, ReplayPace::Speed("1".parse().unwrap()));
            let mut driver =
                Driver::start(address, load, RunLimits::default(), &stop).await.unwrap();
            let totals = finish(&mut driver).await;
            assert_eq!(
                (totals.requests, totals.failed, totals.refused),
                (1, failed, refused),
                "{reply}: {totals:?}"
            );
            assert!(
                totals.errors.iter().all(|error| error.contains(expected)),
                "{:?}",
                totals.errors
            );
            speaker.abort();
        }
    }

    #[tokio::test]
    async fn silence_fails_in_time_and_is_given_up_when_told_to_stop() {
        let (address, speaker) = speaks("").await;
        let file = trace("0 a\n");
        let stop = CancellationToken::new();
        let limits = RunLimits { timeout: Duration::from_millis(100), ..RunLimits::default() };
        let load = recorded(&file, ReplayPace::Speed("1".parse().unwrap()));
        let mut driver = Driver::start(address, load.clone(), limits, &stop).await.unwrap();
        let totals = finish(&mut driver).await;
        assert_eq!((totals.requests, totals.failed), (1, 1));
        assert!(totals.errors[0].ends_with("no answer within 100ms"), "{:?}", totals.errors);

        // The timeout of the request would come long after the end of this test.
        let limits = RunLimits { timeout: TEST_TIMEOUT * 10, ..RunLimits::default() };
        let mut driver = Driver::start(address, load, limits, &stop).await.unwrap();
        stop.cancel();
        let totals = finish(&mut driver).await;
        assert_eq!((totals.failed, totals.in_flight), (0, 0));
        speaker.abort();
    }

    #[tokio::test]
    async fn past_its_room_in_flight_the_driver_waits_and_counts_it() {
        let (address, speaker) = speaks("").await;
        let limits =
            RunLimits { in_flight: 3, timeout: Duration::from_millis(200), ..RunLimits::default() };
        let workload = "zipf:0".parse().unwrap();
        let rate = "1000".parse().unwrap();
        let load = DriverLoad::Generated { workload, seed: 1, rate };
        let stop = CancellationToken::new();
        let mut driver = Driver::start(address, load, limits, &stop).await.unwrap();
        until(&driver, "a late request", |totals| {
            assert!(totals.in_flight <= 3, "{totals:?}");
            totals.late >= 1 && totals.late_max >= Duration::from_millis(100)
        })
        .await;
        stop.cancel();
        finish(&mut driver).await;
        speaker.abort();
    }

    #[tokio::test]
    async fn a_trace_that_breaks_off_ends_the_run_with_its_line() {
        let (server, _, _stop) = task("t1").await;
        let file = trace("0 a\n1 b\n0 c\n");
        let load = recorded(&file, ReplayPace::Rate("1000".parse().unwrap()));
        let stop = CancellationToken::new();
        let mut driver =
            Driver::start(server.address(), load, RunLimits::default(), &stop).await.unwrap();
        let (_, error) =
            timeout(TEST_TIMEOUT, driver.finished()).await.expect("the run ends in time");
        let error = error.expect("the trace is not in order");
        let is_unsorted = matches!(error.problem, InputProblem::Unsorted { .. });
        assert!(is_unsorted && error.line == Some(3), "{error:?}");

        let missing = DriverLoad::Recorded {
            path: "no/such/file".into(),
            key: None,
            format: None,
            pace: ReplayPace::Rate("1".parse().unwrap()),
        };
        let error = Driver::start(server.address(), missing, RunLimits::default(), &stop)
            .await
            .unwrap_err();
        assert!(matches!(error.problem, InputProblem::Open), "{error:?}");
    }

    #[test]
    fn a_pace_is_a_positive_number() {
        assert_eq!("0.5".parse(), Ok(Rate(0.5)));
        for bad in ["0", "-1", "NaN", "inf", "1e8", "fast", ""] {
            assert!(bad.parse::<Rate>().is_err() && bad.parse::<Speed>().is_err(), "{bad}");
        }
    }

    #[test]
    fn keys_are_written_so_that_they_come_back() {
        assert_eq!(path_of("a-Z_0.9~"), "/kv/a-Z_0.9~");
        assert_eq!(path_of("/a b?é%"), "/kv/%2Fa%20b%3F%C3%A9%25");
        assert_eq!(path_of(".."), "/kv/%2E%2E");
    }
}
