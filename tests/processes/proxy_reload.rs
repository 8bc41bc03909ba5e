//! A proxy's file changes while the proxy serves. The proxy reloads it after a save, on SIGHUP, or
//! by the admin address. No request fails, and an invalid file changes nothing.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;

use mandoline_core::model::spec::JobSpec;
use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess, TaskProcess};
use mandoline_tests::command::{assert_success, run};
use mandoline_tests::http::{HttpResponse, ask, metrics_page, try_ask};
use mandoline_tests::jobs::cluster_with_task;
use mandoline_tests::paths::repository_path;
use mandoline_tests::ports::{free_addresses, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

/// Changing the zone replaces the clerk each time, and a new clerk has no assignment at first.
const PLAIN: &str = "zone: a\nroutes:\n  - {name: kv, path: /kv/*, job: kv}\n";
const MORE: &str = "zone: b\nroutes:\n  - {name: kv, path: /kv/*, job: kv}\n  - {name: new, path: /new/*, job: kv}\n";
const WRONG: &str = "routes:\n  - {name: kv, path: /kv/*, jbo: kv}\n";

/// The file changes between the proxy's first read and its start. Here the proxy waits for pauses
/// from a silent assigner meanwhile.
#[test]
fn a_file_that_changes_while_the_proxy_starts_comes_into_force() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("proxy.yaml");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let [listen, admin] = free_addresses();
    save(&file, "routes:\n  - {path: /old/*, job: kv}\n");
    let config = file.display().to_string();
    let assigner = silent.local_addr().unwrap().to_string();
    let mut proxy = Process::start(&[
        "proxy",
        "--config",
        &config,
        "--assigners",
        &assigner,
        "--listen",
        &listen.to_string(),
        "--admin",
        &admin.to_string(),
        "--workers",
        "1",
    ]);
    // Before it asks any assigner, the proxy has read the file.
    let _connection = silent.accept().unwrap();
    save(&file, "routes:\n  - {path: /new/*, job: kv}\n");
    proxy.line("proxy: requests for job kv");
    until("the file to be in force", || {
        let response = ask(listen, "GET", "/new/key", "")?;
        (!response.head.contains("destination_not_found")).then_some(())
    });
}

#[test]
fn renewed_certificates_towards_servers_come_into_force_by_themselves() {
    let folder = tempfile::tempdir().unwrap();
    let tls = repository_path("tests/tls");
    let copy =
        |from: &str, to: &str| std::fs::copy(tls.join(from), folder.path().join(to)).unwrap();
    for (from, to) in
        [("authority.pem", "a"), ("authority.pem", "b"), ("node.pem", "c"), ("node.key", "d")]
    {
        copy(from, to);
    }
    let file = folder.path().join("proxy.yaml");
    let ports = free_ports(3);
    let [listen, admin, nobody] = [0, 1, 2].map(|port| local(ports[port]));
    save(
        &file,
        &format!(
            "{{listen: '{listen}', admin: '{admin}', assigners: ['{nobody}'], routes: [{{path: /kv/*, job: kv}}, {{pool: site}}], \
         jobs: {{kv: {{tls: {{ca: a}}}}}}, pools: {{site: {{servers: ['{nobody}'], tls: {{ca: b, cert: c, key: d}}}}}}}}"
        ),
    );
    let proxy = Process::start(&["proxy", "--config", file.to_str().unwrap()]);
    until("the proxy to start", || ask(admin, "GET", "/livez", ""));
    for (reloads, (from, to)) in (1..).zip([("callers.pem", "a"), ("unusable/by-p521.pem", "c")]) {
        copy(from, to);
        let count = || proxy.stderr().matches("Reloaded the configuration").count();
        until("the proxy to reload", || (count() >= reloads).then_some(()));
    }
}

/// Saving a file in place empties it first. Also, people empty files by accident.
#[test]
fn a_file_that_is_emptied_leaves_the_routes_in_force() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("proxy.yaml");
    let ports = free_ports(3);
    let listen = local(ports[0]);
    let admin = local(ports[1]);
    let nobody = local(ports[2]).to_string();
    save(&file, "routes:\n  - {path: /old/*, job: kv}\n");
    let config = file.display().to_string();
    let at = listen.to_string();
    let admin_at = admin.to_string();
    let args = ["--config", &config, "--assigners", &nobody, "--listen", &at, "--admin", &admin_at];
    let mut proxy = Process::start(&[&["proxy"], &args[..]].concat());
    proxy.line("proxy: requests for job kv");
    let routes =
        |path: &str| !ask(listen, "GET", path, "").unwrap().head.contains("destination_not_found");
    assert!(routes("/old/key") && !routes("/new/key"));
    for empty in ["", "# routes:\n#   - {path: /new/*, job: kv}\n"] {
        std::fs::write(&file, empty).unwrap();
        let response = ask(admin, "POST", "/reload", "").unwrap();
        assert!(
            response.status >= 400 && response.body.contains("the file is empty"),
            "{response:?}"
        );
        assert!(routes("/old/key"));
    }
    std::fs::write(&file, "routes:\n  - {path: /new/*, job: kv}\n").unwrap();
    until("the file to be in force", || (routes("/new/key") && !routes("/old/key")).then_some(()));
}

/// Replaces a file atomically, as editors and deployments do.
fn save(path: &Path, text: &str) {
    let beside = path.with_extension("new");
    std::fs::write(&beside, text).unwrap();
    std::fs::rename(&beside, path).unwrap();
}

