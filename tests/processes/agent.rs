//! An agent registers ordinary servers as tasks. Requests reach them through a proxy while they are
//! healthy.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess};
use mandoline_tests::command::{assert_fails, run, text};
use mandoline_tests::http::until_ready;
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::program;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use rustix::process::Signal;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::callers::{Callers, ask, assert_none, bytes_of, kv};

/// An ordinary HTTP server that does not know about keys. It answers any request with its name, and
/// reports its health at /livez.
pub(crate) struct PlainServer {
    name: &'static str,
    address: SocketAddr,
    healthy: Arc<AtomicBool>,
    /// Makes requests fail with 500, while /livez is unchanged.
    pub(crate) fails: Arc<AtomicBool>,
    stop: CancellationToken,
}

impl PlainServer {
    pub(crate) async fn start(name: &'static str, address: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let healthy = Arc::new(AtomicBool::new(true));
        let fails = Arc::new(AtomicBool::new(false));
        let is_healthy = Arc::clone(&healthy);
        let stopped = stop.clone();
        let is_failing = Arc::clone(&fails);
        let serve = async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let healthy = Arc::clone(&is_healthy);
                let stopped = stopped.clone();
                let fails = Arc::clone(&is_failing);
                let response = service_fn(move |request: http::Request<_>| {
                    let _: &hyper::body::Incoming = request.body();
                    let status = match request.uri().path() {
                        "/livez" if !healthy.load(Ordering::Relaxed) => 503,
                        "/livez" => 200,
                        _ if fails.load(Ordering::Relaxed) => 500,
                        _ => 200,
                    };
                    let response = http::Response::builder()
                        .status(status)
                        .header("mandoline-task", name)
                        .header(
                            "mandoline-cost",
                            if request.uri().path() == COSTLY { 50 } else { 1 },
                        )
                        .body(Full::new(Bytes::from_static(name.as_bytes())));
                    std::future::ready(response)
                });
                let connection =
                    http1::Builder::new().serve_connection(TokioIo::new(stream), response);
                drop(tokio::spawn(
                    async move { drop(stopped.run_until_cancelled(connection).await) },
                ));
            }
        };
        let cancellation = stop.clone();
        drop(tokio::spawn(async move { cancellation.run_until_cancelled(serve).await }));
        Self { name, address, healthy, fails, stop }
    }

    pub(crate) fn listed(&self) -> String {
        format!("{}={}", self.name, self.address)
    }
}

