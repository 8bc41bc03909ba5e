//! A leader with one node and without a log. It uses the decisions of `core::State` over real
//! sockets, and can misbehave on command.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline_core::balance::plan::{Edit, Move, Plan, Reason};
use mandoline_core::log::command::{Command, EndReason};
use mandoline_core::log::state::{ClusterState, CommandError, CommandReply};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::{JobSpec, Ratio};
use mandoline_core::model::task::{SessionId, Task};
use mandoline_distributor::hub::Hub;
use mandoline_distributor::serve::WatchService;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request as TaskMessage;
use mandoline_proto::pb::tasks_server::{Tasks, TasksServer};
use mandoline_tests::wait::{TEST_TIMEOUT, next_poll};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// A leader with one node and without a log.
#[derive(Clone)]
pub(crate) struct FakeLeader {
    pub(crate) address: String,
    inner: Arc<Inner>,
}

struct Inner {
    state: Mutex<ClusterState>,
    hub: Hub,
    received: watch::Sender<Vec<TaskMessage>>,
    /// The address of another leader, for redirects.
    elsewhere: Mutex<Option<String>>,
    /// Grants no heartbeat.
    mute: AtomicBool,
    /// Tells a draining task that no other task can take its slices.
    alone: AtomicBool,
    /// Drops this many updates.
    lose: AtomicU64,
    /// Sent once, in answer to the next heartbeat of any job.
    impostor: Mutex<Option<Arc<Assignment>>>,
    cut: Mutex<CancellationToken>,
    stop: Mutex<CancellationToken>,
}

pub(crate) fn kv() -> JobName {
    "kv".parse().unwrap()
}

/// Returns a spec with frequent heartbeats, which keeps the tests quick.
pub(crate) fn quick() -> JobSpec {
    JobSpec {
        heartbeat: Duration::from_millis(100),
        report_every: Duration::from_millis(200),
        ..JobSpec::new(kv())
    }
}

impl FakeLeader {
    /// Starts with a job.
    pub(crate) async fn start() -> Self {
        let leader = Self::start_empty().await;
        leader.apply(Command::ApplyJob { spec: quick(), if_version: None }).unwrap();
        leader
    }

