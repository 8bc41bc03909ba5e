//! The autosharding protocol of gRPC's own clients (gRFC A119).
//! `docs/client-protocols.md#grpcs-own-clients` describes its use.
//!
//! The protocol has no deltas, so a client gets all slices after each move. All clients of a job
//! share one encoding. A slow client skips outdated assignments.
//!
//! The client compares its key header with the borders of slices. No server here sees that header,
//! so none can warn if it is not a slice key. The client also drops tasks that its resolver does
//! not list, and does not say so. In Kubernetes, a headless service lists all of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::name::JobName;
use mandoline_distributor::hub::Subscription;
use mandoline_plumbing::lock::lock;
use mandoline_plumbing::problem_log::ProblemLog;
use mandoline_proto::autosharding::{encode_chunks, packed_generation};
use mandoline_proto::external::autosharding::autosharding_service_server::{
    AutoshardingService, AutoshardingServiceServer,
};
use mandoline_proto::external::autosharding::{
    AssignmentAck, AssignmentMetadata, WatchShardingAssignmentRequest as ClientMessage,
    WatchShardingAssignmentResponse as ServerMessage,
};
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tracing::warn;

use crate::job_access::{JobAccess, UnknownJob};

/// The timeout for the first message of a stream.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest message of a client. We ask for no load reports, so there are only short texts.
const MESSAGE_MAX_BYTES: usize = 16 * 1024;
/// The longest error text of a client, as the protocol says.
const ERROR_MAX_CHARS: usize = 512;
/// The length of a UUID as text.
const UUID_CHARS: usize = 36;

/// Serves `google.cloud.autosharding.v1.AutoshardingService`.
#[derive(Clone)]
pub struct Autosharding {
    /// `None` if the protocol is off.
    jobs: Option<JobAccess>,
    /// The newest encoding of each job, while a client has it.
    encodings: Arc<Mutex<BTreeMap<JobName, Weak<Encoding>>>>,
    stop: CancellationToken,
}

/// An assignment and its chunks. The first client that needs the chunks encodes them.
struct Encoding {
    assignment: Arc<Assignment>,
    chunks: OnceCell<Vec<Bytes>>,
}

impl Autosharding {
    /// Serves `jobs` until `stop`. Without them, it tells clients how to turn the protocol on.
    pub fn server(
        jobs: Option<JobAccess>,
        stop: CancellationToken,
    ) -> AutoshardingServiceServer<Self> {
        AutoshardingServiceServer::new(Self { jobs, encodings: Arc::default(), stop })
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
    }

    fn encoding(&self, assignment: Arc<Assignment>) -> Arc<Encoding> {
        let mut encodings = lock(&self.encodings);
        let known = encodings.get(&assignment.job).and_then(Weak::upgrade);
        known.filter(|known| Arc::ptr_eq(&known.assignment, &assignment)).unwrap_or_else(|| {
            let job = assignment.job.clone();
            let encoding = Arc::new(Encoding { assignment, chunks: OnceCell::new() });
            encodings.retain(|_, encoding| encoding.strong_count() > 0);
            encodings.insert(job, Arc::downgrade(&encoding));
            encoding
        })
    }
}

impl Encoding {
    /// Encodes on a blocking thread, because an assigner's heartbeats run beside this.
    async fn chunks(&self) -> Result<&Vec<Bytes>, Status> {
        let assignment = Arc::clone(&self.assignment);
        let encode = || spawn_blocking(move || encode_chunks(&assignment));
        self.chunks.get_or_try_init(encode).await.map_err(|_| stopping())
    }
}

#[tonic::async_trait]
impl AutoshardingService for Autosharding {
    type WatchShardingAssignmentStream = BoxStream<'static, Result<ServerMessage, Status>>;

    async fn watch_sharding_assignment(
        &self,
        request: Request<Streaming<ClientMessage>>,
    ) -> Result<Response<Self::WatchShardingAssignmentStream>, Status> {
        let jobs = self.jobs.clone().ok_or_else(|| {
            Status::unimplemented(
                "the autosharding protocol is off here: start an assigner or a distributor with --autosharding",
            )
        })?;
        let caller = Caller::of(request.extensions());
        let mut messages = request.into_inner();
        let first = timeout(OPENING_TIMEOUT, messages.message()).await.unwrap_or(Ok(None))?;
        let config = first.and_then(|first| first.initial_client_config).ok_or_else(|| {
            Status::invalid_argument("send initial_client_config first, within 5 s")
        })?;
        let job: JobName = config.target.parse().map_err(|error| {
            Status::not_found(format!("the target must be the name of a job: {error}"))
        })?;
        caller.require(Need::Call(job.as_str()))?;

        let newest = packed_generation(affinity_assignment(&jobs, &job)?.generation);
        let name = format!("gRPC client {}", printable(&config.client_uuid, UUID_CHARS));
        // The low 32 bits are the number, and this node may lag by a few of those.
        if newest.is_some_and(|newest| config.latest_generation >> 32 > newest >> 32) {
            warn!(%job, client = name, "A client gets no assignment, since it has one of a newer cluster: check its address for assigners, and restart it");
        }

        let client = ClientStream {
            subscription: jobs.hub.subscribe_as(&name, &job, None)?,
            service: self.clone(),
            jobs,
            job,
            name,
            messages: Some(messages),
            initial_generation: config.latest_generation,
            sent: None,
            faults: ProblemLog::default(),
        };
        let assignments = stream::unfold(Some(client), async |client| {
            let mut client = client?;
            Some(match client.next().await {
                Ok(messages) => (messages.into_iter().map(Ok).collect(), Some(client)),
                Err(status) => (vec![Err(status)], None),
            })
        });
        Ok(Response::new(assignments.flat_map(stream::iter).boxed()))
    }
}