impl Drop for PlainServer {
    /// Ends like a crash: the port closes, and open connections break.
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

const UNUSABLE_LIST: &str = "Cannot use the list of servers; the tasks stay as they were";

/// The path whose requests cost fifty times as much as others.
pub(crate) const COSTLY: &str = "/kv/costly";

pub(crate) const ANY: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

pub(crate) fn agent(cluster: &Cluster, args: &[&str]) -> Process {
    let assigners: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let assigners = assigners.join(",");
    let always = [
        "agent",
        "--job",
        "kv",
        "--assigners",
        &assigners,
        "--every",
        "100ms",
        "--list-every",
        "100ms",
    ];
    Process::start(&[&always[..], args].concat())
}

/// Waits until exactly these servers have the keys, and a proxy sends requests to all of them.
async fn answered_by(cluster: &Cluster, proxy: &ProxyProcess, names: &[&str]) {
    let poll = async |_: &Cluster| {
        let mut tasks = vec![];
        let mut connection = None;
        for key in 0..60 {
            let response = ask(&mut connection, proxy.address, "GET", key).await.ok()?;
            tasks.push(response.task.filter(|_| response.status == 200)?);
        }
        tasks.sort();
        tasks.dedup();
        (tasks == names).then_some(())
    };
    cluster.until(&format!("{names:?} to answer"), TEST_TIMEOUT, poll).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_fails_some_checks_gets_its_own_keys_back() {
    let cluster = cluster_with_job(1, &kv()).await;
    let a = PlainServer::start("a", ANY).await;
    let b = PlainServer::start("b", ANY).await;
    let tasks = format!("{},{}", a.listed(), b.listed());
    let _agent = agent(&cluster, &["--tasks", &tasks, "--health", "/livez"]);
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let assigner = cluster.addresses()[0].to_string().parse().unwrap();
    let keys_of_a = || {
        let is_of_a = |key: &u32| {
            let target = format!("/api/v1/jobs/kv/owner?key={key}");
            let response = mandoline_tests::http::ask(assigner, "GET", &target, "").unwrap();
            response.head.lines().any(|line| line == "mandoline-task: a")
        };
        Vec::from_iter((0..60).filter(is_of_a))
    };
    until("both to have keys", || Some(keys_of_a()).filter(|it| (1..60).contains(&it.len())));
    let before = keys_of_a();
    a.healthy.store(false, Ordering::Relaxed);
    until("the keys to leave", || keys_of_a().is_empty().then_some(()));
    a.healthy.store(true, Ordering::Relaxed);
    until("the same keys to return", || (keys_of_a() == before).then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_agent_may_hang_or_die() {
    let cluster = cluster_with_job(1, &kv()).await;
    let a = PlainServer::start("a", ANY).await;
    let b = PlainServer::start("b", ANY).await;
    let list = format!("{},{}", a.listed(), b.listed());
    let mut running = agent(&cluster, &["--tasks", &list]);
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    answered_by(&cluster, &proxy, &["a", "b"]).await;
    let assigner = cluster.addresses()[0].to_string();
    assert!(run(&["assignment", "freeze", "kv", "--assigners", &assigner]).status.success());
    let owners = async || {
        let mut connection = None;
        let mut tasks = Vec::new();
        for key in 0..60 {
            tasks.push(ask(&mut connection, proxy.address, "GET", key).await.unwrap().task);
        }
        tasks
    };
    let is_held =
        || text(&run(&["check", "--assigners", &assigner]).stdout).contains("tasks_missing");
    let before = owners().await;
    let callers = Callers::start(proxy.address, 60);
    for signal in [Signal::STOP, Signal::KILL] {
        running.signal(signal);
        until("the alarm", || is_held().then_some(()));
        match signal {
            Signal::STOP => running.signal(Signal::CONT),
            _ => running = agent(&cluster, &["--tasks", &list]),
        }
        until("the alarm to end", || (!is_held()).then_some(()));
        cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
        assert_eq!(owners().await, before, "after {signal:?}");
    }
    let outcomes = callers.stop().await;
    assert_none("requests failed", outcomes.iter().filter(|outcome| !outcome.is_good()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_is_a_task_while_it_is_healthy() {
    let cluster = cluster_with_job(1, &kv()).await;
    let a = PlainServer::start("a", ANY).await;
    let b = PlainServer::start("b", ANY).await;
    let list = format!("{},{}", a.listed(), b.listed());
    let mut agent = agent(&cluster, &["--tasks", &list, "--health", "/livez"]);
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    answered_by(&cluster, &proxy, &["a", "b"]).await;

    // The server reports that it is unhealthy. No request fails, because it serves until other
    // servers have its keys.
    let callers = Callers::start(proxy.address, 60);
    a.healthy.store(false, Ordering::Relaxed);
    answered_by(&cluster, &proxy, &["b"]).await;
    agent.event("Task is drained", &[("task", "a")]);
    let outcomes = callers.stop().await;
    assert_none("requests failed", outcomes.iter().filter(|outcome| !outcome.is_good()));
    // The last server stays even if it reports a problem. A wrong health check is likelier than a
    // failure of all servers.
    b.healthy.store(false, Ordering::Relaxed);
    agent.event("Task stays registered", &[("task", "b")]);
    a.healthy.store(true, Ordering::Relaxed);
    answered_by(&cluster, &proxy, &["a"]).await;
    b.healthy.store(true, Ordering::Relaxed);
    answered_by(&cluster, &proxy, &["a", "b"]).await;

    // The server dies, and comes back.
    let address = a.address;
    drop(a);
    answered_by(&cluster, &proxy, &["b"]).await;
    let _a = PlainServer::start("a", address).await;
    answered_by(&cluster, &proxy, &["a", "b"]).await;

    agent.signal(Signal::TERM);
    assert_eq!(agent.ended(), Some(0), "{}", agent.stderr());
    let left = cluster.status(0).await.unwrap().jobs.remove(0);
    assert_eq!(left.tasks.len(), 0, "both have left before it ended: {left:?}");
    assert!(agent.stderr().contains("Agent stopped"), "{}", agent.stderr());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_of_tasks_is_followed() {
    let cluster = cluster_with_job(1, &kv()).await;
    let servers = [
        PlainServer::start("a", ANY).await,
        PlainServer::start("b", ANY).await,
        PlainServer::start("c", ANY).await,
    ];
    let [a, b, c] = servers.each_ref().map(PlainServer::listed);
    let path = cluster.dir().join("tasks.txt");
    let write = |text: String| std::fs::write(&path, text).unwrap();
    write(format!("# ours\n{a} zone=x\n{b}\n"));
    let mut agent = agent(&cluster, &["--file", path.to_str().unwrap()]);
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    answered_by(&cluster, &proxy, &["a", "b"]).await;
    write(format!("{a}\n{c}\n"));
    answered_by(&cluster, &proxy, &["a", "c"]).await;
    // An invalid file changes nothing, and the log names the line.
    write(format!("{a}\n{c}\nd 10.0.0.1:9\n"));
    let position = format!("{}:3:", path.display());
    agent.event(UNUSABLE_LIST, &[("problem", &position), ("problem", "expected NAME=HOST:PORT")]);
    answered_by(&cluster, &proxy, &["a", "c"]).await;
    // The same holds for a valid line that cannot be a task.
    write(format!("{a}\n{c}\n{b} zone={}\n", "x".repeat(200)));
    agent.event(UNUSABLE_LIST, &[("problem", "task b cannot be registered")]);
    answered_by(&cluster, &proxy, &["a", "c"]).await;
    write(format!("{a}\n{c}\nd 10.0.0.1:9\n"));

    let bad = run(&["agent", "--job", "kv", "--file", path.to_str().unwrap()]);
    assert_eq!(bad.status.code(), Some(2), "{}", text(&bad.stderr));
    assert!(text(&bad.stderr).contains("tasks.txt:3: \"d 10.0.0.1:9\" is no task"));
}

/// Returns a shell command that starts a server and writes its process id to a file. The server
/// does not know the job: any binary with HTTP works.
fn command(pid: &Path, port: u16) -> [String; 3] {
    let serve = program().to_str().unwrap();
    let serve = format!(
        "echo $$ > {}; exec {serve} distributor --job x --listen {}",
        pid.display(),
        local(port)
    );
    ["sh".to_owned(), "-c".to_owned(), serve]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_stopped_after_its_keys_have_moved_and_its_end_is_the_agents() {
    let cluster = cluster_with_job(1, &kv()).await;
    let pid = cluster.dir().join("pid");
    let start = |name: &str, port| {
        let server = format!("http://{}", local(port));
        let [sh, c, line] = command(&pid, port);
        let args = ["--for", &server, "--name", name, "--health", "/livez", "--", &sh, &c, &line];
        agent(&cluster, &args)
    };
    let ports = free_ports(2);
    let mut first = start("first", ports[0]);
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    let mut second = start("second", ports[1]);
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();

    first.signal(Signal::TERM);
    assert_eq!(first.ended(), Some(0), "{}", first.stderr());
    let stderr = first.stderr();
    let at = |line: &str| stderr.find(line).unwrap_or_else(|| panic!("no {line:?}: {stderr}"));
    assert!(at("Task is drained") < at("distributor: stopped"), "{stderr}");
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();

    let server = std::fs::read_to_string(&pid).unwrap().trim().parse().unwrap();
    rustix::process::kill_process(rustix::process::Pid::from_raw(server).unwrap(), Signal::KILL)
        .unwrap();
    assert_eq!(second.ended(), Some(128 + 9), "{}", second.stderr());
    assert!(second.stderr().contains("Server has ended"), "{}", second.stderr());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_after_the_server_s_end_can_be_cut_short() {
    let mut cluster = cluster_with_job(1, &kv()).await;
    let server = PlainServer::start("a", ANY).await;
    let address = server.address.to_string();
    let pid = cluster.dir().join("pid");
    let sleep = format!("echo $$ > {}; exec sleep 600", pid.display());
    let mut agent = agent(&cluster, &["--for", &address, "--name", "a", "--", "sh", "-c", &sleep]);
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    // The task is served by another process, so the child may not have started yet.
    let child = until("the child's process id", || {
        std::fs::read_to_string(&pid).ok()?.strip_suffix('\n')?.parse().ok()
    });
    // An agent that has not heard of its slices has nothing to drain. It follows the job longer
    // than a new proxy does.
    agent.event("Task is registered", &[("task", "a")]);
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    answered_by(&cluster, &proxy, &["a"]).await;
    cluster.kill_nodes();
    agent.event("Task is not registered", &[]);
    rustix::process::kill_process(rustix::process::Pid::from_raw(child).unwrap(), Signal::KILL)
        .unwrap();
    agent.event("Server has ended", &[]);
    // Without a leader, the agent would wait for the whole grace period.
    agent.signal(Signal::TERM);
    agent.event("Waiting for the drain; send the signal again", &[]);
    agent.signal(Signal::TERM);
    agent.event("Second signal", &[]);
    assert_eq!(agent.ended(), Some(128 + 9), "{}", agent.stderr());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_is_no_child_is_told_to_stop_after_the_drain() {
    let cluster = cluster_with_job(1, &kv()).await;
    let port = free_ports(1)[0];
    let listen = local(port).to_string();
    let mut server = Process::start(&["distributor", "--job", "x", "--listen", &listen]);
    server.line("distributor: serving x");
    let pid = server.id().to_string();
    let mut agent = agent(&cluster, &["--for", &listen, "--name", "kv-0", "--then-stop", &pid]);
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    agent.signal(Signal::TERM);
    assert_eq!(agent.ended(), Some(0), "{}", agent.stderr());
    assert_eq!(server.ended(), Some(0), "{}", server.stderr());

    let missing = run(&["agent", "--job", "kv", "--for", &listen, "--then-stop", &pid]);
    assert_eq!(missing.status.code(), Some(2));
    assert!(text(&missing.stderr).contains("cannot be stopped after the drain"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_that_report_nothing_are_balanced_by_what_callers_offer() {
    let spec = JobSpec {
        report_every: Duration::from_millis(500),
        balance_every: Duration::from_secs(1),
        ..JobSpec::new("kv".parse().unwrap())
    };
    let cluster = cluster_with_job(1, &pb::JobSpec::from(&spec)).await;
    let servers = [PlainServer::start("a", ANY).await, PlainServer::start("b", ANY).await];
    let list = servers.each_ref().map(PlainServer::listed).join(",");
    let _agent = agent(&cluster, &["--tasks", &list]);
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let clerk = mandoline::Clerk::builder("kv").sources(cluster.addresses()).start().unwrap();
    clerk.ready().await;
    let owner = |key: usize| clerk.route(&bytes_of(key)).map(|target| target.name().to_string());
    // Requests only the keys of a.
    let keys: Vec<usize> =
        (0..400).filter(|key| owner(*key).is_ok_and(|owner| owner == "a")).take(40).collect();
    assert_eq!(keys.len(), 40);
    let stop = CancellationToken::new();
    let mut calling = tokio::task::JoinSet::new();
    for part in 0..4 {
        let keys = keys.clone();
        let stop = stop.clone();
        let target = proxy.address;
        calling.spawn(async move {
            let mut connection = None;
            let mut tick = tokio::time::interval(Duration::from_millis(10));
            for key in keys.iter().cycle().skip(part * 10) {
                tokio::select! {
                    () = stop.cancelled() => return,
                    _ = tick.tick() => {}
                }
                assert_eq!(ask(&mut connection, target, "GET", *key).await.unwrap().status, 200);
            }
        });
    }
    let began = Instant::now();
    let poll = async |_: &Cluster| {
        let moved = keys.iter().filter(|key| owner(**key).is_ok_and(|owner| owner == "b")).count();
        (12..=28).contains(&moved).then_some(moved)
    };
    let moved = cluster.until("half of the load to be b's", TEST_TIMEOUT, poll).await.unwrap();
    stop.cancel();
    while let Some(ended) = calling.join_next().await {
        ended.unwrap();
    }
    println!("{moved} of 40 busy keys have moved after {:.1} s", began.elapsed().as_secs_f64());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_is_said() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    let server = PlainServer::start("a", ANY).await;
    let url = format!("http://{}", server.address);
    // The job does not exist yet.
    let mut early = agent(&cluster, &["--for", &url, "--name", "a"]);
    early.event("Agent waits for its job", &[("why", "there is no job kv yet")]);
    cluster.apply(&kv(), TEST_TIMEOUT).await.unwrap();
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();

    // The name is taken.
    let other = PlainServer::start("b", ANY).await;
    let url_b = format!("http://{}", other.address);
    let mut second = agent(&cluster, &["--for", &url_b, "--name", "a"]);
    second.event(
        "Task is not registered, and keeps trying",
        &[("why", "task a is still registered")],
    );

    // The health check never succeeds.
    let args = ["--for", &url_b, "--health", "/livez", "--healthy-within", "500ms"];
    other.healthy.store(false, Ordering::Relaxed);
    let mut ill = agent(&cluster, &args);
    assert_eq!(ill.ended(), Some(2), "{}", ill.stderr());
    assert!(ill.stderr().contains("was not healthy within 500ms"), "{}", ill.stderr());
    assert!(ill.stderr().contains("answers GET /livez with 503"), "{}", ill.stderr());

    // The name does not resolve.
    let mut nowhere = agent(&cluster, &["--dns", "nobody.invalid:9000"]);
    nowhere.event(UNUSABLE_LIST, &[("problem", "cannot resolve nobody.invalid:9000")]);
    nowhere.signal(Signal::TERM);
    assert_eq!(nowhere.ended(), Some(0), "{}", nowhere.stderr());

    // The job is exclusive.
    let spec =
        JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new("locks".parse().unwrap()) };
    cluster.apply(&pb::JobSpec::from(&spec), TEST_TIMEOUT).await.unwrap();
    let assigner = cluster.addresses()[0].to_string();
    let refused = run(&["agent", "--job", "locks", "--for", &url, "--assigners", &assigner]);
    let stderr = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(2), "{stderr}");
    assert!(
        stderr.contains("job locks is exclusive: an agent cannot register a server"),
        "{stderr}"
    );

    for (args, expected) in [
        (
            &["--for", "http://127.0.0.1"][..],
            "the address has no port: give one, such as http://127.0.0.1:9000",
        ),
        (&["--for", "a:1", "--label", "zone"], "\"zone\" is no label"),
        (&["--for", "a:1", "--capacity", "0"], "the capacity 0 is out of range"),
        (&["--for", "a:1", "--", "/no/such/server"], "cannot start /no/such/server"),
    ] {
        assert_fails(&[&["agent", "--job", "kv"], args].concat(), 2, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dns_name_is_a_task_for_each_address() {
    let cluster = cluster_with_job(1, &kv()).await;
    let server = PlainServer::start("a", ANY).await;
    let name = format!("localhost:{}", server.address.port());
    let mut agent = agent(&cluster, &["--dns", &name]);
    agent.event("Task is registered", &[("task", &format!("127.0.0.1-{}", server.address.port()))]);
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
}

/// Returns the ports on which a process listens, from the kernel.
fn listens(pid: u32) -> Option<Vec<u16>> {
    let sockets: Vec<String> = std::fs::read_dir(format!("/proc/{pid}/fd"))
        .ok()?
        .filter_map(|entry| {
            std::fs::read_link(entry.ok()?.path()).ok()?.to_str().map(str::to_owned)
        })
        .collect();
    let tables = ["tcp", "tcp6"].map(|table| std::fs::read_to_string(format!("/proc/net/{table}")));
    let mut ports = vec![];
    for line in tables.iter().flatten().flat_map(|table| table.lines().skip(1)) {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let ours = sockets.contains(&format!("socket:[{}]", columns[9]));
        if ours && columns[3] == "0A" {
            let (_, port) = columns[1].rsplit_once(':')?;
            ports.push(u16::from_str_radix(port, 16).ok()?);
        }
    }
    ports.sort_unstable();
    ports.dedup();
    Some(ports)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_watches_an_agent_a_slicelet_or_a_proxy_unless_that_was_asked_for() {
    let cluster = cluster_with_job(1, &kv()).await;
    let assigner = cluster.addresses()[0].to_string();
    let server = PlainServer::start("a", ANY).await;
    let url = server.address.to_string();
    let agent = agent(&cluster, &["--for", &url, "--name", "a"]);
    let slicelet = mandoline::Slicelet::builder("kv", "b", "127.0.0.1:1").assigners([&assigner]);
    let slicelet = slicelet.start().unwrap();
    slicelet.ready().await.unwrap();
    assert_eq!(slicelet.watch_address(), None);
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let watched = |slicelet: &mandoline::Slicelet| {
        let tasks = slicelet.assignment().tasks.clone();
        tasks.values().filter(|task| task.info.watch.is_some()).count()
    };
    assert_eq!(watched(&slicelet), 0, "nobody is told of a place to watch");

    let ports = free_ports(2);
    let listen = local(ports[0]).to_string();
    let admin = local(ports[1]).to_string();
    let proxy = Process::start(&[
        "proxy",
        "--listen",
        &listen,
        "--admin",
        &admin,
        "--assigners",
        &assigner,
    ]);
    until_ready(local(ports[1]));
    if cfg!(target_os = "linux") {
        let mut expected = ports;
        expected.sort_unstable();
        assert_eq!(listens(proxy.id()), Some(expected));
        assert_eq!(listens(agent.id()), Some(vec![]));
    }
}
