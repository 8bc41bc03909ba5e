//! Callers with names: each does what its rights say, on every port, and the record of changes has
//! its proven name.

use std::fs;
use std::process::Output;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use mandoline_core::model::spec::JobSpec;
use mandoline_proto::pb;
use mandoline_tests::command::{assert_success, json, run, run_with, text};
use mandoline_tests::http::ask;
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::{path_in, repository_path, tls_file, write_file};
use mandoline_tests::ports::{free_address, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use prost::Message;
use serde_json::Value;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tower::ServiceExt as _;

/// A folder for the files of a test.
struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> String {
        path_in(self.0.path(), name)
    }

    fn write(&self, name: &str, text: &str) -> String {
        write_file(self.0.path(), name, text)
    }
}

#[test]
fn a_certificate_proves_a_name_and_a_wrong_one_says_why() {
    let dir = Folder::new();
    let authorities =
        ["authority.pem", "callers.pem"].map(|name| fs::read_to_string(tls_file(name)).unwrap());
    let authorities = dir.write("authorities.pem", &authorities.concat());
    let access = "callers:\n  nodes: {certificates: localhost, may: peer}\n  \
                  ann: {certificates: 'spiffe://example.org/ann', may: admin}\n  \
                  carts: {certificates: 'spiffe://example.org/carts', may: operate carts}\n";
    let access_file = dir.write("access.yaml", access);
    let ports: Vec<String> =
        free_ports(4).into_iter().map(|port| local(port).to_string()).collect();
    let node = |index: usize, start: &[&str]| {
        let listen = &ports[2 * index];
        let peer = &ports[2 * index + 1];
        let data = dir.path(&index.to_string());
        let [certificate, key, revoked] = ["node.pem", "node.key", "callers.crl"].map(tls_file);
        let own = ["--tls-cert", &certificate, "--tls-key", &key, "--tls-crl", &revoked];
        let more = ["--tls-ca", &authorities, "--access-file", &access_file];
        spawn_node(listen, peer, &data, &[&own[..], &more, start].concat())
    };
    let first = node(0, &["--init"]);
    let as_caller = |name: &str, at: &str, args: &[&str]| {
        let certificate = tls_file(&format!("caller-{name}.pem"));
        let key = tls_file("caller.key");
        let access = ["--tls-ca", &authorities, "--tls-cert", &certificate, "--tls-key", &key];
        run_with(&[args, &["--assigners", at], &access].concat(), "name: carts\n")
    };
    let apply = ["job", "apply", "-"];
    until("ann to make a job", || {
        as_caller("ann", &ports[0], &apply).status.success().then_some(())
    });
    let _second = node(1, &["--join", &ports[1]]);
    let freeze = ["assignment", "freeze", "carts"];
    // The second node follows, and forwards the call with the proven name.
    until("carts to freeze its job", || {
        as_caller("carts", &ports[2], &freeze).status.success().then_some(())
    });
    let audit = as_caller("ann", &ports[2], &["audit", "--json"]);
    let changes: Value = serde_json::from_slice(&audit.stdout).unwrap();
    let by = |change: &Value| change["by"].as_str().unwrap().to_owned();
    let all: Vec<String> = changes.as_array().unwrap().iter().map(by).collect();
    assert!(all[0].starts_with("[ann] ") && all[0].ends_with(" from 127.0.0.1"), "{all:?}");
    let forwarded = all.iter().find(|by| by.starts_with("[carts] ")).expect("a proven name");
    assert_eq!(forwarded.matches(" from ").count(), 1, "{all:?}");

    let status = ["status"];
    for (name, args, expected) in [
        (
            "carts",
            &["assignment", "freeze", "sessions"][..],
            "carts may not do this: it needs the permission `operate sessions`",
        ),
        ("carts", &["audit"], "needs the permission `admin`"),
        (
            "stranger",
            &status,
            "has no caller with a name of the certificate: spiffe://example.org/stranger",
        ),
        ("expired", &status, "its certificate has expired: renew it"),
        ("revoked", &status, "its certificate is revoked: get a new one"),
        ("foreign", &status, "its certificate is from another authority"),
    ] {
        let refused = as_caller(name, &ports[0], args);
        let why = text(&refused.stderr);
        assert!(refused.status.code() == Some(2) && why.contains(expected), "{name}: {why}");
    }
    let counted = text(&as_caller("ann", &ports[0], &["check"]).stdout);
    for why in ["has expired", "is revoked", "is from another authority", "names no caller"] {
        assert!(counted.contains(&format!("its certificate {why}")), "{why}: {counted}");
    }
    let nobody = run(&["status", "--assigners", &ports[0], "--tls-ca", &authorities]);
    assert!(text(&nobody.stderr).contains("requires a token"), "{}", text(&nobody.stderr));

    // A broken file changes nothing, and has an alarm. A good one counts without a restart.
    dir.write("access.yaml", &access.replace("operate carts", "own carts"));
    let alarm = |wanted: &str| {
        let check = as_caller("ann", &ports[0], &["check", "--json"]);
        let found: Value = serde_json::from_slice(&check.stdout).ok()?;
        let alarms = found["alarms"].as_array()?.clone();
        alarms
            .into_iter()
            .find(|alarm| alarm["alarm"] == wanted)
            .map(|alarm| alarm["what"].to_string())
    };
    let what = until("the alarm about the file", || alarm("access_file_invalid"));
    assert!(what.contains("cannot be used") && !what.contains("carts"), "{what}");
    assert!(as_caller("carts", &ports[0], &freeze).status.success());
    dir.write("access.yaml", &access.replace("operate carts", "call carts"));
    until("carts to lose a right", || {
        (!as_caller("carts", &ports[0], &freeze).status.success()).then_some(())
    });
    assert!(as_caller("carts", &ports[0], &status).status.success());
    until("the alarm to end", || alarm("access_file_invalid").is_none().then_some(()));
    drop(first);
}