    /// Starts without a job.
    pub(crate) async fn start_empty() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let inner = Arc::new(Inner {
            state: Mutex::default(),
            hub: Hub::new(),
            received: watch::Sender::new(Vec::new()),
            elsewhere: Mutex::default(),
            mute: AtomicBool::new(false),
            alone: AtomicBool::default(),
            lose: AtomicU64::new(0),
            impostor: Mutex::default(),
            cut: Mutex::default(),
            stop: Mutex::default(),
        });
        let leader = Self { address, inner };
        leader.serve(listener);
        leader
    }

    fn serve(&self, listener: TcpListener) {
        let stop = self.inner.stop.lock().unwrap().clone();
        let service = TasksServer::new(self.clone());
        let watch = WatchService::new(self.inner.hub.clone(), stop.clone());
        tokio::spawn(async move {
            tonic::transport::Server::builder()
                .add_service(service)
                .add_service(watch)
                .serve_with_incoming_shutdown(TcpListenerStream::new(listener), stop.cancelled())
                .await
                .unwrap();
        });
    }

    /// Stops the server, and closes the port.
    pub(crate) fn stop(&self) {
        self.inner.stop.lock().unwrap().cancel();
        self.cut();
    }

    /// Restarts the server at the same address, with its old state.
    pub(crate) async fn restart(&self) {
        *self.inner.stop.lock().unwrap() = CancellationToken::new();
        // The old server frees the port when its last connection has ended.
        let bound = async {
            loop {
                match TcpListener::bind(&self.address).await {
                    Ok(listener) => break listener,
                    Err(_) => next_poll().await,
                }
            }
        };
        let listener = tokio::time::timeout(TEST_TIMEOUT, bound).await;
        self.serve(listener.expect("the port is free again"));
    }

    /// Cuts every connection.
    pub(crate) fn cut(&self) {
        std::mem::take(&mut *self.inner.cut.lock().unwrap()).cancel();
    }

    /// Redirects callers to another leader from now on.
    pub(crate) fn point_at(&self, other: &str) {
        *self.inner.elsewhere.lock().unwrap() = Some(other.to_owned());
    }

    pub(crate) fn mute(&self, mute: bool) {
        self.inner.mute.store(mute, Ordering::Relaxed);
    }

    pub(crate) fn have_no_other_task(&self) {
        self.inner.alone.store(true, Ordering::Relaxed);
    }

    /// Answers the next heartbeat with this assignment.
    pub(crate) fn inject_assignment(&self, assignment: Assignment) {
        *self.inner.impostor.lock().unwrap() = Some(Arc::new(assignment));
    }

    /// Returns true once that assignment was sent.
    pub(crate) fn has_sent_injected(&self) -> bool {
        self.inner.impostor.lock().unwrap().is_none()
    }

    pub(crate) fn lose_updates(&self, count: u64) {
        self.inner.lose.store(count, Ordering::Relaxed);
    }

    /// Copies another leader's state, as if both had the same log.
    pub(crate) fn learn(&self, other: &Self) {
        *self.inner.state.lock().unwrap() = other.inner.state.lock().unwrap().clone();
        let assignment = Arc::clone(&self.inner.state.lock().unwrap().jobs[&kv()].assignment);
        self.inner.hub.publish(assignment, None);
    }

    /// Forgets everything except the job's name, as if its data had been deleted.
    pub(crate) fn begin_anew(&self) {
        *self.inner.state.lock().unwrap() = ClusterState::default();
        self.inner.hub.forget(&kv());
        self.apply(Command::ApplyJob { spec: quick(), if_version: None }).unwrap();
    }

    pub(crate) fn apply(&self, command: Command) -> Result<CommandReply, CommandError> {
        let mut state = self.inner.state.lock().unwrap();
        let applied = state.apply(command)?;
        if let Some(job) = state.jobs.get(&kv()) {
            self.inner.hub.publish(Arc::clone(&job.assignment), applied.delta.as_ref());
        }
        Ok(applied.reply)
    }

    pub(crate) fn generation(&self) -> Generation {
        self.inner.state.lock().unwrap().jobs[&kv()].assignment.generation
    }

    /// Returns the number of watches, including those of task sessions.
    pub(crate) fn watchers(&self) -> usize {
        self.inner.hub.watchers()
    }

    /// Returns the job's sessions, the oldest first.
    pub(crate) fn sessions(&self) -> Vec<SessionId> {
        self.inner.state.lock().unwrap().jobs[&kv()].assignment.tasks.keys().copied().collect()
    }

    fn lease_ms(&self) -> u64 {
        let state = self.inner.state.lock().unwrap();
        let lease = state.jobs.get(&kv()).and_then(|job| job.spec.owner_lease());
        lease.map_or(0, |lease| lease.as_millis().try_into().unwrap())
    }

    pub(crate) fn end(&self, session: SessionId) {
        self.apply(Command::EndSession { job: kv(), session, reason: EndReason::Lost }).unwrap();
    }

    /// Gives a slice to a task. Splits other slices if necessary.
    pub(crate) fn give(&self, slice: Slice, to: SessionId) {
        let assignment = Arc::clone(&self.inner.state.lock().unwrap().jobs[&kv()].assignment);
        let mut slices = assignment.slices.clone();
        let mut edits = Vec::new();
        for at in [Some(slice.first()), slice.last().next()].into_iter().flatten() {
            if slices.get(at).0.first() != at {
                slices.split(at);
                edits.push(Edit::Split { at, low: Load::ZERO });
            }
        }
        for (slice, assigned) in slices.touching(slice) {
            let from = assigned.replicas.as_slice().first().map(|replica| replica.session);
            if from != Some(to) {
                let load = Load::ZERO;
                let reason = Reason::First;
                let step =
                    Move { slice, from, to: Some(to), reason, load, before: load, after: load };
                edits.push(Edit::Move(step));
            }
        }
        let none = Ratio::from_millionths(0);
        let plan = Plan {
            base: assignment.generation,
            edits,
            imbalance: (none, none),
            total: Load::ZERO,
            patience: 0,
        };
        self.apply(Command::ApplyPlan { job: kv(), plan }).unwrap();
    }

    /// Waits for a request that `pick` accepts.
    pub(crate) async fn wait_for<T>(
        &self,
        what: &str,
        pick: impl Fn(&TaskMessage) -> Option<T>,
    ) -> T {
        let mut received = self.inner.received.subscribe();
        let found = async {
            loop {
                if let Some(found) = received.borrow_and_update().iter().find_map(&pick) {
                    return found;
                }
                received.changed().await.unwrap();
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, found)
            .await
            .unwrap_or_else(|_| panic!("the leader never heard {what}"))
    }

    pub(crate) fn has_received(&self, what: impl Fn(&TaskMessage) -> bool) -> bool {
        self.inner.received.borrow().iter().any(what)
    }

    pub(crate) fn clear_received(&self) {
        self.inner.received.send_modify(Vec::clear);
    }

    fn open(&self, first: &TaskMessage) -> Result<(JobName, SessionId, Option<Generation>), Reply> {
        if let Some(address) = self.inner.elsewhere.lock().unwrap().clone() {
            return Err(Reply::Redirect(pb::Redirect { node: 2, address }));
        }
        let refused = |why: CommandError| {
            let code = match &why {
                CommandError::NoSuchJob { .. } => pb::RefusedCode::NoSuchJob,
                CommandError::NameTaken { .. } => pb::RefusedCode::NameTaken,
                CommandError::AddressTaken { .. } => pb::RefusedCode::AddressTaken,
                CommandError::NoSuchSession { .. } => pb::RefusedCode::NoSuchSession,
                _ => pb::RefusedCode::Invalid,
            };
            Reply::Refused(pb::Refused { code: code.into(), message: why.to_string() })
        };
        match first.clone() {
            TaskMessage::Register(register) => {
                let job: JobName = register.job.parse().unwrap();
                let info = register.info.unwrap().try_into().unwrap();
                let command = Command::Register { job: job.clone(), info, stopped: None };
                match self.apply(command).map_err(refused)? {
                    CommandReply::Session(session) => {
                        Ok((job, session, register.known.map(Into::into)))
                    }
                    other => panic!("a registration led to {other:?}"),
                }
            }
            TaskMessage::Attach(attach) => {
                let job = attach.job.parse().unwrap();
                let session = SessionId(attach.session);
                let tasks = self.inner.state.lock().unwrap().jobs[&kv()].assignment.tasks.clone();
                let same = |task: &Arc<Task>| task.info.incarnation == attach.incarnation;
                if !tasks.get(&session).is_some_and(same) {
                    return Err(refused(CommandError::NoSuchSession { job, session }));
                }
                Ok((job, session, attach.known.map(Into::into)))
            }
            other => panic!("a stream began with {other:?}"),
        }
    }

    async fn run(
        self,
        (job, session, known): (JobName, SessionId, Option<Generation>),
        mut requests: Streaming<pb::SessionRequest>,
        replies: mpsc::Sender<Result<pb::SessionReply, Status>>,
    ) {
        let cut = self.inner.cut.lock().unwrap().clone();
        let mut subscription = self.inner.hub.subscribe(&job, known).unwrap();
        let mut draining = false;
        loop {
            let reply = tokio::select! {
                () = cut.cancelled() => return,
                message = requests.message() => {
                    let Ok(Some(message)) = message else { return };
                    let request = message.request.unwrap();
                    self.inner.received.send_modify(|received| received.push(request.clone()));
                    let beats = matches!(request, TaskMessage::Heartbeat(_));
                    let impostor = self.inner.impostor.lock().unwrap().take_if(|_| beats);
                    match (request, impostor) {
                        (TaskMessage::Heartbeat(_), Some(impostor)) => {
                            let hub = Hub::new();
                            let job = impostor.job.clone();
                            hub.publish(impostor, None);
                            let mut updates = hub.subscribe(&job, None).unwrap();
                            Some(Reply::Update(updates.next().await.message()))
                        }
                        (TaskMessage::Heartbeat(beat), None) if !self.inner.mute.load(Ordering::Relaxed) => {
                            let generation = Some(self.generation().into());
                            Some(Reply::Grant(pb::Grant { request: beat.request, generation }))
                        }
                        (TaskMessage::Drain(_), _) => {
                            self.apply(Command::Drain { job: job.clone(), session }).unwrap();
                            draining = true;
                            None
                        }
                        (TaskMessage::Leave(_), _) => {
                            let job = job.clone();
                            let reason = EndReason::Left;
                            self.apply(Command::EndSession { job, session, reason }).unwrap();
                            return;
                        }
                        (TaskMessage::Resync(_), _) => {
                            subscription = self.inner.hub.subscribe(&job, None).unwrap();
                            None
                        }
                        _ => None,
                    }
                }
                frame = subscription.next() => {
                    let lose = |left: u64| left.checked_sub(1);
                    let lost = self.inner.lose.fetch_update(Ordering::Relaxed, Ordering::Relaxed, lose);
                    lost.is_err().then(|| Reply::Update(frame.message()))
                }
            };
            let assignment = Arc::clone(&self.inner.state.lock().unwrap().jobs[&job].assignment);
            let alone = self.inner.alone.load(Ordering::Relaxed);
            let drained = draining && (alone || assignment.of(session).next().is_none());
            for reply in
                reply.into_iter().chain(drained.then_some(Reply::Drained(pb::Drained { alone })))
            {
                if replies.send(Ok(pb::SessionReply { reply: Some(reply) })).await.is_err() {
                    return;
                }
            }
        }
    }
}

#[tonic::async_trait]
impl Tasks for FakeLeader {
    type SessionStream = ReceiverStream<Result<pb::SessionReply, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap().request.unwrap();
        self.inner.received.send_modify(|received| received.push(first.clone()));
        let (replies, stream) = mpsc::channel(16);
        let opened = self.open(&first);
        let reply = match &opened {
            Ok((_, session, _)) => Reply::Attached(pb::Attached {
                session: session.0,
                heartbeat_ms: 100,
                report_every_ms: 200,
                lease_ms: self.lease_ms(),
                ..pb::Attached::default()
            }),
            Err(turned_away) => turned_away.clone(),
        };
        replies.try_send(Ok(pb::SessionReply { reply: Some(reply) })).unwrap();
        if let Ok(opened) = opened {
            tokio::spawn(self.clone().run(opened, requests, replies));
        }
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn offer(&self, _: Request<pb::Offer>) -> Result<Response<pb::OfferReply>, Status> {
        Err(Status::unimplemented("this leader hears tasks alone"))
    }
}
