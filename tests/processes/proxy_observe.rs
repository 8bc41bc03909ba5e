//! What operators see of a proxy and its requests: the log, metrics, the page and explanations. All
//! come from one real process that shards a job.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use mandoline_core::model::spec::JobSpec;
use mandoline_tests::cluster::{Cluster, TaskProcess};
use mandoline_tests::command::{run, text};
use mandoline_tests::http::{ask, metrics_page, until_ready};
use mandoline_tests::jobs::cluster_with_task;
use mandoline_tests::paths::program;
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::{Pid, Signal};
use serde_json::Value;

/// Waits until a log has this many lines, and returns them.
fn lines(path: &Path, count: usize) -> Vec<String> {
    until(&format!("{count} lines in {}", path.display()), || {
        let text = fs::read_to_string(path).ok()?;
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        (lines.len() >= count).then_some(lines)
    })
}

fn get(address: SocketAddr, target: &str) -> (u16, String) {
    let response = ask(address, "GET", target, "").unwrap();
    (response.status, response.head)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_proxy_tells_of_its_requests_is_of_one_piece() {
    let scene = Scene::start().await;
    let key = scene.a_request_has_the_same_records_everywhere();
    scene.an_explanation_predicts_the_outcome(&key);
    scene.a_refusal_has_one_reason();
    scene.the_page_has_a_form_for_programs();
    scene.a_changed_log_still_has_failures();
}

/// A proxy with one task. It writes an access log.
struct Scene {
    process: Process,
    listen: SocketAddr,
    admin: SocketAddr,
    log: PathBuf,
    task: TaskProcess,
    cluster: Cluster,
}

impl Scene {
    async fn start() -> Self {
        let (cluster, task) =
            cluster_with_task(&(&JobSpec::new("kv".parse().unwrap())).into()).await;
        let [listen, admin] = free_addresses();
        let config = cluster.dir().join("proxy.yaml");
        let log = cluster.dir().join("access.log");
        fs::write(&config, yaml(&cluster, listen, admin, &log, "format: json")).unwrap();
        let process = Process::start(&["proxy", "--config", &config.display().to_string()]);
        until_ready(admin);
        Self { process, listen, admin, log, task, cluster }
    }

    fn config(&self) -> PathBuf {
        self.cluster.dir().join("proxy.yaml")
    }

    fn metrics(&self) -> String {
        metrics_page(self.admin)
    }

    /// Explains a request for this path, with further options.
    fn explain(&self, path: &str, more: &[&str]) -> Output {
        let url = format!("http://{}{path}", self.listen);
        run(&[&["proxy", "explain", "--url", &url], more].concat())
    }

    /// Sends one request, checks every record of it, and returns its key.
    fn a_request_has_the_same_records_everywhere(&self) -> String {
        let stored = ask(self.listen, "PUT", "/kv/apple", "red").unwrap();
        assert!(stored.status < 300, "{stored:?}");
        let entry: Value = serde_json::from_str(&lines(&self.log, 1)[0]).unwrap();
        assert_eq!(
            (&entry["route"], &entry["method"]),
            (&"carts".into(), &"PUT".into()),
            "{entry}"
        );
        assert_eq!(entry["upstream"], self.task.address.to_string().as_str(), "{entry}");
        assert_eq!(
            (&entry["tries"], &entry["outcome"]),
            (&1.into(), &"answered".into()),
            "{entry}"
        );
        let metrics = self.metrics();
        for line in [
            "mandoline_proxy_route_requests_total{route=\"carts\",outcome=\"answered\",status=\"2xx\"} 1",
            "mandoline_proxy_access_log_lines_total 1",
        ] {
            assert!(metrics.contains(line), "{line} in {metrics}");
        }
        entry["key"].as_str().unwrap().to_owned()
    }

    fn an_explanation_predicts_the_outcome(&self, key: &str) {
        let by_proxy = ["--proxy", &self.admin.to_string()];
        let explained = text(&self.explain("/kv/apple", &by_proxy).stdout);
        for word in ["carts", &self.task.address.to_string(), "nothing holds it"] {
            assert!(explained.contains(word), "{word} in {explained}");
        }
        let explanation = self.explain("/kv/apple", &[&by_proxy[..], &["-o", "json"]].concat());
        let explanation: Value = serde_json::from_slice(&explanation.stdout).unwrap();
        assert!(explanation.to_string().contains(key), "{key} in {explanation}");
        let (_, head) = get_explained(self.listen, "/kv/apple");
        assert!(head.contains(&format!("route=\"carts\"; key={key}; owner=")), "{head}");
        // With only the file, and no running proxy, `explain` shows as much as it can.
        let by_file = self.explain("/kv/apple", &["--config", self.config().to_str().unwrap()]);
        assert!(text(&by_file.stdout).contains("carts"), "{}", text(&by_file.stderr));
    }

    /// The reason is the same in the log and in the explanation.
    fn a_refusal_has_one_reason(&self) {
        let (status, _) = get(self.listen, "/kv/secret/x");
        assert_eq!(status, 400);
        let refused: Value = serde_json::from_str(&lines(&self.log, 3)[2]).unwrap();
        let why = refused["reason"].as_str().unwrap();
        assert!(why.contains("x-nobody-sends"), "{refused}");
        let explained = self.explain("/kv/secret/x", &["--proxy", &self.admin.to_string()]);
        assert!(text(&explained.stdout).contains(why), "{}", text(&explained.stdout));
    }

    fn the_page_has_a_form_for_programs(&self) {
        let (status, head) = get(self.admin, "/");
        assert!(status == 200 && head.contains("text/html"), "{head}");
        let state = ask(self.admin, "GET", "/api/state", "").unwrap().body;
        let state: Value = serde_json::from_str(&state).unwrap();
        let carts = state["routes"].as_array().unwrap().iter().find(|one| one["route"] == "carts");
        assert_eq!(carts.unwrap()["answered"], 2, "{state}");
    }

    /// Changes the log's format, sets its sample share to zero, and moves the file away. The old
    /// lines stay, and failures are still logged.
    fn a_changed_log_still_has_failures(self) {
        fs::rename(&self.log, self.log.with_extension("1")).unwrap();
        let log_as = "format: '{status} {path} {reason}', share: 0%";
        let file = yaml(&self.cluster, self.listen, self.admin, &self.log, log_as);
        fs::write(self.config(), file).unwrap();
        self.process.signal(Signal::HUP);
        until("the file to be read", || {
            self.metrics().contains("mandoline_proxy_reloads_total 1").then_some(())
        });
        for _ in 0..20 {
            assert_eq!(get(self.listen, "/kv/apple").0, 200);
        }
        drop(self.task);
        let failed = until("a request to fail", || {
            let (status, _) = get(self.listen, "/kv/apple");
            (status >= 500).then_some(status)
        });
        let written = lines(&self.log, 1);
        assert!(
            written.iter().all(|line| line.contains(&format!("{failed} /kv/apple"))),
            "{written:?}"
        );
    }
}

/// Returns the proxy's file, with this form of the access log.
fn yaml(
    cluster: &Cluster,
    listen: SocketAddr,
    admin: SocketAddr,
    log: &Path,
    log_as: &str,
) -> String {
    format!(
        "listen: {listen}
admin: {admin}
assigners: ['{}']
routes:
  - {{name: carts, path: /kv/*, job: kv, key: path:1}}
  - {{name: refused, path: /kv/secret/*, job: kv, key: header:x-nobody-sends}}
access_log: {{to: {}, {log_as}}}
debug: {{networks: ['127.0.0.1']}}
",
        cluster.addresses()[0],
        log.display(),
    )
}

/// Sends a request that asks for its own explanation.
fn get_explained(address: SocketAddr, target: &str) -> (u16, String) {
    use std::io::{Read, Write};

    let mut stream = std::net::TcpStream::connect(address).unwrap();
    write!(
        stream,
        "GET {target} HTTP/1.1\r\nhost: {address}\r\nmandoline-explain: 1\r\nconnection: close\r\n\r\n"
    )
    .unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    let response = text(&response);
    let status = response.split(' ').nth(1).unwrap().parse().unwrap();
    (status, response)
}

#[test]
fn a_proxy_whose_log_nobody_reads_any_more_stops_when_told_to() {
    let words = ["proxy", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--workers", "1"];
    let mut proxy =
        std::process::Command::new(program()).args(words).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(proxy.stderr.take().unwrap()).lines();
    assert!(log.any(|line| line.unwrap().starts_with("proxy: requests for")));
    drop(log);
    rustix::process::kill_process(Pid::from_child(&proxy), Signal::TERM).unwrap();
    let ended = until("the proxy to end", || proxy.try_wait().unwrap());
    assert!(ended.code().is_some(), "{ended}");
}