/// Returns the message that registers a task at this address.
fn registration(job: &str, address: &str) -> Vec<u8> {
    let info = pb::TaskInfo {
        name: "evil".into(),
        incarnation: 5,
        address: address.into(),
        capacity: 1_000,
        ..Default::default()
    };
    let register = pb::Register { job: job.into(), info: Some(info), ..Default::default() };
    let request = pb::session_request::Request::Register(register);
    pb::SessionRequest { request: Some(request) }.encode_to_vec()
}

/// Returns the message of a call that is about the job `sessions`, its pause, its plan, its
/// document, its host, or the cluster.
fn message_for(call: &str, pause: u64, plan: &str) -> Vec<u8> {
    let job = || "sessions".to_owned();
    let task = || "sess-0".to_owned();
    let slice = Some(pb::Slice { first: 0, last: u64::MAX });
    let spec = || pb::JobSpec::from(&JobSpec::new("sessions".parse().unwrap()));
    match call {
        "Assignments/Watch" => {
            pb::WatchRequest { job: job(), ..Default::default() }.encode_to_vec()
        }
        "FlagsWatch/Watch" => pb::WatchFlagsRequest::default().encode_to_vec(),
        "DocumentsWatch/Watch" => pb::WatchDocumentsRequest::default().encode_to_vec(),
        "Proxies/Stand" => {
            let rejected =
                pb::RejectedDocument { document: "routes/sessions".into(), why: "x".into() };
            pb::Standing {
                proxy: 7,
                version: Some(pb::Generation::default()),
                rejected: vec![rejected],
                ..Default::default()
            }
            .encode_to_vec()
        }
        "Limits/Lend" => {
            let question = pb::LimitQuestion {
                client: vec![1; 16].into(),
                interval_ns: 1_000_000,
                burst: 5,
                wanted: 5,
                ..Default::default()
            };
            pb::LendRequest { questions: vec![question], slots: vec![] }.encode_to_vec()
        }
        "Transfers/Pull" => pb::PullRequest::default().encode_to_vec(),
        "Tasks/Session" => registration("sessions", "127.0.0.1:1"),
        "Tasks/Offer" => {
            pb::Offer { job: job(), caller: 5, window_ms: 1_000, ..Default::default() }
                .encode_to_vec()
        }
        "Admin/ApplyJob" => {
            pb::ApplyJobRequest { spec: Some(spec()), if_version: None }.encode_to_vec()
        }
        "Admin/GetJob" => pb::GetJobRequest { name: job() }.encode_to_vec(),
        "Admin/ListJobs" => pb::ListJobsRequest {}.encode_to_vec(),
        "Admin/DrainTask" => {
            pb::DrainTaskRequest { job: job(), task: task(), ..Default::default() }.encode_to_vec()
        }
        "Admin/MayRestart" => pb::MayRestartRequest { job: job(), task: task() }.encode_to_vec(),
        "Admin/FreezeJob" => pb::FreezeJobRequest { job: job(), unfreeze: false }.encode_to_vec(),
        "Admin/SetJobStore" => {
            pb::SetJobStoreRequest { job: job(), ..Default::default() }.encode_to_vec()
        }
        "Admin/WakeTasks" => pb::WakeTasksRequest { job: job() }.encode_to_vec(),
        "Admin/PinSlice" => pb::PinSliceRequest { job: job(), slice, task: task() }.encode_to_vec(),
        "Admin/UnpinSlice" => pb::UnpinSliceRequest { job: job(), slice }.encode_to_vec(),
        "Admin/BelieveLost" => pb::BelieveLostRequest { job: job() }.encode_to_vec(),
        "Admin/ReleaseSlice" => pb::ReleaseSliceRequest { job: job(), slice }.encode_to_vec(),
        "Admin/GetAssignment" => pb::GetAssignmentRequest { job: job() }.encode_to_vec(),
        "Admin/Check" => pb::CheckRequest {}.encode_to_vec(),
        "Admin/PageData" => {
            pb::PageDataRequest { job: job(), ..Default::default() }.encode_to_vec()
        }
        "Admin/SaveSnapshot" => pb::SaveSnapshotRequest {}.encode_to_vec(),
        "Admin/ListMoves" => pb::ListMovesRequest { job: job(), newest: 0 }.encode_to_vec(),
        "Admin/ExplainKey" => {
            pb::ExplainKeyRequest { job: job(), key: "k".into(), slice_key: None }.encode_to_vec()
        }
        "Admin/DeleteJob" => pb::DeleteJobRequest { job: job(), force: true }.encode_to_vec(),
        "Admin/GetJobHistory" => pb::GetJobHistoryRequest { job: job() }.encode_to_vec(),
        "Admin/PlanChange" => {
            let change = Some(pb::plan_change_request::Change::Replicas(1));
            pb::PlanChangeRequest { job: job(), change }.encode_to_vec()
        }
        "Admin/ApplyPlan" => pb::ApplyPlanRequest { plan: plan.into() }.encode_to_vec(),
        "Admin/ListChanges" => pb::ListChangesRequest { newest: 0 }.encode_to_vec(),
        "Admin/ListHot" => pb::ListHotRequest { job: job(), ..Default::default() }.encode_to_vec(),
        "Admin/Status" => pb::StatusRequest {}.encode_to_vec(),
        "Admin/AddMember" => pb::AddMemberRequest {
            node: 9,
            client_address: "a:1".into(),
            peer_address: "a:2".into(),
        }
        .encode_to_vec(),
        "Admin/RemoveMember" => pb::RemoveMemberRequest { node: 1 }.encode_to_vec(),
        "Admin/Transfer" => pb::TransferRequest { node: 0 }.encode_to_vec(),
        "Admin/AddPause" => {
            let scope = Some(pb::Scope { job: job(), ..Default::default() });
            let order = pb::PauseOrder {
                scope,
                why: "x".into(),
                lasts_ms: 1_000,
                at_end: 1,
                release_over_ms: 0,
            };
            pb::AddPauseRequest { order: Some(order) }.encode_to_vec()
        }
        "Admin/EndPause" => pb::EndPauseRequest { id: pause, over_ms: None }.encode_to_vec(),
        "Admin/ListPauses" => pb::ListPausesRequest { id: 0 }.encode_to_vec(),
        "Admin/SetDocument" => {
            let name = "routes/sessions".into();
            let text = Some("mine".into());
            pb::SetDocumentRequest { name, text, if_version: None, why: String::new() }
                .encode_to_vec()
        }
        "Admin/Purge" => {
            let what = Some(pb::purge::What::Path("/".into()));
            pb::PurgeRequest { purges: vec![pb::Purge { host: "sessions.example".into(), what }] }
                .encode_to_vec()
        }
        "Admin/GetDocument" => {
            pb::GetDocumentRequest { name: "routes/sessions".into(), version: 0 }.encode_to_vec()
        }
        "Admin/ListDocuments" => pb::ListDocumentsRequest { name: String::new() }.encode_to_vec(),
        // It names no job, and the gate that takes it gets the bytes only from the keys' owner.
        "Carry/Offer" => vec![],
        // It names no job either, and needs the signature of a task of the callee's job.
        "KeyCalls/Call" => vec![],
        // Any message of a peer will do: the port refuses it before it is read.
        peer if peer.starts_with("Peer/") => vec![],
        unknown => panic!("{unknown} is new: say here what it asks about another team's job"),
    }
}

