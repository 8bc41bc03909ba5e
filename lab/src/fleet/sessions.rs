//! The sessions of many tasks, with heartbeats and load reports at the default intervals.

use std::net::TcpStream;
use std::time::Duration;

use anyhow::Context as _;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::spec::JobSpec;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request;
use tokio::time::{Instant, sleep};
use tonic_prost::prost::Message as _;

use crate::fleet::server::{JOB, default_spec, first_key, task_info};
use crate::fleet::streams::{GrpcStream, WINDOW_MAX_BYTES, framed, scratch};

/// The session of one task.
pub(super) struct Session {
    stream: GrpcStream,
    /// The encoded load report. Empty: the task sends none.
    pub(super) report: Vec<u8>,
    /// The id, once the assigner has attached the session.
    pub(super) id: Option<u64>,
    /// The time of the last heartbeat, until its grant arrives.
    unanswered_since: Option<Instant>,
}

/// The messages of all sessions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    pub(super) attached: u64,
    pub(super) heartbeats: u64,
    /// Heartbeats without a grant after most of an interval.
    pub(super) unanswered: u64,
    pub(super) reports: u64,
    pub(super) updates: u64,
    pub(super) update_bytes: u64,
}

impl Session {
    /// Resumes the session of a task that has the assignment already.
    pub(super) fn attach(socket: TcpStream, task: u64, known: Generation) -> Self {
        let job = JOB.to_owned();
        let known = Some(known.into());
        let attach = pb::Attach { job, session: task, incarnation: task, known, ..<_>::default() };
        Self::open(socket, Request::Attach(attach))
    }

    /// Registers a task. `stopped` is its previous session, or 0.
    pub(super) fn register(
        socket: TcpStream,
        task: u64,
        stopped: u64,
        known: Option<Generation>,
    ) -> Self {
        let job = JOB.to_owned();
        let info = Some((&task_info(task)).into());
        let register =
            pb::Register { job, info, stopped, known: known.map(Into::into), ..<_>::default() };
        Self::open(socket, Request::Register(register))
    }

    fn open(socket: TcpStream, first: Request) -> Self {
        let mut stream = GrpcStream::open(socket, "/mandoline.v1.Tasks/Session", WINDOW_MAX_BYTES);
        stream.queue(&encode(first));
        Self { stream, report: Vec::new(), id: None, unanswered_since: None }
    }

    /// Reads the assigner's replies, and sends the queued messages.
    pub(super) fn exchange(
        &mut self,
        scratch: &mut [u8],
        traffic: &mut Traffic,
    ) -> anyhow::Result<()> {
        let mut unexpected_reply = None;
        let result = self.stream.exchange(scratch, |message| match message.first() {
            Some(&GRANT_TAG) => self.unanswered_since = None,
            Some(&UPDATE_TAG) => {
                traffic.updates += 1;
                traffic.update_bytes += message.len() as u64;
            }
            _ => match pb::SessionReply::decode(message).map(|message| message.reply) {
                Ok(Some(Reply::Attached(attached))) => {
                    traffic.attached += u64::from(self.id.replace(attached.session).is_none());
                }
                reply => unexpected_reply = Some(reply),
            },
        });
        result.with_context(|| format!("a session ended; its last reply: {unexpected_reply:?}"))
    }
}

/// Sessions whose heartbeats are spread evenly over the interval.
pub(super) struct Fleet {
    pub(super) sessions: Vec<Session>,
    pub(super) traffic: Traffic,
    /// The number of sessions once all are open.
    size: usize,
    spec: JobSpec,
    began: Instant,
    /// The turns so far. Each session has one in each interval.
    turns: usize,
    heartbeat: Vec<u8>,
    scratch: Vec<u8>,
}

impl Fleet {
    /// Creates a fleet with room for `size` sessions.
    pub(super) fn new(size: usize) -> Self {
        Self {
            sessions: Vec::with_capacity(size),
            traffic: Traffic::default(),
            size,
            spec: default_spec(),
            began: Instant::now(),
            turns: 0,
            heartbeat: encode(Request::Heartbeat(pb::Heartbeat { request: 1, work: None })),
            scratch: scratch(),
        }
    }

