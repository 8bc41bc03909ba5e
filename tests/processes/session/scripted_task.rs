//! A task that sends the messages of a test.

use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request as TaskMessage;
use mandoline_tests::wait::TEST_TIMEOUT;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

pub(super) struct ScriptedTask {
    requests: mpsc::Sender<pb::SessionRequest>,
    replies: Streaming<pb::SessionReply>,
}

pub(super) fn info(name: &str, incarnation: u64, address: &str) -> pb::TaskInfo {
    let name = name.to_owned();
    let address = address.to_owned();
    pb::TaskInfo { name, incarnation, address, ..Default::default() }
}

pub(super) fn register(info: pb::TaskInfo) -> TaskMessage {
    let job = "kv".to_owned();
    TaskMessage::Register(pb::Register { job, info: Some(info), ..Default::default() })
}

pub(super) fn attach(session: u64, incarnation: u64) -> TaskMessage {
    let job = "kv".to_owned();
    TaskMessage::Attach(pb::Attach { job, session, incarnation, ..Default::default() })
}

impl ScriptedTask {
    /// Opens a stream with this first message.
    pub(super) async fn open(address: &str, first: Option<TaskMessage>) -> Result<Self, Status> {
        let (requests, queue) = mpsc::channel(64);
        requests.try_send(pb::SessionRequest { request: first }).unwrap();
        let address = format!("http://{address}");
        let mut client = pb::tasks_client::TasksClient::connect(address).await.unwrap();
        let replies = client.session(ReceiverStream::new(queue)).await?.into_inner();
        Ok(Self { requests, replies })
    }

    /// Opens a stream that is refused, and returns the error.
    pub(super) async fn open_refused(address: &str, first: Option<TaskMessage>) -> Status {
        match Self::open(address, first).await {
            Ok(mut raw) => raw.next().await.expect_err("a stream that is turned away"),
            Err(status) => status,
        }
    }

    pub(super) async fn send(&self, message: TaskMessage) {
        self.requests.send(pb::SessionRequest { request: Some(message) }).await.unwrap();
    }

    /// Returns the next reply, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Reply>, Status> {
        let reply =
            timeout(TEST_TIMEOUT, self.replies.message()).await.expect("a reply in time")?;
        Ok(reply.map(|reply| reply.reply.unwrap()))
    }

    /// Skips replies until `pick` accepts one.
    pub(super) async fn wait_for<T>(
        &mut self,
        what: &str,
        pick: impl Fn(&Reply) -> Option<T>,
    ) -> T {
        let mut last = None;
        loop {
            match self.next().await {
                Ok(Some(reply)) => match pick(&reply) {
                    Some(picked) => return picked,
                    None => last = Some(reply),
                },
                end => panic!("the stream ended ({end:?}) before {what}, after {last:?}"),
            }
        }
    }

    /// Returns the session from the first reply.
    pub(super) async fn session(&mut self) -> u64 {
        match self.next().await {
            Ok(Some(Reply::Attached(attached))) => attached.session,
            other => panic!("{other:?} instead of a session"),
        }
    }

    pub(super) async fn refused(&mut self) -> (pb::RefusedCode, String) {
        let refused = |reply: &Reply| match reply {
            Reply::Refused(refused) => Some((refused.code(), refused.message.clone())),
            _ => None,
        };
        self.wait_for("a refusal", refused).await
    }

    pub(super) async fn granted(&mut self, request: u64) {
        self.send(TaskMessage::Heartbeat(pb::Heartbeat { request, work: None })).await;
        let granted = |reply: &Reply| match reply {
            Reply::Grant(grant) => (grant.request == request).then_some(()),
            _ => None,
        };
        self.wait_for("a grant", granted).await;
    }
}