/// Returns the calls of all services, such as `Admin/GetJob`.
fn all_calls() -> Vec<String> {
    let schemas = repository_path("proto/mandoline/v1");
    let mut calls = vec![];
    for schema in fs::read_dir(schemas).unwrap() {
        let mut service = String::new();
        for line in fs::read_to_string(schema.unwrap().path()).unwrap().lines() {
            let words: Vec<&str> = line.split([' ', '(']).filter(|word| !word.is_empty()).collect();
            match words[..] {
                ["service", name, ..] => name.clone_into(&mut service),
                ["rpc", name, ..] => calls.push(format!("{service}/{name}")),
                _ => {}
            }
        }
    }
    calls
}

/// Makes a call, and returns all that comes back within a moment.
async fn call(port: &str, path: &str, message: Vec<u8>, token: &str) -> String {
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(message.len().try_into().unwrap());
    framed.put_slice(&message);
    let package = if path.contains('.') { "" } else { "mandoline.v1." };
    let request = http::Request::post(format!("http://{port}/{package}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("authorization", format!("Bearer {token}"));
    exchange(port, request.body(Body::new(Full::new(Bytes::from(framed)))).unwrap()).await
}

/// Sends a request, and returns all that comes back within a moment: the status, headers, data and
/// trailers.
async fn exchange(port: &str, request: http::Request<Body>) -> String {
    let channel = Endpoint::from_shared(format!("http://{port}")).unwrap().connect().await.unwrap();
    let mut received = String::new();
    let receive = async {
        let response = channel.oneshot(request).await.unwrap();
        received = format!("{} {:?}", response.status(), response.headers());
        let mut body = response.into_body();
        while let Some(Ok(frame)) = body.frame().await {
            match frame.into_data() {
                Ok(data) => received += &String::from_utf8_lossy(&data),
                Err(frame) => received += &format!("{:?}", frame.trailers_ref()),
            }
        }
    };
    let _streams_go_on = tokio::time::timeout(Duration::from_secs(2), receive).await;
    received
}

const PERMISSION_DENIED: &str = "7";
/// The port does not have the service.
const UNIMPLEMENTED: &str = "12";

/// The other answers to a caller without rights for the job of the call.
const OTHER_STATUSES: [(&str, &str); 7] = [
    // These have only what the caller may read.
    ("Admin/Check", "0"),
    ("Admin/ListDocuments", "0"),
    ("Admin/ListJobs", "0"),
    ("Admin/ListPauses", "0"),
    ("Admin/Status", "0"),
    // A task knows only the callers that may follow its job.
    ("Assignments/Watch", "16"),
    // No right counts here: the next owner of a slice proves itself by a signature, and this
    // message has none.
    ("Transfers/Pull", "3"),
];

#[test]
fn teams_are_apart() {
    let dir = Folder::new();
    let folder = dir.path("access");
    let creation =
        run(&["access", "init", "--dir", &folder, "--job", "carts", "--job", "sessions"]);
    assert_success(&creation);
    let access = format!("{folder}/access.yaml");
    let token = |name: &str| format!("{folder}/{name}.token");
    let rights = fs::read_to_string(&access).unwrap();
    let team =
        rights.replace("serve carts", "operate carts, write routes/carts*, purge carts.example");
    fs::write(&access, team).unwrap();

    let ports: Vec<String> =
        free_ports(9).into_iter().map(|port| local(port).to_string()).collect();
    let start = |args: &[&str], token_of: &str| {
        Process::start(&[args, &["--token-file", &token(token_of)]].concat())
    };
    let shared = ["--access-file", &access];
    let node = |index: usize, how: &[&str]| {
        let listen = &ports[2 * index];
        let peer = &ports[2 * index + 1];
        let data = dir.path(&index.to_string());
        let own = ["--token-file", &token("nodes")];
        spawn_node(listen, peer, &data, &[how, &shared, &own].concat())
    };
    let _first = node(0, &["--init", "--autosharding"]);
    let _second = node(1, &["--join", &ports[1]]);
    let at = ["--assigners", &ports[0]];
    let operate = |args: &[&str], input: &str| {
        run_with(&[args, &at, &["--token-file", &token("operators")]].concat(), input)
    };
    for job in ["carts", "sessions"] {
        let spec = format!("name: {job}\n");
        until("the job to be made", || {
            operate(&["job", "apply", "-"], &spec).status.success().then_some(())
        });
    }
    let secret = operate(&["config", "set", "routes/sessions", "-"], "the-secret: 1\n");
    assert_success(&secret);
    let task_port = &ports[8];
    let task = [
        "demo",
        "task",
        "--job",
        "sessions",
        "--name",
        "sess-0",
        "--listen",
        "127.0.0.1:0",
        "--watch-listen",
        task_port,
    ];
    let _task = start(&[&task[..], &at].concat(), "sessions");
    let distributor = ["distributor", "--listen", &ports[4], "--job", "carts,sessions"];
    let _distributor =
        start(&[&distributor[..], &["--upstream", &ports[0]], &shared].concat(), "proxies");
    let proxy = [
        "proxy", "--job", "sessions", "--key", "path:1", "--listen", &ports[5], "--admin",
        &ports[6],
    ];
    let _proxy =
        start(&[&proxy[..], &["--watch-listen", &ports[7]], &at, &shared].concat(), "proxies");
    until("the sessions to be served", || {
        ask(ports[5].parse().unwrap(), "PUT", "/kv/k", "1")
            .filter(|response| response.status == 204)
    });

    let audit = || text(&operate(&["audit", "--json"], "").stdout);
    until("the second node to join", || audit().contains("add node").then_some(()));
    let pause =
        ["pause", "add", "--job", "sessions", "--for", "10m", "--why", "the-secret", "--json"];
    let pause: Value = serde_json::from_slice(&operate(&pause, "").stdout).unwrap();
    let pause = pause["pause"].as_str().unwrap().trim_start_matches('p').parse().unwrap();
    let plan = ["job", "plan", "-", "--json"];
    let plan = operate(&plan, "{name: sessions, churn_budget: 7%}").stdout;
    let plan: Value = serde_json::from_slice(&plan).unwrap();
    let plan = plan["plan"].as_str().unwrap();
    let before = audit();
    let carts = fs::read_to_string(token("carts")).unwrap();
    let carts = carts.trim();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let attach = pb::Attach { job: "sessions".into(), session: 1, ..Default::default() };
    let attach = pb::session_request::Request::Attach(attach);
    let attach = pb::SessionRequest { request: Some(attach) }.encode_to_vec();
    let calls = all_calls().into_iter().map(|path| (message_for(&path, pause, plan), path));
    let calls: Vec<_> = calls.chain([(attach, "Tasks/Session".to_owned())]).collect();
    let is_silent = |received: &str| {
        ["sess-0", "the-secret", "evil"].iter().all(|theirs| !received.contains(theirs))
    };
    for port in [0, 1, 2, 3, 4, 7, 8] {
        for (message, path) in &calls {
            let received = runtime.block_on(call(&ports[port], path, message.clone(), carts));
            let status = received
                .split("\"grpc-status\": \"")
                .nth(1)
                .and_then(|rest| rest.split('"').next());
            let status = status.unwrap_or_else(|| panic!("{path} at {port}: {received}"));
            let home = match path.split('/').next() {
                Some("Peer") => Some(1),
                Some("Limits") => Some(7),
                Some("Transfers") => Some(8),
                // Only gates and tasks with a `Keyed<T>` have these.
                Some("Carry" | "KeyCalls") => None,
                _ => Some(0),
            };
            let is_refused = status == PERMISSION_DENIED
                || (status == UNIMPLEMENTED && Some(port) != home)
                || OTHER_STATUSES.contains(&(path, status));
            assert!(is_refused && is_silent(&received), "{path} at {port}: {received}");
        }
    }
    let report = http::Request::post(format!("http://{}/api/v1/jobs/sessions/load", ports[4]));
    let report = report.header("authorization", format!("Bearer {carts}")).body(Body::empty());
    let received = runtime.block_on(exchange(&ports[4], report.unwrap()));
    assert!(received.starts_with("403"), "{received}");
    let watch = "google.cloud.autosharding.v1.AutoshardingService/WatchShardingAssignment";
    let first = crate::autosharding::first_message("sessions", 0).encode_to_vec();
    let received = runtime.block_on(call(&ports[0], watch, first, carts));
    assert!(received.contains(&format!("\"grpc-status\": \"{PERMISSION_DENIED}\"")), "{received}");
    for (path, status, at) in [
        ("/api/v1/jobs/sessions/watch", "403", &[0, 2, 4, 7][..]),
        ("/api/v1/jobs/sessions/owner?key=k", "403", &[0, 2, 4, 7]),
        ("/api/jobs/sessions/tasks/sess-0/may-restart", "403", &[0, 2]),
        ("/ui/api/events?job=sessions", "403", &[0, 2]),
        ("/ui/api/explain?job=sessions&key=k", "403", &[0, 2]),
    ] {
        for port in at {
            let request = http::Request::get(format!("http://{}{path}", ports[*port]))
                .header("authorization", format!("Bearer {carts}"));
            let request = request.body(Body::empty()).unwrap();
            let received = runtime.block_on(exchange(&ports[*port], request));
            assert!(received.starts_with(status), "{path} at {port}: {received}");
        }
    }
    assert_eq!(audit(), before, "nothing has changed");

    // These calls do not name the other team's job, so their answers must not either.
    for path in ["Admin/EndPause", "Admin/ApplyPlan"] {
        let received =
            runtime.block_on(call(&ports[0], path, message_for(path, pause, plan), carts));
        assert!(!received.contains("sessions"), "{path}: {received}");
    }
    let shown = |command: &str, caller: &str| {
        text(&run(&[&[command, "--token-file", &token(caller)][..], &at].concat()).stdout)
    };
    assert!(shown("status", "operators").contains("paused"));
    assert!(!shown("status", "carts").contains("paused"));
    let proxies = fs::read_to_string(token("proxies")).unwrap();
    until("the alarm about the other team's document", || {
        let rejects = message_for("Proxies/Stand", pause, plan);
        runtime.block_on(call(&ports[0], "Proxies/Stand", rejects, proxies.trim()));
        shown("check", "operators").contains("documents_rejected").then_some(())
    });
    assert!(!shown("check", "carts").contains("documents_rejected"));

    // The team does what it may.
    let own = |args: &[&str], input: &str| {
        run_with(&[args, &at, &["--token-file", &token("carts")]].concat(), input)
    };
    for (args, input) in [
        (&["job", "apply", "-"][..], "{name: carts, churn_budget: 7%}"),
        (&["config", "set", "routes/carts", "-"], "a: 1\n"),
        (&["purge", "http://carts.example/"], ""),
    ] {
        let done = own(args, input);
        assert!(done.status.success(), "{args:?}: {}", text(&done.stderr));
    }
    let jobs =
        json(&["job", "list", "--json", "--assigners", &ports[2], "--token-file", &token("carts")]);
    assert_eq!(jobs.as_array().unwrap().len(), 1, "{jobs}");
}

/// A node with an access file for the teams `carts` and `sessions`, and their jobs.
struct TeamNode {
    dir: Folder,
    port: String,
    _node: Process,
}

impl TeamNode {
    fn start() -> Self {
        let dir = Folder::new();
        let folder = dir.path("access");
        let creation =
            run(&["access", "init", "--dir", &folder, "--job", "carts", "--job", "sessions"]);
        assert_success(&creation);
        let [port, peer] = <[u16; 2]>::try_from(free_ports(2)).unwrap();
        let port = local(port).to_string();
        let peer = local(peer).to_string();
        let access = ["--init", "--access-file", &dir.path("access/access.yaml")];
        let token = ["--token-file", &dir.path("access/nodes.token")];
        let node = spawn_node(&port, &peer, &dir.path("data"), &[&access[..], &token].concat());
        let started = Self { dir, port, _node: node };
        for job in ["carts", "sessions"] {
            until("the job to be made", || {
                let spec = format!("name: {job}\n");
                let creation = started.run("operators", &["job", "apply", "-"], &spec);
                creation.status.success().then_some(())
            });
        }
        started
    }

    fn token(&self, caller: &str) -> String {
        self.dir.path(&format!("access/{caller}.token"))
    }

    /// Runs a command as this caller.
    fn run(&self, caller: &str, command: &[&str], input: &str) -> Output {
        let access = ["--assigners", &self.port, "--token-file", &self.token(caller)];
        run_with(&[command, &access].concat(), input)
    }

    /// Starts a process as this caller.
    fn spawn(&self, caller: &str, command: &[&str]) -> Process {
        let access = ["--assigners", &self.port, "--token-file", &self.token(caller)];
        Process::start(&[command, &access].concat())
    }
}

#[test]
fn a_task_does_not_get_the_address_of_another_team() {
    let node = TeamNode::start();
    let address = free_address().to_string();
    let task = ["demo", "task", "--job", "sessions", "--name", "sess-0", "--listen", &address];
    let _task = node.spawn("sessions", &task);
    let tasks = |job: &str| text(&node.run("operators", &["task", "list", job], "").stdout);
    until("the task to register", || tasks("sessions").contains("sess-0").then_some(()));

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let register = |caller: &str| {
        let token = fs::read_to_string(node.token(caller)).unwrap();
        let message = registration("carts", &address);
        runtime.block_on(call(&node.port, "Tasks/Session", message, token.trim()))
    };
    let refused = register("carts");
    let why = format!("address {address} belongs to a task of job sessions");
    assert!(refused.contains(&why), "{refused}");
    let check = text(&node.run("operators", &["check"], "").stdout);
    assert!(check.contains("for carts belongs to a task of sessions"), "{check}");
    // One process may serve both jobs, if its caller may.
    let taken = register("operators");
    assert!(!taken.contains("belongs to") && tasks("carts").contains("evil"), "{taken}");
}

#[test]
fn the_job_of_another_team_is_refused_and_not_called_missing() {
    let node = TeamNode::start();
    for command in [
        &["job", "get", "sessions"][..],
        &["job", "history", "sessions"],
        &["job", "delete", "sessions"],
        &["assignment", "show", "sessions"],
        &["task", "list", "sessions"],
        // The answer does not tell whether a job exists.
        &["job", "get", "unknown"],
    ] {
        let refused = node.run("carts", command, "");
        let why = text(&refused.stderr);
        assert_eq!(refused.status.code(), Some(2), "{command:?}: {why}");
        assert!(why.contains("needs the permission `call "), "{command:?}: {why}");
    }
    let check = text(&node.run("operators", &["check"], "").stdout);
    assert!(check.contains("call sessions"), "{check}");
    assert_eq!(node.run("operators", &["job", "get", "unknown"], "").status.code(), Some(1));
}

#[test]
fn a_proxy_without_its_right_says_what_does_not_work() {
    let node = TeamNode::start();
    let [listen, admin] = <[u16; 2]>::try_from(free_ports(2)).unwrap();
    let config = format!(
        "{{listen: '{}', admin: '{}', documents: {{cache: documents}}, routes: [{{job: carts}}]}}",
        local(listen),
        local(admin)
    );
    let proxy = node.spawn("carts", &["proxy", "--config", &node.dir.write("proxy.yaml", &config)]);
    for expected in ["pauses have no effect here", "new documents and purges have no effect here"] {
        proxy.until_logged(expected);
    }
    let pause = ["pause", "add", "--job", "carts", "--for", "1m", "--why", "x"];
    assert!(node.run("operators", &pause, "").status.success());
    let pauses = node.run("operators", &["pause", "list", "--json"], "").stdout;
    let pauses: Value = serde_json::from_slice(&pauses).unwrap();
    assert_eq!(pauses[0]["progress"]["proxies"], 0, "{pauses}");
}
