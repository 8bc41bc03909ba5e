//! Invalid calls of the control API. Each gets a typed refusal with the cause, and changes nothing.

use mandoline_core::model::spec::JobSpec;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use mandoline_tests::nodes::SingleNode;
use mandoline_tests::wait::TEST_TIMEOUT;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

type Admin = AdminClient<Channel>;

#[tokio::test]
async fn a_bad_call_is_refused_by_name() {
    let node = SingleNode::start(&[]);
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address)).unwrap();
    let mut admin = AdminClient::new(endpoint.timeout(TEST_TIMEOUT).connect().await.unwrap());
    refuses_specs(&mut admin).await;
    refuses_drains(&mut admin).await;
    refuses_pins(&mut admin).await;
    knows_no_other_job(&mut admin).await;
    refuses_members(&mut admin).await;

    let status = admin.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.jobs.len(), 1, "only the good call changed anything");
    assert_eq!(status.jobs[0].version, 1);
}

/// Checks the code of a refusal, and a part of its message.
fn refused<T: std::fmt::Debug>(response: Result<Response<T>, Status>, code: Code, expected: &str) {
    let refusal = response.expect_err(expected);
    assert_eq!(refusal.code(), code, "{refusal}");
    assert!(refusal.message().contains(expected), "{refusal}");
}

/// Also creates the job `kv`.
async fn refuses_specs(admin: &mut Admin) {
    let spec = |name: &str| {
        let spec = pb::JobSpec::from(&JobSpec::new("kv".parse().unwrap()));
        pb::JobSpec { name: name.to_owned(), ..spec }
    };
    let long = spec(&"x".repeat(64));
    let huge = spec(&"x".repeat(5 << 20));
    let band = pb::JobSpec { band: 0, ..spec("kv") };
    for (spec, if_version, code, expected) in [
        (None, None, Code::InvalidArgument, "spec: is missing"),
        (Some(long), None, Code::InvalidArgument, "64 bytes long"),
        (Some(band), None, Code::InvalidArgument, "band is 0%"),
        (Some(huge), None, Code::OutOfRange, "the limit is: 4194304 bytes"),
        (Some(spec("kv")), Some(3), Code::FailedPrecondition, "at version 0, not 3"),
    ] {
        refused(admin.apply_job(pb::ApplyJobRequest { spec, if_version }).await, code, expected);
    }
    let good = pb::ApplyJobRequest { spec: Some(spec("kv")), if_version: Some(0) };
    assert_eq!(admin.apply_job(good).await.unwrap().into_inner().version, 1);
}

async fn refuses_drains(admin: &mut Admin) {
    for (job, task, code) in [
        ("nope", "a", Code::NotFound),
        ("kv", "a", Code::NotFound),
        ("kv", "", Code::InvalidArgument),
        ("", "a", Code::InvalidArgument),
    ] {
        let job = job.to_owned();
        let task = task.to_owned();
        let request = pb::DrainTaskRequest { job, task, ..Default::default() };
        refused(admin.drain_task(request).await, code, "");
    }
}

async fn refuses_pins(admin: &mut Admin) {
    let pin = |first, last| pb::PinSliceRequest {
        job: "kv".to_owned(),
        slice: Some(pb::Slice { first, last }),
        task: "a".to_owned(),
    };
    let reversed = "slice: the first key 0000000000000009 is greater than the last key";
    let no_slice = pb::PinSliceRequest { slice: None, ..pin(0, 1) };
    let no_task = pb::PinSliceRequest { task: String::new(), ..pin(0, 1) };
    let no_job = pb::PinSliceRequest { job: "nope".to_owned(), ..pin(0, 1) };
    for (request, code, expected) in [
        (pin(9, 5), Code::InvalidArgument, reversed),
        (no_slice, Code::InvalidArgument, "slice: is missing"),
        (no_task, Code::InvalidArgument, "task: the name is empty"),
        (no_job, Code::NotFound, "no job nope"),
        (pin(0, 1), Code::NotFound, "job kv has no task a"),
    ] {
        refused(admin.pin_slice(request).await, code, expected);
    }
}

async fn knows_no_other_job(admin: &mut Admin) {
    let unknown = || "nope".to_owned();
    refused(admin.get_job(pb::GetJobRequest { name: unknown() }).await, Code::NotFound, "");
    let freeze = pb::FreezeJobRequest { job: unknown(), unfreeze: false };
    refused(admin.freeze_job(freeze).await, Code::NotFound, "");
    let moves = pb::ListMovesRequest { job: unknown(), newest: 0 };
    refused(admin.list_moves(moves).await, Code::NotFound, "");
    let hot = pb::ListHotRequest { job: unknown(), ..Default::default() };
    refused(admin.list_hot(hot).await, Code::NotFound, "");
    let assignment = pb::GetAssignmentRequest { job: unknown() };
    refused(admin.get_assignment(assignment).await, Code::NotFound, "");
}

async fn refuses_members(admin: &mut Admin) {
    for (node, client, code, expected) in [
        (0, "a:1", Code::InvalidArgument, "node: is zero"),
        (7, "a", Code::InvalidArgument, "client_address: "),
        (7, "a:1", Code::FailedPrecondition, "n7 has never existed"),
    ] {
        let client_address = client.to_owned();
        let peer_address = "a:1".to_owned();
        let request = pb::AddMemberRequest { node, client_address, peer_address };
        refused(admin.add_member(request).await, code, expected);
    }
    let last = admin.remove_member(pb::RemoveMemberRequest { node: 1 }).await;
    refused(last, Code::FailedPrecondition, "");
    let alone = admin.transfer(pb::TransferRequest { node: 0 }).await;
    refused(alone, Code::FailedPrecondition, "");
}
