//! A corpus of requests and responses that are easy to misread. The proxy must reject each one or
//! forward it with a single meaning.
//!
//! Each case runs against a proxy with a task that records its requests (`recorder`). It runs again
//! with nginx, HAProxy and Apache between the two (`peers`), because each parses requests
//! differently. The task must receive exactly the requests of the case, and the proxy's counters
//! must match the peer's log. After each case another client sends a request over the same
//! connection to the task, and must get its own response.

mod case;
mod strict;
mod frames;
mod recorder;
mod peers;

use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{interval, timeout};

use crate::metrics::stats::ProxyStats;
use crate::tests::corpus::case::{AtPeer, Case, Forwarded, Outcome, Step};
use crate::tests::corpus::frames::Frames;
use crate::tests::corpus::peers::Peer;
use crate::tests::corpus::recorder::Recorder;
use crate::tests::corpus::strict::{Fault, Message, Strict};
use crate::tests::harness::{DEADLINE, Fixture, Owners, within};

#[tokio::test]
async fn each_case_ends_as_it_says() {
    check(Recorder::start().await, None, b"").await;
}

#[tokio::test]
async fn each_case_ends_alike_behind_an_empty_line() {
    check(Recorder::start().await, None, EMPTY_LINE).await;
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn nginx_reads_what_was_meant() {
    let recorder = Recorder::start().await;
    let peer = Peer::nginx(recorder.address()).await;
    check(recorder, Some(peer), b"").await;
}

#[tokio::test]
#[ignore = "needs HAProxy"]
async fn haproxy_reads_what_was_meant() {
    let recorder = Recorder::start().await;
    let peer = Peer::haproxy(recorder.address()).await;
    check(recorder, Some(peer), b"").await;
}

#[tokio::test]
#[ignore = "needs Apache"]
async fn apache_reads_what_was_meant() {
    let recorder = Recorder::start().await;
    let peer = Peer::apache(recorder.address()).await;
    check(recorder, Some(peer), b"").await;
}

/// Runs all cases on one proxy, each on a connection that begins with `first`, so that none may
/// disturb the next.
async fn check(recorder: Recorder, peer: Option<Peer>, first: &'static [u8]) {
    let mut cases = case::all();
    // Invalid responses of a task concern only the task and the proxy.
    cases.retain(|case| peer.is_none() || case.script.is_none());
    if let Ok(part) = std::env::var("MANDOLINE_CASE") {
        cases.retain(|case| case.name.contains(&part));
    }
    let task = peer.as_ref().map_or_else(|| recorder.address(), |peer| peer.address);
    let fixture = Fixture::new(Owners::all(task).await);
    let mut bench = Bench { fixture, recorder, peer, first, logged: 0, broken: Vec::new() };
    let mut failures = Vec::new();
    for case in &cases {
        if let Err(why) = bench.run(case).await {
            failures.push(format!("{}\n    {why}", case.name));
            bench.forget().await;
        }
    }
    let complaints = bench.peer.as_ref().map_or_else(String::new, Peer::complaints);
    let wrong = failures.len();
    let all = cases.len();
    println!("{} of {all} cases ended as they say", all - wrong);
    assert!(wrong == 0, "{wrong} of {all} cases:\n{}\n{complaints}", failures.join("\n"));
}

/// The servers that the cases use.
struct Bench {
    fixture: Fixture,
    recorder: Recorder,
    peer: Option<Peer>,
    first: &'static [u8],
    /// The number of lines read from the peer's log.
    logged: usize,
    /// Requests that broke off. They may be received in part, and logged at any later time.
    broken: Vec<String>,
}

/// Servers skip it (RFC 9112, 2.2).
const EMPTY_LINE: &[u8] = b"\r\n";

/// The client's request in cases about the response.
const DEFAULT_TARGET: &str = " /kv/a";

/// The requests after a case, on its connection and on another one.
const LAST: &str = "GET /kv/last HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
const AFTER: &str = "GET /kv/after HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

impl Bench {
    async fn run(&mut self, case: &Case) -> Result<(), String> {
        let before = self.fixture.stats();
        self.recorder.next_answer(case.script.clone());
        let run = timeout(DEADLINE, self.client(case));
        run.await.map_err(|_| format!("took longer than {DEADLINE:?}"))??;
        self.after().await?;
        self.compare_seen(case)?;
        self.compare_log(case).await?;
        self.compare_counts(case, &before).await
    }

    /// Starts again after a failure.
    async fn forget(&mut self) {
        self.recorder.next_answer(None);
        self.recorder.seen();
        self.logged = self.peer.as_ref().map_or(0, |peer| peer.log().len());
    }

    /// Acts as the client of the case, and checks the responses.
    async fn client(&self, case: &Case) -> Result<(), String> {
        let mut client = self.connect().await;
        if !case.is_h2 {
            drop(client.stream.write_all(self.first).await);
        }
        let mut outcomes = case.outcomes.iter();
        for step in &case.steps {
            match step {
                // The proxy may have closed the connection. Only its response matters.
                Step::Send(bytes) => drop(client.stream.write_all(bytes).await),
                Step::Wait => {
                    let outcome = outcomes.next().expect("an answer is waited for");
                    self.outcome(case, &mut client, outcome).await?;
                }
                Step::Frame(frame) => drop(client.stream.write_all(&frame.bytes()).await),
            }
        }
        if case.is_h2 {
            return self.replies(case, Frames::new(client)).await;
        }
        for outcome in outcomes {
            self.outcome(case, &mut client, outcome).await?;
        }
        if !case.closed {
            client
                .stream
                .write_all(LAST.as_bytes())
                .await
                .map_err(|error| format!("closed: {error}"))?;
            own_response(&mut client, "GET /kv/last").await?;
        }
        match client.rest().await {
            rest if rest.is_empty() => Ok(()),
            rest => Err(format!("more than was expected: {:?}", String::from_utf8_lossy(&rest))),
        }
    }

    /// Reads the replies of an HTTP/2 connection.
    async fn replies(&self, case: &Case, mut frames: Frames) -> Result<(), String> {
        let mut stream = 1;
        for outcome in &case.outcomes {
            let reply = frames.reply(stream).await;
            stream += 2;
            let Some(reply) = reply else {
                let may_end = case.closed && matches!(outcome, Outcome::Reset | Outcome::Broken(_));
                ensure(may_end, || format!("closed, and not {outcome:?}"))?;
                continue;
            };
            let is_so = match outcome {
                Outcome::Reset => reply.is_reset && reply.status == 0,
                Outcome::Broken(_) => reply.is_reset || reply.status >= 400,
                Outcome::Refused { status, .. } => reply.status == *status,
                Outcome::Forwarded(forwarded) => match self.at_peer(forwarded) {
                    Some(AtPeer::Answers(status)) => reply.status == *status,
                    _ => {
                        let has_body = !forwarded.line.starts_with("HEAD ");
                        let body = if has_body { &forwarded.body[..] } else { &[] };
                        reply.status == 200 && !reply.is_reset && reply.body == body
                    }
                },
                Outcome::Passed { status, body } => reply.status == *status && reply.body == *body,
                Outcome::Cut(status) => reply.status == *status && reply.is_reset,
            };
            ensure(is_so, || format!("not {outcome:?}, but {reply:?}"))?;
        }
        if case.closed {
            frames.closed().await;
            return Ok(());
        }
        let last = 2 * u32::try_from(case.steps.len()).expect("a case is short") + 101;
        frames.ask(last, "/kv/last").await;
        let reply = frames.reply(last).await;
        let is_served = reply.as_ref().is_some_and(|reply| reply.status == 200);
        ensure(is_served, || format!("the next stream got {reply:?}"))
    }

    async fn connect(&self) -> Strict {
        let connecting = TcpStream::connect(self.fixture.proxy.local_addr());
        Strict::new(within("a connection", connecting).await.unwrap())
    }

    async fn outcome(
        &self,
        case: &Case,
        client: &mut Strict,
        outcome: &Outcome,
    ) -> Result<(), String> {
        let to_head = match outcome {
            Outcome::Forwarded(forwarded) => forwarded.line.starts_with("HEAD "),
            _ => matches!(&case.steps[0], Step::Send(sent) if sent.starts_with(b"HEAD ")),
        };
        let response = client.response(to_head).await;
        match (outcome, &response) {
            (Outcome::Forwarded(forwarded), Ok(response)) => self.forwarded(forwarded, response),
            (Outcome::Refused { status, .. }, Ok(response)) => {
                ensure(response.status() == Ok(*status), || {
                    format!("not refused with {status}: {response:?}")
                })
            }
            (Outcome::Refused { or_dropped: true, .. }, Err(Fault::Nothing)) => Ok(()),
            (Outcome::Broken(_), Err(Fault::Nothing)) => Ok(()),
            (Outcome::Broken(_), Ok(response)) => {
                let status = response.status();
                ensure(status.is_ok_and(|status| status >= 400), || {
                    format!("went through: {response:?}")
                })
            }
            (Outcome::Passed { status, body }, Ok(response)) => {
                let same = response.status() == Ok(*status) && response.body == *body;
                ensure(same, || format!("another answer: {response:?}"))
            }
            (Outcome::Cut(status), Err(Fault::Cut(start))) => {
                let same = start.split(' ').nth(1) == Some(&status.to_string());
                ensure(same, || format!("another answer: {start}"))
            }
            (outcome, response) => Err(format!("not {outcome:?}, but {response:?}")),
        }
    }

    fn forwarded(&self, forwarded: &Forwarded, response: &Message) -> Result<(), String> {
        let line = match self.at_peer(forwarded) {
            Some(AtPeer::Answers(status)) => {
                let same = response.status() == Ok(*status);
                return ensure(same, || format!("not {status}: {response:?}"));
            }
            Some(AtPeer::Rewrites(line)) => line,
            None => &forwarded.line,
        };
        let own = response.status() == Ok(200) && response.first("x-echo") == Some(line);
        let own = own && (response.body == forwarded.body || forwarded.line.starts_with("HEAD "));
        ensure(own, || format!("not the answer to {}: {response:?}", forwarded.line))
    }

    /// Returns the peer's reaction to a request, if it does not forward it unchanged.
    fn at_peer<'a>(&self, forwarded: &'a Forwarded) -> Option<&'a AtPeer> {
        let peer = self.peer.as_ref()?;
        forwarded.at.iter().find(|(name, _)| name == peer.name).map(|(_, reaction)| reaction)
    }

    /// Sends a request as another client, over the connection to the task that the case has used.
    async fn after(&self) -> Result<(), String> {
        let mut client = self.connect().await;
        within("the next client's request to be taken", client.stream.write_all(AFTER.as_bytes()))
            .await
            .unwrap();
        let answered = own_response(&mut client, "GET /kv/after");
        within("the next client's answer", answered)
            .await
            .map_err(|why| format!("the next client: {why}"))
    }

    /// Checks that the task received exactly the requests of the case.
    fn compare_seen(&mut self, case: &Case) -> Result<(), String> {
        let broken = case.outcomes.iter().filter_map(|outcome| match outcome {
            Outcome::Broken(line) => Some(line.clone()),
            _ => None,
        });
        self.broken.extend(broken);
        let mut seen = Vec::new();
        for message in self.recorder.seen() {
            match message {
                Ok(message) => seen.push(message),
                Err(Fault::Cut(start)) if self.is_broken(&start) => {}
                Err(fault) => return Err(format!("the task cannot read it: {fault:?}")),
            }
        }
        if case.script.is_some() {
            // The number of attempts does not matter here.
            seen.retain(|message| !message.line().ends_with(DEFAULT_TARGET));
        }
        let mut wanted = self.wanted(case);
        wanted.retain_mut(|(line, forwarded)| {
            match forwarded.and_then(|forwarded| self.at_peer(forwarded)) {
                Some(AtPeer::Answers(_)) => return false,
                Some(AtPeer::Rewrites(rewritten)) => *line = rewritten,
                None => {}
            }
            true
        });
        let lines: Vec<_> = seen.iter().map(Message::line).collect();
        let wanted_lines: Vec<_> = wanted.iter().map(|(line, _)| *line).collect();
        ensure(lines == wanted_lines, || format!("the task saw {lines:?}, not {wanted_lines:?}"))?;
        for (message, (_, forwarded)) in seen.iter().zip(&wanted) {
            let Some(forwarded) = forwarded else { continue };
            ensure(message.body == forwarded.body, || format!("another body: {message:?}"))?;
            for (name, value) in &forwarded.with {
                // A peer rewrites the other headers.
                if self.peer.is_some() && name != "host" {
                    continue;
                }
                let has = message.all(name).any(|found| found == value);
                ensure(has, || format!("no {name}: {value}: {message:?}"))?;
            }
            for name in forwarded.without.iter().filter(|_| self.peer.is_none()) {
                ensure(message.first(name).is_none(), || format!("{name}: {message:?}"))?;
            }
        }
        Ok(())
    }

    /// Checks that the peer logged exactly the requests of the case.
    async fn compare_log(&mut self, case: &Case) -> Result<(), String> {
        let Some(peer) = &self.peer else { return Ok(()) };
        let wanted = self.wanted(case).into_iter().map(|(line, forwarded)| {
            match forwarded.and_then(|forwarded| self.at_peer(forwarded)) {
                // The peer may reject a request before it has read enough to log it.
                Some(AtPeer::Answers(status)) => (String::new(), format!(" {status}")),
                _ => (peer.logs(line) + " ", " 200".to_owned()),
            }
        });
        let wanted: Vec<(String, String)> = wanted.collect();
        let mut again = interval(Duration::from_millis(2));
        let polling = async {
            loop {
                let log = peer.log();
                let mut lines = log[self.logged..].to_vec();
                lines.retain(|line| !self.is_broken(line));
                let same = |(line, (begins, ends)): (&String, &(String, String))| {
                    line.starts_with(begins) && line.ends_with(ends)
                };
                let is_same = lines.iter().zip(&wanted).all(same);
                if is_same && lines.len() == wanted.len() {
                    return Ok(log.len());
                }
                if !is_same || lines.len() > wanted.len() {
                    return Err(format!("{} logged {lines:?}, not {wanted:?}", peer.name));
                }
                again.tick().await;
            }
        };
        let late = |_| format!("{} has not logged {wanted:?}", peer.name);
        self.logged = timeout(DEADLINE, polling).await.map_err(late)??;
        Ok(())
    }

    /// Checks that the proxy counted exactly the rejections of the case.
    async fn compare_counts(&self, case: &Case, before: &ProxyStats) -> Result<(), String> {
        let is_refused = |outcome: &&Outcome| matches!(outcome, Outcome::Refused { .. });
        let is_failed = |outcome: &&Outcome| match outcome {
            Outcome::Passed { status, .. } => (500..600).contains(status),
            outcome => matches!(outcome, Outcome::Refused { .. } | Outcome::Cut(_)),
        };
        let uncounted = |outcome: &Outcome| matches!(outcome, Outcome::Broken(_) | Outcome::Reset);
        // An invalid HTTP/2 connection counts once, with or without requests.
        let breaks = case.is_h2 && case.closed;
        if breaks || case.outcomes.iter().any(uncounted) {
            return Ok(());
        }
        let of_client = case.script.is_none();
        let wanted = match of_client {
            true => case.outcomes.iter().filter(is_refused).count(),
            false => case.outcomes.iter().filter(is_failed).count(),
        } as u64;
        let count = |stats: &ProxyStats| match of_client {
            true => stats.refused + stats.malformed,
            false => stats.failed,
        };
        let mut again = interval(Duration::from_millis(2));
        let polling = async {
            while count(&self.fixture.stats()) - count(before) != wanted {
                again.tick().await;
            }
        };
        let late =
            |_| format!("{wanted} were to be counted: {before:?} {:?}", self.fixture.stats());
        timeout(Duration::from_secs(1), polling).await.map_err(late)
    }

    /// Returns the requests that the task should receive, by method and target, including those
    /// after the case.
    fn wanted<'a>(&self, case: &'a Case) -> Vec<(&'a str, Option<&'a Forwarded>)> {
        let forwarded = case.outcomes.iter().filter_map(|outcome| match outcome {
            Outcome::Forwarded(forwarded) => Some((&*forwarded.line, Some(forwarded))),
            _ => None,
        });
        let last = (!case.closed).then_some(("GET /kv/last", None));
        forwarded.chain(last).chain([("GET /kv/after", None)]).collect()
    }

    /// Returns true if a request line or its log entry belongs to a request that broke off.
    fn is_broken(&self, line: &str) -> bool {
        // If a request breaks off early, neither the peer nor the recorder sees its first line.
        let begins = |broken: &String| line.starts_with(&format!("{broken} "));
        line.is_empty() || self.broken.iter().any(begins)
    }
}

async fn own_response(client: &mut Strict, line: &str) -> Result<(), String> {
    let response = client.response(false).await.map_err(|fault| format!("{line}: {fault:?}"))?;
    let own = response.status() == Ok(200) && response.first("x-echo") == Some(line);
    ensure(own, || format!("not the answer to {line}: {response:?}"))
}

fn ensure(condition: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(why()) }
}