/// Requests one key after another until told to stop, and counts good answers. Ends with the first
/// bad one.
fn keep_asking(
    proxy: SocketAddr,
    done: Arc<AtomicBool>,
    served: Arc<AtomicU64>,
) -> Result<(), String> {
    let mut n = 0;
    while !done.load(Relaxed) {
        n += 1;
        let response = try_ask(proxy, "PUT", &format!("/kv/key-{n}"), "value")?;
        if response.status >= 300 {
            return Err(format!("{response:?}"));
        }
        served.fetch_add(1, Relaxed);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_reloads_of_a_proxy_fail_no_request() {
    let scene = Scene::start().await;
    let done = Arc::new(AtomicBool::new(false));
    let served = Arc::new(AtomicU64::new(0));
    let callers: Vec<_> = (0..2)
        .map(|_| {
            let done = Arc::clone(&done);
            let served = Arc::clone(&served);
            let proxy = scene.proxy.address;
            thread::spawn(move || keep_asking(proxy, done, served))
        })
        .collect();
    scene.takes_good_files(&served);
    scene.refuses_bad_files();
    let before = served.load(Relaxed);
    until("requests after all that", || (served.load(Relaxed) > before + 10).then_some(()));

    done.store(true, Relaxed);
    for caller in callers {
        caller.join().unwrap().unwrap();
    }
    assert_eq!(scene.number("mandoline_proxy_requests_failed_total"), 0);
    scene.still_follows_pauses();
}

/// A proxy with a file, and one task.
struct Scene {
    proxy: ProxyProcess,
    file: PathBuf,
    _task: TaskProcess,
    cluster: Cluster,
}

impl Scene {
    async fn start() -> Self {
        let (cluster, task) =
            cluster_with_task(&(&JobSpec::new("kv".parse().unwrap())).into()).await;
        let file = cluster.dir().join("proxy.yaml");
        save(&file, PLAIN);
        let flags = vec!["--config".to_owned(), file.display().to_string()];
        let options = ProxyOptions { flags, ..ProxyOptions::default() };
        let proxy = cluster.start_proxy("proxy", options).await.unwrap();
        Self { proxy, file, _task: task, cluster }
    }

    /// Saves the file, and reloads it by the admin address. That answers when the file is in force.
    fn reload(&self, yaml: &str) -> HttpResponse {
        save(&self.file, yaml);
        ask(self.proxy.admin, "POST", "/reload", "").unwrap()
    }

    /// Returns true if the route `new` is in force. The sample task does not know its path either,
    /// but then the answer names the task.
    fn has_new_route(&self) -> bool {
        let response = ask(self.proxy.address, "GET", "/new/key", "").unwrap();
        !response.head.contains("destination_not_found")
    }

    fn number(&self, name: &str) -> u64 {
        let page = metrics_page(self.proxy.admin);
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {name} in {page}")).parse().unwrap()
    }

    /// Reloads after a save, by the admin address, and on SIGHUP.
    fn takes_good_files(&self, served: &AtomicU64) {
        assert!(!self.has_new_route());
        save(&self.file, MORE);
        until("the saved file to be in force", || self.has_new_route().then_some(()));
        for n in 0..98 {
            let (yaml, has_new_route) = if n % 2 == 0 { (PLAIN, false) } else { (MORE, true) };
            let before = served.load(Relaxed);
            let response = self.reload(yaml);
            assert_eq!(response.status, 200, "{response:?}");
            assert_eq!(self.has_new_route(), has_new_route, "reload {n}");
            until("a request after the reload", || (served.load(Relaxed) > before).then_some(()));
        }
        save(&self.file, PLAIN);
        self.proxy.process.signal(Signal::HUP);
        until("the file to be in force after SIGHUP", || (!self.has_new_route()).then_some(()));
        assert!(self.number("mandoline_proxy_reloads_total") >= 100);
    }

    fn refuses_bad_files(&self) {
        let response = self.reload(WRONG);
        assert_eq!(response.status, 422);
        let position = format!("{}:2:29: unknown field \"jbo\"", self.file.display());
        assert!(response.body.contains(&position), "{}", response.body);
        assert!(response.body.contains("did you mean \"job\"?"), "{}", response.body);
        assert_eq!(self.number("mandoline_proxy_reload_last_refused"), 1);
        let response = self.reload(&format!("handover: elsewhere\n{PLAIN}"));
        assert_eq!(response.status, 422);
        assert!(
            response.body.contains("handover cannot change while the proxy runs"),
            "{response:?}"
        );
        // The flag overrides the file, so nothing has changed.
        let response = self.reload(&format!("workers: 7\n{PLAIN}"));
        assert_eq!(response.status, 200, "{response:?}");
        assert_eq!(self.number("mandoline_proxy_reload_last_refused"), 0);
    }

    /// A refused file also leaves the proxy's source of pauses in place. This one has another cache
    /// for pauses, and two routes for the same request.
    fn still_follows_pauses(&self) {
        let elsewhere = self.cluster.dir().join("elsewhere").display().to_string();
        let two = "routes:\n  - {job: kv}\n  - {job: kv}\n";
        let refused = self.reload(&format!("pauses: {{cache: {elsewhere}}}\n{two}"));
        assert_eq!(refused.status, 422);
        let assigners = self.cluster.addresses()[0].to_string();
        let add = ["pause", "add", "--job", "kv", "--for", "10m", "--assigners", &assigners];
        assert_success(&run(&add));
        until("the pause to be in force", || {
            let state = ask(self.proxy.admin, "GET", "/api/state", "").unwrap().body;
            state.contains("\"in_force\":true").then_some(())
        });
    }
}