    /// Keeps the sessions alive until `work` is done.
    pub(super) async fn during<T>(
        &mut self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            self.send_due()?;
            tokio::select! {
                done = &mut work => return done,
                () = sleep(TURNS_EVERY) => {}
            }
        }
    }

    /// Lets some sessions read and send out of turn.
    pub(super) fn visit(&mut self, is_selected: impl Fn(&Session) -> bool) -> anyhow::Result<()> {
        for index in 0..self.sessions.len() {
            if is_selected(&self.sessions[index]) {
                self.sessions[index].exchange(&mut self.scratch, &mut self.traffic)?;
                // Reading the assignments of all sessions takes seconds.
                self.send_due()?;
            }
        }
        Ok(())
    }

    /// Gives a task that has the assignment `known` a new session with the same slices.
    pub(super) fn renew(
        &mut self,
        index: usize,
        socket: TcpStream,
        known: Generation,
    ) -> anyhow::Result<()> {
        let old = &mut self.sessions[index];
        old.exchange(&mut self.scratch, &mut self.traffic)?;
        let stopped = old.id.context("a task's last change is not done: lower --changes")?;
        let new = Session::register(socket, index as u64 + 1, stopped, Some(known));
        *old = Session { report: std::mem::take(&mut old.report), ..new };
        old.stream.flush()
    }

    /// Sends the heartbeats and reports that are due.
    fn send_due(&mut self) -> anyhow::Result<()> {
        let spec = &self.spec;
        let beats_per_report = spec.report_every.div_duration_f64(spec.heartbeat) as usize;
        let due = self.began.elapsed().div_duration_f64(spec.heartbeat) * self.size as f64;
        // After a stall of this process, each session gets one turn, as a real task would.
        let turns = self.turns.max((due as usize).saturating_sub(self.size))..due as usize;
        self.turns = turns.end;
        let grant_timeout = spec.heartbeat.mul_f64(0.9);
        for turn in turns {
            let beat = turn / self.size;
            let index = turn % self.size;
            let Some(session) = self.sessions.get_mut(index) else { continue };
            let now = Instant::now();
            session.exchange(&mut self.scratch, &mut self.traffic)?;
            if session.id.is_none() {
                continue;
            }
            self.traffic.heartbeats += 1;
            // After a stall of this process, two turns may be close together.
            let previous = session.unanswered_since.replace(now);
            self.traffic.unanswered +=
                u64::from(previous.is_some_and(|sent| now - sent > grant_timeout));
            session.stream.queue(&self.heartbeat);
            let reports = (beat + index).is_multiple_of(beats_per_report);
            if reports && !session.report.is_empty() {
                self.traffic.reports += 1;
                session.stream.queue(&session.report);
            }
            session.stream.flush()?;
        }
        // The first task may have a report that is larger than the server's windows.
        match self.sessions.first_mut().filter(|first| first.stream.has_queue()) {
            Some(first) => first.exchange(&mut self.scratch, &mut self.traffic),
            None => Ok(()),
        }
    }
}

/// Encodes a report with the same load on these of `slices` equal slices.
pub(super) fn report(
    generation: Generation,
    indices: impl Iterator<Item = u64>,
    slices: u64,
    load: f64,
) -> Vec<u8> {
    let one = |index| pb::SliceLoad { slice: Some(nth_slice(index, slices)), load };
    encode(Request::Report(pb::Report {
        generation: Some(generation.into()),
        window_ms: millis(default_spec().report_every),
        slices: indices.map(one).collect(),
        ..pb::Report::default()
    }))
}

/// Returns one of `slices` equal slices.
pub(super) fn nth_slice(index: u64, slices: u64) -> pb::Slice {
    let last = if index + 1 == slices { u64::MAX } else { first_key(index + 1, slices).0 - 1 };
    pb::Slice { first: first_key(index, slices).0, last }
}

fn encode(request: Request) -> Vec<u8> {
    framed(&pb::SessionRequest { request: Some(request) })
}

/// The resolution of tokio's timers. Of 10,000 tasks, ten or twenty send at once.
const TURNS_EVERY: Duration = Duration::from_millis(1);
// The first bytes of the frequent replies, which are counted without decoding.
const GRANT_TAG: u8 = 2 << 3 | 2;
const UPDATE_TAG: u8 = 3 << 3 | 2;
