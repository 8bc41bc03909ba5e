//! An agent registers the pods of a Kubernetes service. The API server is a real one without nodes,
//! so the test writes the EndpointSlices itself. Nobody contacts the pods: the health check has an
//! address of its own.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_tests::cluster::Cluster;
use mandoline_tests::command::{mandoline, text};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::{needed_path, repository_path};
use mandoline_tests::process::Process;
use mandoline_tests::wait::TEST_TIMEOUT;
use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::agent::{ANY, PlainServer};
use crate::callers::{at_rest, bytes_of, kv};

/// A Kubernetes API server. Dropping it ends it.
struct Kubernetes {
    programs: PathBuf,
    folder: TempDir,
    address: String,
    _server: Process,
}

impl Kubernetes {
    fn start() -> Self {
        let programs = needed_path("MANDOLINE_KUBERNETES");
        let folder = tempfile::tempdir().unwrap();
        let script = repository_path("tests/kubernetes/api-server");
        let mut command = Command::new(script);
        command.arg(folder.path());
        let mut server = Process::spawn(command);
        let address = server.line("https://");
        Self { programs, folder, address, _server: server }
    }

    fn kubectl(&self, args: &[&str], input: &str) -> String {
        let mut command = Command::new(self.programs.join("kubectl"));
        command.arg("--kubeconfig").arg(self.folder.path().join("kubeconfig"));
        command.arg("--cache-dir").arg(self.folder.path().join("cache")).args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Writes the slice of the service `kv`: each pod, and whether it terminates.
    fn set_pods(&self, pods: &[(&str, bool)]) {
        let endpoints = pods.iter().zip(1..).map(|((name, terminating), number)| {
            json!({
                "addresses": [format!("192.0.2.{number}")],
                "conditions": {"ready": !terminating, "serving": true, "terminating": terminating},
                "targetRef": {"kind": "Pod", "name": name, "uid": format!("uid-of-{name}")},
            })
        });
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": "kv-1", "labels": {"kubernetes.io/service-name": "kv"}},
            "ports": [{"name": "http", "port": 9000}, {"name": "admin", "port": 9001}],
            "endpoints": endpoints.collect::<Vec<_>>(),
        });
        self.kubectl(&["apply", "-f", "-"], &slice.to_string());
    }

    /// Starts an agent with a service account of the cluster.
    fn agent(&self, cluster: &Cluster, service: &str, health: &str) -> Process {
        let account = self.folder.path().join("account");
        let assigner = cluster.addresses()[0].to_string();
        let mut command =
            mandoline(&["agent", "--job", "kv", "--assigners", &assigner, "--every", "100ms"]);
        command.args(["--endpoint-slices", service, "--port", "http", "--health", health]);
        command.arg("--service-account").arg(account);
        let (host, port) = self.address.rsplit_once(':').unwrap();
        command.env("KUBERNETES_SERVICE_HOST", host).env("KUBERNETES_SERVICE_PORT", port);
        Process::spawn(command)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a Kubernetes API server"]
async fn the_pods_of_a_service_are_tasks() {
    let kubernetes = Kubernetes::start();
    let cluster = cluster_with_job(1, &kv()).await;
    let server = PlainServer::start("any", ANY).await;
    let health = format!("http://{}/livez", server.listed().trim_start_matches("any="));

    // The account has no right yet. The message has the rule that it needs.
    kubernetes.kubectl(&["create", "serviceaccount", "agent"], "");
    let account = kubernetes.folder.path().join("account");
    std::fs::create_dir(&account).unwrap();
    std::fs::copy(kubernetes.folder.path().join("ca.pem"), account.join("ca.crt")).unwrap();
    std::fs::write(account.join("token"), kubernetes.kubectl(&["create", "token", "agent"], ""))
        .unwrap();
    let mut agent = kubernetes.agent(&cluster, "default/kv", &health);
    let forbidden = "the API server answers 403 Forbidden: endpointslices.discovery.k8s.io";
    let event = agent.event("Cannot follow the service", &[("problem", forbidden)]);
    let (_, advice) = event["problem"].as_str().unwrap().split_once("service account: ").unwrap();
    let role = format!(
        "apiVersion: rbac.authorization.k8s.io/v1\nkind: Role\nmetadata: {{name: agent}}\nrules:\n- {advice}"
    );
    kubernetes.kubectl(&["apply", "-f", "-"], &role);
    let bind = ["create", "rolebinding", "agent", "--role=agent", "--serviceaccount=default:agent"];
    kubernetes.kubectl(&bind, "");
    agent.event("Not all pods", &[("problem", "it does not exist, or has no EndpointSlices")]);

    kubernetes.set_pods(&[("kv-0", false), ("kv-1", false), ("kv-2", false)]);
    cluster.served("kv", 3, TEST_TIMEOUT).await.unwrap();
    // A new label changes nothing. The agent sees it before the pod that terminates.
    kubernetes.kubectl(&["label", "endpointslice", "kv-1", "colour=blue"], "");
    kubernetes.set_pods(&[("kv-0", true), ("kv-1", false), ("kv-2", false)]);
    agent.event("Task is drained", &[("task", "kv-0")]);
    assert_eq!(agent.stderr().matches("is leaving").count(), 1, "{}", agent.stderr());

    // Another agent takes over, and each pod keeps its keys.
    let clerk = mandoline::Clerk::builder("kv").sources(cluster.addresses()).start().unwrap();
    at_rest(&clerk, 2).await;
    let old_sessions = clerk.assignment().unwrap().tasks.clone();
    let owners = || -> BTreeMap<usize, String> {
        (0..200).map(|key| (key, clerk.route(&bytes_of(key)).unwrap().name().to_string())).collect()
    };
    let before = owners();
    assert!(before.values().all(|owner| owner != "kv-0"), "{before:?}");
    let mut next = kubernetes.agent(&cluster, "default/kv", &health);
    next.event(
        "Task is not registered",
        &[("why", "task kv-1 is still registered at 192.0.2.2:9000")],
    );
    agent.signal(Signal::TERM);
    assert_eq!(agent.ended(), Some(0), "{}", agent.stderr());
    next.event("Task is registered", &[("task", "kv-1")]);
    next.event("Task is registered", &[("task", "kv-2")]);
    // A new session gets its slices one generation after it registers.
    let is_taken_over = |known: &Option<Arc<Assignment>>| {
        let Some(known) = known else { return false };
        old_sessions.keys().all(|old| !known.tasks.contains_key(old))
            && known.slices.iter().all(|(_, slice)| !slice.replicas.as_slice().is_empty())
    };
    timeout(TEST_TIMEOUT, clerk.changes().wait_for(is_taken_over)).await.unwrap().unwrap();
    assert_eq!(owners(), before);
}

#[test]
fn an_agent_outside_of_a_cluster_says_what_it_needs() {
    for (args, expected) in [
        (&["--endpoint-slices", "default/kv"][..], "KUBERNETES_SERVICE_HOST is not set"),
        (
            &["--endpoint-slices", "kv"],
            "\"kv\" is no service: give NAMESPACE/SERVICE, such as default/kv",
        ),
        (&["--dns", "kv:1", "--port", "http"], "--port needs --endpoint-slices"),
    ] {
        let mut command = mandoline(&[&["agent", "--job", "kv"], args].concat());
        let bad = command.env_remove("KUBERNETES_SERVICE_HOST").output().unwrap();
        assert_eq!(bad.status.code(), Some(2), "{args:?}");
        assert!(text(&bad.stderr).contains(expected), "{args:?}: {}", text(&bad.stderr));
    }
}