/// The stream of one client.
struct ClientStream {
    service: Autosharding,
    jobs: JobAccess,
    job: JobName,
    name: String,
    subscription: Subscription,
    /// `None` once the client has closed its side.
    messages: Option<Streaming<ClientMessage>>,
    /// The generation that the client had when it came.
    initial_generation: i64,
    /// `None` before the first assignment.
    sent: Option<SentAssignments>,
    /// The client's last error text. The log has each only once in a row.
    faults: ProblemLog,
}

/// The assignments that a stream has sent.
struct SentAssignments {
    first_generation: i64,
    last_generation: i64,
    last_encoding: Arc<Encoding>,
}

impl ClientStream {
    /// Returns the messages of the next assignment. It reads the client's messages meanwhile.
    async fn next(&mut self) -> Result<Vec<ServerMessage>, Status> {
        loop {
            let message = async { Some(self.messages.as_mut()?.message().await) };
            tokio::select! {
                () = self.service.stop.cancelled() => return Err(stopping()),
                Some(message) = message => self.read(message?)?,
                _ = self.subscription.tell() => {
                    if let Some(messages) = self.next_assignment().await? {
                        return Ok(messages);
                    }
                }
            }
        }
    }

    /// Returns the messages of the newest assignment, unless the client has its slices already.
    /// Many generations differ only in loads and hand-offs, which the protocol does not have.
    async fn next_assignment(&mut self) -> Result<Option<Vec<ServerMessage>>, Status> {
        let assignment = affinity_assignment(&self.jobs, &self.job)?;
        let generation = packed_generation(assignment.generation).ok_or_else(|| {
            Status::out_of_range(format!(
                "generation {} does not fit the protocol: restore the cluster from a snapshot, which counts from 1",
                assignment.generation
            ))
        })?;
        if generation
            <= self.sent.as_ref().map_or(self.initial_generation, |sent| sent.last_generation)
        {
            return Ok(None);
        }

        let encoding = self.service.encoding(assignment);
        let chunks = encoding.chunks().await?;
        if let Some(sent) = &mut self.sent
            && sent.last_encoding.chunks.get() == Some(chunks)
        {
            sent.last_encoding = encoding;
            return Ok(None);
        }

        let chunk = |chunk: &Bytes| ServerMessage { chunk: Some(chunk.clone()), metadata: None };
        let end = ServerMessage { chunk: None, metadata: Some(AssignmentMetadata { generation }) };
        let messages = chunks.iter().map(chunk).chain([end]).collect();
        let first_generation = self.sent.as_ref().map_or(generation, |sent| sent.first_generation);
        self.sent = Some(SentAssignments {
            first_generation,
            last_generation: generation,
            last_encoding: encoding,
        });
        Ok(Some(messages))
    }

    fn read(&mut self, message: Option<ClientMessage>) -> Result<(), Status> {
        match message {
            None => self.messages = None,
            Some(ClientMessage { initial_client_config: Some(_), .. }) => {
                return Err(Status::invalid_argument("send initial_client_config only once"));
            }
            Some(ClientMessage { assignment_ack: Some(ack), .. }) => self.handle_ack(&ack)?,
            // A load report, or something newer.
            Some(_) => {}
        }
        Ok(())
    }

    fn handle_ack(&mut self, ack: &AssignmentAck) -> Result<(), Status> {
        let AssignmentAck { generation, accepted, error_message } = ack;
        let sent = self.sent.as_ref().map(|sent| sent.first_generation..=sent.last_generation);
        if !sent.is_some_and(|sent| sent.contains(generation)) {
            return Err(Status::invalid_argument(format!(
                "assignment_ack names generation {generation}, which this stream has not sent"
            )));
        }
        let why = match printable(error_message, ERROR_MAX_CHARS) {
            why if why.is_empty() && !accepted => "it gives no reason".to_owned(),
            why => why,
        };
        if why.is_empty() {
            self.faults.clear();
        } else if self.faults.is_new(&why) {
            warn!(job = %self.job, client = self.name, accepted, why, "A client found a fault in the assignment");
        }
        self.subscription.note_rejection((!accepted).then_some(&why));
        Ok(())
    }
}

/// Returns the assignment of a job, if the protocol can serve it.
fn affinity_assignment(jobs: &JobAccess, job: &JobName) -> Result<Arc<Assignment>, Status> {
    let assignment = jobs.assignment(job).map_err(|why| match why {
        UnknownJob::NotReady(_) => Status::unavailable(why.to_string()),
        UnknownJob::NoSuchJob(_) | UnknownJob::NotReceived(_) => Status::not_found(why.to_string()),
    })?;
    if assignment.is_exclusive() {
        return Err(Status::failed_precondition(format!(
            "job {job} is exclusive, and this protocol has no hand-offs: call it by Mandoline's library or proxy"
        )));
    }
    Ok(assignment)
}

/// Returns a client's text for logs and terminals.
fn printable(text: &str, max_chars: usize) -> String {
    text.chars().take(max_chars).map(|it| if it.is_control() { ' ' } else { it }).collect()
}

fn stopping() -> Status {
    Status::unavailable("this node is shutting down: ask another one")
}
