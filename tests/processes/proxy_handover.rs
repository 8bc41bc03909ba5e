//! One proxy process takes over from another, many times and under load, without failed requests. A
//! process that cannot serve takes nothing over.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mandoline_core::model::spec::JobSpec;
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::jobs::cluster_with_task;
use mandoline_tests::paths::program;
use mandoline_tests::ports::{free_address, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use rustix::process::Signal;

/// Returns the command of a proxy that hands over through this file.
fn proxy(listen: SocketAddr, admin: SocketAddr, assigners: &str, file: &Path) -> Process {
    let listen = listen.to_string();
    let admin = admin.to_string();
    let file = file.display().to_string();
    let address_flags =
        ["--listen", &listen, "--admin", &admin, "--workers", "2", "--handover", &file];
    Process::start(&[&["proxy", "--assigners", assigners], &address_flags[..]].concat())
}

/// Keeps requesting over a pool of keep-alive connections, as applications do. Ends with the first
/// error.
async fn keep_asking(
    proxy: SocketAddr,
    done: Arc<AtomicBool>,
    served: Arc<AtomicU64>,
) -> Result<(), String> {
    let client = Client::builder(TokioExecutor::new()).build_http();
    for n in 0_u64.. {
        if done.load(Relaxed) {
            break;
        }
        let request = Request::put(format!("http://{proxy}/kv/key-{}", n % 97));
        let request = request.body(Full::new(Bytes::from_static(b"value"))).unwrap();
        let response = client.request(request).await.map_err(|error| format!("{error:?}"))?;
        let status = response.status();
        let body = response.into_body().collect().await.map_err(|error| error.to_string())?;
        if !status.is_success() {
            return Err(format!("{status}: {}", String::from_utf8_lossy(&body.to_bytes())));
        }
        served.fetch_add(1, Relaxed);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_processes_hand_over_under_load_and_no_request_fails() {
    let (cluster, _task) = cluster_with_task(&(&JobSpec::new("kv".parse().unwrap())).into()).await;
    let assigner = cluster.addresses()[0].to_string();
    let file = cluster.dir().join("proxy.handover");
    let ports = free_ports(3);
    let listen = local(ports[0]);
    let admin = local(ports[1]);
    let mut serving = proxy(listen, admin, &assigner, &file);
    until_ready(admin);

    let done = Arc::new(AtomicBool::new(false));
    let served = Arc::new(AtomicU64::new(0));
    let callers: Vec<_> = (0..4)
        .map(|_| tokio::spawn(keep_asking(listen, Arc::clone(&done), Arc::clone(&served))))
        .collect();
    for n in 0..10 {
        let before = served.load(Relaxed);
        until("requests before", || (served.load(Relaxed) > before + 20).then_some(()));
        let mut next = proxy(listen, admin, &assigner, &file);
        next.line("proxy: requests for job kv");
        assert_eq!(serving.ended(), Some(0), "take-over {n}: {}", serving.stderr());
        let before = served.load(Relaxed);
        until("requests after", || (served.load(Relaxed) > before + 20).then_some(()));
        serving = next;
    }

    // A process that never gets an assignment takes nothing over.
    let nobody = local(ports[2]).to_string();
    let mut blind = proxy(listen, admin, &nobody, &file);
    assert_eq!(blind.ended(), Some(2));
    for message in
        ["no assigner has sent the assignment of job kv", "the process that serves now goes on"]
    {
        assert!(blind.stderr().contains(message), "{}", blind.stderr());
    }
    // Neither does a process with another listen address.
    let mut elsewhere = proxy(local(ports[2]), admin, &assigner, &file);
    assert_eq!(elsewhere.ended(), Some(2));
    let message = elsewhere.stderr();
    let why = format!("this one is configured for {}", local(ports[2]));
    assert!(message.contains(&why), "{message}");
    let before = served.load(Relaxed);
    until("requests after all that", || (served.load(Relaxed) > before + 20).then_some(()));

    done.store(true, Relaxed);
    for caller in callers {
        tokio::time::timeout(TEST_TIMEOUT, caller).await.expect("a caller ends").unwrap().unwrap();
    }
    // The proxy withdraws its offer, and deletes the file.
    serving.signal(Signal::TERM);
    assert_eq!(serving.ended(), Some(0));
    assert!(!file.exists());
    // The file of a killed process does not matter.
    let mut killed = proxy(listen, admin, &assigner, &file);
    killed.line("proxy: requests for job kv");
    drop(killed);
    assert!(file.exists());
    let mut last = proxy(listen, admin, &assigner, &file);
    last.line("proxy: requests for job kv");
}

/// Uses sockets as systemd passes them: descriptor 3 is a listening socket, and stays open while
/// proxies start and stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_managers_socket_is_served_from_and_outlives_the_process() {
    let (cluster, _task) = cluster_with_task(&(&JobSpec::new("kv".parse().unwrap())).into()).await;
    let assigner = cluster.addresses()[0].to_string();
    let held = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = held.local_addr().unwrap();
    let admin = free_address();
    let start = |listen: SocketAddr| {
        let mut shell = std::process::Command::new("sh");
        let socket: std::os::fd::OwnedFd = held.try_clone().unwrap().into();
        let script = "exec 3<&0 </dev/null; LISTEN_PID=$$ LISTEN_FDS=1 exec \"$@\"";
        shell.stdin(socket).args(["-c", script, "sh"]).arg(program());
        shell.args(["proxy", "--assigners", &assigner, "--workers", "2"]);
        shell.args(["--listen", &listen.to_string(), "--admin", &admin.to_string()]);
        Process::spawn(shell)
    };
    let put = || ask(listen, "PUT", "/kv/key", "value").map(|response| response.status < 300);
    let mut first = start(listen);
    first.line("proxy: requests for job kv");
    until("a request to be served", || put().filter(|served| *served));
    first.signal(Signal::TERM);
    assert_eq!(first.ended(), Some(0), "{}", first.stderr());
    // No proxy is running. A new client waits for the next one.
    let waiting = std::thread::spawn(move || {
        until("the next process to serve", || {
            ask(listen, "GET", "/readyz-is-no-key", "").map(|response| response.status)
        })
    });
    let mut second = start(listen);
    second.line("proxy: requests for job kv");
    waiting.join().unwrap();
    until("a request to be served again", || put().filter(|served| *served));
    // The proxy refuses a socket with another address than in its configuration, and names it.
    let mut wrong = start(free_address());
    assert_eq!(wrong.ended(), Some(2));
    assert!(wrong.stderr().contains(&format!("only for {listen}")), "{}", wrong.stderr());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_balancer_learns_of_a_stop_while_the_proxy_still_serves() {
    let (cluster, _task) = cluster_with_task(&(&JobSpec::new("kv".parse().unwrap())).into()).await;
    let [listen, ready] = [free_address(), free_address()];
    let assigner = &cluster.addresses()[0];
    let line = format!(
        "proxy --assigners {assigner} --listen {listen} --admin 127.0.0.1:0 --ready-listen {ready}"
    );
    let proxy = Process::start(&line.split(' ').collect::<Vec<_>>());
    until_ready(ready);
    assert_eq!(ask(ready, "POST", "/reload", "").unwrap().status, 404);
    proxy.signal(Signal::INT);
    proxy.until_logged("until load balancers have seen");
    assert_eq!(ask(ready, "GET", "/readyz", "").unwrap().status, 503);
    assert_eq!(ask(listen, "PUT", "/kv/ann", "1").unwrap().status, 204);
}
