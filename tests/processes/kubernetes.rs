//! Runs the binary as the manifests of `deploy/kubernetes` and the hook in `docs/kubernetes.md` do.
//! `tests/kubernetes/run` checks the manifests themselves, and the chart that they come from.

use std::path::Path;
use std::time::Duration;

use mandoline_core::model::spec::JobSpec;
use mandoline_proto::pb::{JobStatus, TaskStatus};
use mandoline_tests::cluster::Cluster;
use mandoline_tests::command::{assert_success, mandoline, run, run_with, text};
use mandoline_tests::http::until_ready;
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::repository_path;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::TEST_TIMEOUT;
use serde_json::Value;
use tokio::time::Instant;

fn read(name: &str) -> String {
    let path = repository_path(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn parse(yaml: &str) -> Value {
    serde_saphyr::from_str(yaml).unwrap_or_else(|error| panic!("{error}: {yaml}"))
}

/// Returns the object of this kind and name.
fn object(kind: &str, name: &str) -> Value {
    let files = ["assigners", "policies", "proxy", "tasks"];
    let texts = files.map(|file| read(&format!("deploy/kubernetes/{file}.yaml")));
    let mut objects = texts.iter().flat_map(|text| text.split("\n---\n")).map(parse);
    let found = objects.find(|one| one["kind"] == kind && one["metadata"]["name"] == name);
    found.unwrap_or_else(|| panic!("there is no {kind} {name}"))
}

/// Returns a list of strings.
fn words(list: &Value) -> Vec<String> {
    let list = list.as_array().unwrap_or_else(|| panic!("{list} is no list"));
    list.iter().map(|word| word.as_str().expect("a word is a text").to_owned()).collect()
}

/// Returns the token file of a pod's caller, in the folder of `mandoline access init`.
fn token_file(object: &Value, folder: &Path) -> String {
    let volumes = object["spec"]["template"]["spec"]["volumes"].as_array().expect("it has some");
    let access = volumes.iter().find(|volume| volume["name"] == "access").expect("it has a token");
    let mut sources = access["projected"]["sources"].as_array().expect("it has some").iter();
    let secret = sources.find_map(|source| source["secret"]["name"].as_str());
    let caller = secret.and_then(|name| name.strip_suffix("-token")).expect("a caller's secret");
    folder.join(format!("{caller}.token")).display().to_string()
}

/// Returns the arguments of a task's hook, from the manifest and from the documentation.
fn hooks() -> [Vec<String>; 2] {
    let manifest = object("StatefulSet", "kv");
    let page = read("docs/kubernetes.md");
    let blocks = page.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
    let shown = blocks.map(parse).find(|block| !block["spec"]["containers"].is_null());
    let containers = [
        manifest["spec"]["template"]["spec"]["containers"][0].clone(),
        shown.expect("the page shows the hook")["spec"]["containers"][0].clone(),
    ];
    containers.map(|container| {
        let command = words(&container["lifecycle"]["preStop"]["exec"]["command"]);
        assert!(command[0].ends_with("mandoline"), "{command:?}");
        command[1..].to_vec()
    })
}

/// Returns the number of a task's slices, if the task is known.
fn slices(job: &JobStatus, name: &str) -> Option<u64> {
    let has_name = |status: &&TaskStatus| {
        let info = status.task.as_ref().and_then(|task| task.info.as_ref());
        info.is_some_and(|info| info.name == name)
    };
    job.tasks.iter().find(has_name).map(|status| status.slices)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_hook_of_a_task_ends_when_it_has_no_slices_or_after_its_time() {
    let spec = JobSpec {
        balance_every: Duration::from_millis(200),
        ..JobSpec::new("kv".parse().unwrap())
    };
    let cluster = cluster_with_job(1, &(&spec).into()).await;
    let assigner = cluster.nodes[0].client.to_string();
    let hook = |words: &[String], task: &str| {
        let mut command = mandoline(&words.iter().map(String::as_str).collect::<Vec<_>>());
        command.env("MANDOLINE_ASSIGNERS", &assigner).env("MANDOLINE_NAME", task);
        command.output().expect("the binary starts")
    };
    let _other = cluster.start_task("kv-1").unwrap();
    for words in hooks() {
        let mut task = cluster.start_task("kv-0").unwrap();
        let poll = async |cluster: &Cluster| {
            let job = cluster.served("kv", 2, TEST_TIMEOUT).await.ok()?;
            (slices(&job, "kv-0")? > 0).then_some(())
        };
        cluster.until("the task to have slices", TEST_TIMEOUT, poll).await.unwrap();
        let ended = hook(&words, "kv-0");
        assert!(ended.status.success(), "{words:?}: {}", text(&ended.stderr));
        let job = cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
        assert_eq!(slices(&job, "kv-0"), Some(0));
        // The task gets SIGTERM with no slices left.
        task.process.terminate().unwrap();
        assert!(task.process.wait_ended(TEST_TIMEOUT).await.unwrap().success());
        cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();

        // The last task has no other to take over its slices.
        let limit = words.iter().position(|word| word.starts_with("--within="));
        let mut short = words.clone();
        short[limit.expect("it has a limit")] = "--within=1s".to_owned();
        let began = Instant::now();
        assert_eq!(hook(&short, "kv-1").status.code(), Some(1));
        assert!(began.elapsed() >= Duration::from_secs(1), "{:?}", began.elapsed());
        assert_success(&run(&["task", "undrain", "kv-1", "--assigners", &assigner]));
    }
}

#[test]
fn assigners_start_all_at_once_and_each_caller_has_its_own_rights() {
    // The nodes wait for each other. So they must start at the same time, and names must resolve
    // before any node is ready.
    let set = object("StatefulSet", "assigner");
    let service = object("Service", "assigner");
    assert_eq!(set["spec"]["podManagementPolicy"], "Parallel");
    assert_eq!(service["spec"]["publishNotReadyAddresses"], true);

    let folder = tempfile::tempdir().unwrap();
    let access = folder.path().join("access");
    let creation = run(&["access", "init", "--job", "kv", "--dir", access.to_str().unwrap()]);
    assert_success(&creation);
    let container = &set["spec"]["template"]["spec"]["containers"][0];
    let args = words(&container["args"]);
    let ports = free_ports(6);
    // On one machine, the nodes have different ports instead of different names.
    let address_of =
        |index: usize| format!("localhost:{}/{}", ports[2 * index], ports[2 * index + 1]);
    let pods: Vec<Process> = (0..3)
        .map(|index| {
            let mut command = mandoline(&args.iter().map(String::as_str).collect::<Vec<_>>());
            for variable in container["env"].as_array().unwrap() {
                let name = variable["name"].as_str().unwrap();
                // The tests of the chart have certificates, and loopback needs none.
                if name.starts_with("MANDOLINE_TLS_") {
                    continue;
                }
                let value = variable["value"].as_str();
                let value =
                    value.unwrap_or_default().replace("$(POD_NAME)", &format!("assigner-{index}"));
                let value = (0..3).fold(value, |value, pod| {
                    value.replace(&format!("assigner-{pod}.assigner"), &address_of(pod))
                });
                let value = value
                    .replace("0.0.0.0:7400", &local(ports[2 * index]).to_string())
                    .replace("0.0.0.0:7401", &local(ports[2 * index + 1]).to_string())
                    .replace("/access/token", &token_file(&set, &access))
                    .replace("/access/access.yaml", access.join("access.yaml").to_str().unwrap())
                    .replace("/data", &folder.path().join(index.to_string()).display().to_string());
                command.env(name, value);
            }
            Process::spawn(command)
        })
        .collect();
    for index in 0..3 {
        until_ready(local(ports[2 * index]));
    }

    let assigner = local(ports[0]).to_string();
    let call = |(kind, name): (&str, &str), args: &[&str], input: &str| {
        let token = token_file(&object(kind, name), &access);
        run_with(&[args, &["--assigners", &assigner, "--token-file", &token]].concat(), input)
    };
    for spec in ["name: kv", "name: carts"] {
        let applied = call(("Job", "apply-kv"), &["job", "apply", "-"], spec);
        assert_success(&applied);
    }
    for (job, expected) in [("kv", "kv-0"), ("carts", "it needs the permission `serve carts`")] {
        let drain = ["task", "drain", "kv-0", "--job", job];
        let refused = text(&call(("StatefulSet", "kv"), &drain, "").stderr);
        assert!(refused.contains(expected), "{refused}");
    }
    let show = ["assignment", "show", "carts"];
    let shown = call(("Deployment", "proxy"), &show, "");
    assert_success(&shown);
    drop(pods);
}

/// Returns true if a policy lets a pod with this label and namespace reach a port. The policy's own
/// namespace is `default`.
fn admits(policy: &Value, (name, value): (&str, &str), namespace: &str, port: u16) -> bool {
    let peer = |from: &Value| {
        let wanted = &from["namespaceSelector"]["matchLabels"]["kubernetes.io/metadata.name"];
        let is_here = wanted.as_str().unwrap_or("default") == namespace;
        is_here && from["podSelector"]["matchLabels"][name] == value
    };
    let rules = policy["spec"]["ingress"].as_array().expect("a policy has rules");
    rules.iter().any(|rule| {
        let ports = rule["ports"].as_array().expect("a rule has ports");
        let from = rule["from"].as_array().map_or(&[][..], Vec::as_slice);
        ports.iter().any(|one| one["port"] == port) && from.iter().any(peer)
    })
}

/// The fields that Kubernetes lets nobody change, and those by which clients find a service.
/// Without them, an installation of an earlier version cannot be updated, or loses its disks.
const INSTALLED: [(&str, &str, &str, &str); 13] = [
    ("StatefulSet", "assigner", "selector", "{matchLabels: {app: assigner}}"),
    ("StatefulSet", "assigner", "serviceName", "assigner"),
    ("StatefulSet", "assigner", "podManagementPolicy", "Parallel"),
    (
        "StatefulSet",
        "assigner",
        "volumeClaimTemplates",
        "[{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}}]",
    ),
    ("StatefulSet", "kv", "selector", "{matchLabels: {app: kv}}"),
    ("StatefulSet", "kv", "serviceName", "kv"),
    ("StatefulSet", "kv", "podManagementPolicy", "Parallel"),
    ("Deployment", "proxy", "selector", "{matchLabels: {app: proxy}}"),
    ("Service", "assigner", "clusterIP", "None"),
    ("Service", "assigner", "ports", "[{name: clients, port: 7400}, {name: peers, port: 7401}]"),
    ("Service", "kv", "clusterIP", "None"),
    ("Service", "kv", "ports", "[{name: http, port: 9000}]"),
    ("Service", "proxy", "ports", "[{name: http, port: 80, targetPort: http}]"),
];

#[test]
fn an_earlier_installation_can_be_updated() {
    for (kind, name, field, value) in INSTALLED {
        assert_eq!(object(kind, name)["spec"][field], parse(value), "{kind} {name}: {field}");
    }
}

#[test]
fn prometheus_in_a_namespace_of_its_own_reaches_the_metrics() {
    let prometheus = ("app.kubernetes.io/name", "prometheus");
    for (name, port) in [("assigner", 7400), ("proxy", 7480)] {
        let policy = object("NetworkPolicy", name);
        assert!(admits(&policy, prometheus, "monitoring", port), "{name}");
        assert!(admits(&policy, ("mandoline", "metrics"), "default", port), "{name}");
        for other in [("app.kubernetes.io/name", "shop"), ("mandoline", "metrics")] {
            assert!(!admits(&policy, other, "monitoring", port), "{name}: {other:?}");
        }
        assert!(!admits(&policy, prometheus, "shop", port), "{name}");
    }
}

#[test]
fn the_files_in_the_manifests_are_accepted() {
    let jobs = object("ConfigMap", "jobs");
    let spec = jobs["data"]["kv.yaml"].as_str().unwrap();
    let checked = run_with(&["job", "validate", "-"], spec);
    assert_success(&checked);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("proxy.yaml");
    let config = object("ConfigMap", "proxy");
    std::fs::write(&file, config["data"]["proxy.yaml"].as_str().unwrap()).unwrap();
    assert_success(&run(&["proxy", "check", file.to_str().unwrap()]));
}
