//! The autosharding protocol of gRPC's own clients, with a client that follows its rules.

use std::collections::BTreeMap;

use bytes::Bytes;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_proto::external::autosharding as pb;
use mandoline_proto::external::autosharding::autosharding_service_client::AutoshardingServiceClient;
use mandoline_tests::command::{assert_success, run_with};
use mandoline_tests::http::until_ready;
use mandoline_tests::nodes::Nodes;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::TEST_TIMEOUT;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

use crate::alarms::raised;

/// One stream of a client.
pub(crate) struct Client {
    requests: mpsc::UnboundedSender<pb::WatchShardingAssignmentRequest>,
    responses: Streaming<pb::WatchShardingAssignmentResponse>,
}

/// An assignment: the endpoints of each slice, by its first key.
pub(crate) struct Table {
    generation: i64,
    slices: BTreeMap<Bytes, Vec<String>>,
}

/// Returns the first message of a client that has a generation already, or 0.
pub(crate) fn first_message(target: &str, has: i64) -> pb::WatchShardingAssignmentRequest {
    let target = target.to_owned();
    let client_uuid = "c0ffee".to_owned();
    let config = pb::InitialClientConfig { target, client_uuid, latest_generation: has };
    pb::WatchShardingAssignmentRequest { initial_client_config: Some(config), assignment_ack: None }
}

impl Client {
    pub(crate) async fn open(port: u16, target: &str, has: i64) -> Result<Self, Status> {
        let endpoint = Endpoint::from_shared(format!("http://{}", local(port))).unwrap();
        let mut stub = AutoshardingServiceClient::new(endpoint.connect().await.unwrap());
        let (requests, sent) = mpsc::unbounded_channel();
        requests.send(first_message(target, has)).unwrap();
        let responses = stub.watch_sharding_assignment(UnboundedReceiverStream::new(sent)).await?;
        Ok(Self { requests, responses: responses.into_inner() })
    }

    pub(crate) async fn next(&mut self) -> Result<Table, Status> {
        let mut all = pb::AssignmentChunk::default();
        let generation = loop {
            let message = timeout(TEST_TIMEOUT, self.responses.message()).await.unwrap()?.unwrap();
            match (message.chunk, message.metadata) {
                (Some(chunk), None) => all.merge(chunk).unwrap(),
                (None, Some(end)) => break end.generation,
                other => panic!("not exactly one field: {other:?}"),
            }
        };
        let name = |it: &pb::PerSliceEndpointState| {
            all.endpoints[usize::try_from(it.endpoint_index).unwrap()].endpoint.clone()
        };
        let slice = |it: &pb::SliceAssignment| {
            (it.slice.clone().unwrap().start_key, it.endpoints.iter().map(name).collect())
        };
        Ok(Table { generation, slices: all.slice_assignments.iter().map(slice).collect() })
    }

    fn acknowledge(&self, generation: i64, error: &str) {
        let accepted = error.is_empty();
        let error_message = error.to_owned();
        let assignment_ack = Some(pb::AssignmentAck { generation, accepted, error_message });
        let message = pb::WatchShardingAssignmentRequest { assignment_ack, ..Default::default() };
        self.requests.send(message).unwrap();
    }

    /// Returns the status with which the stream ends.
    async fn end(mut self) -> Status {
        loop {
            if let Err(status) = self.next().await {
                return status;
            }
        }
    }
}

impl Table {
    /// Returns the first endpoint for a key, whose hash is in the header as
    /// `docs/client-protocols.md#grpcs-own-clients` says.
    pub(crate) fn owner(&self, key: &[u8]) -> &str {
        let header = Bytes::from(format!("{:016x}", SliceKey::of(key).0));
        &self.slices.range(..=header).next_back().unwrap().1[0]
    }
}

#[tokio::test]
async fn a_client_follows_moves_at_an_assigner_and_at_a_distributor() {
    let nodes = Nodes::start(1, &["--autosharding"]);
    nodes.make_job_with_heartbeat("1s");
    let mut tasks = nodes.settled_tasks(&["kv-0", "kv-1"]);
    let port = free_ports(1)[0];
    let listen = local(port).to_string();
    let args = ["distributor", "--autosharding", "--job", "kv", "--listen", &listen];
    let _distributor = Process::start(&[&args[..], &["--upstream", &nodes.list]].concat());
    until_ready(local(port));
    assert_success(&nodes.run(&["assignment", "unfreeze", "kv"]));
    for (nth, port) in [nodes.ports[0], port].into_iter().enumerate() {
        let mut client = Client::open(port, "kv", 0).await.unwrap();
        let mut table = client.next().await.unwrap();
        // This client comes back after a broken stream.
        let mut returned = Client::open(port, "kv", table.generation).await.unwrap();
        let name = format!("kv-{nth}");
        let address = tasks[nth].line(&format!("task {name} of job kv serves at"));
        nodes.pin("0000000000000000..ffffffffffffffff", &name);
        assert!(returned.next().await.unwrap().generation > table.generation);
        while table.slices.values().any(|endpoints| *endpoints != [address.clone()]) {
            client.acknowledge(table.generation, "");
            let next = client.next().await.unwrap();
            assert!(next.generation > table.generation && next.slices != table.slices);
            table = next;
        }
        assert_eq!(table.owner(b"a"), address);
    }
}

#[tokio::test]
async fn a_rejected_assignment_is_an_alarm_and_mistakes_end_the_stream() {
    let nodes = Nodes::start(1, &["--autosharding"]);
    nodes.make_job_with_heartbeat("1s");
    let apply = ["job", "apply", "-", "--assigners", &nodes.list];
    assert!(run_with(&apply, "name: locks\nconsistency: exclusive\n").status.success());
    let off = Nodes::start(1, &[]);
    let port = nodes.ports[0];
    for (port, target, code, expected) in [
        (port, "other", Code::NotFound, "no job other"),
        (port, "projects/a/kv", Code::NotFound, "must be the name of a job"),
        (port, "locks", Code::FailedPrecondition, "is exclusive"),
        (off.ports[0], "kv", Code::Unimplemented, "--autosharding"),
    ] {
        let status = Client::open(port, target, 0).await.err().unwrap();
        assert!(status.code() == code && status.message().contains(expected), "{status}");
    }
    let mut client = Client::open(port, "kv", 0).await.unwrap();
    let generation = client.next().await.unwrap().generation;
    client.acknowledge(generation, "too\nlarge");
    // The client's connection runs on this thread.
    let list = nodes.list.clone();
    let alarm = tokio::task::spawn_blocking(move || raised(&list, "callers_lag")).await.unwrap();
    assert_eq!(alarm["what"], "gRPC client c0ffee rejects the assignment: too large");
    for never_sent in [1, generation + 1_000] {
        let mut client = Client::open(port, "kv", 0).await.unwrap();
        client.next().await.unwrap();
        client.acknowledge(never_sent, "");
        let status = client.end().await;
        assert!(
            status.code() == Code::InvalidArgument && status.message().contains("has not sent")
        );
    }
    let _ahead = Client::open(port, "kv", generation + (1 << 32)).await.unwrap();
    nodes.nodes[0].until_logged("of a newer cluster");
}
