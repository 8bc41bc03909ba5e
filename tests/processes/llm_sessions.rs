//! Proxies in front of model servers: load in tokens, several models, slow health checks, and a
//! router that dies.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_recipe::LLM_SESSION;
use mandoline_proto::pb;
use mandoline_tests::cluster::Cluster;
use mandoline_tests::command::{run, text};
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::program;
use mandoline_tests::ports::{free_addresses, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use rustix::process::Signal;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::spawn_blocking;

use crate::agent::agent;
use crate::callers::kv;

/// Starts a server whose prompts have as many tokens as the query of the request says.
fn model_server() -> SocketAddr {
    let listener = TcpListener::bind(local(0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let first = lines.next().unwrap_or_default();
            let tokens = first.split(['?', ' ']).find_map(|word| word.parse::<u32>().ok());
            let body = format!(r#"{{"usage": {{"prompt_tokens": {}}}}}"#, tokens.unwrap_or(0));
            // The body of a POST is one line.
            let last = if first.starts_with("POST") { "{" } else { "" };
            lines.find(|line| line.starts_with(last) && line.is_empty() == last.is_empty());
            let head =
                format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}", body.len());
            // Health checks do not wait for an answer.
            write!(&stream, "{head}\r\n\r\n{body}").ok();
        }
    });
    address
}

/// Starts a server that answers with its name. With `held`, it announces each POST, and waits for a
/// permit to answer it.
async fn named_server(name: &'static str, held: Option<Held>) -> SocketAddr {
    let response = move |method: http::Method, _: axum::body::Bytes| async move {
        if let Some((arrived, permits)) = held.filter(|_| method == http::Method::POST) {
            arrived.send(()).unwrap();
            permits.acquire().await.unwrap().forget();
        }
        name
    };
    serve(axum::Router::new().fallback(response)).await
}

type Held = (mpsc::UnboundedSender<()>, Arc<Semaphore>);

async fn serve(routes: axum::Router) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind(local(0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let routes = routes.layer(axum::extract::DefaultBodyLimit::disable());
    drop(tokio::spawn(async { axum::serve(listener, routes).await }));
    address
}

/// Makes a job with spill, and registers its servers with the agent's defaults.
async fn start_job(cluster: &Cluster, job: &str, servers: &[SocketAddr]) -> Process {
    let spill = Some(pb::Spill { cap: 1_050_000 });
    cluster
        .apply(&pb::JobSpec { name: job.to_owned(), spill, ..kv() }, TEST_TIMEOUT)
        .await
        .unwrap();
    let tasks: Vec<String> = servers.iter().map(|at| format!("s{}={at}", at.port())).collect();
    let tasks = tasks.join(",");
    let assigner = cluster.addresses()[0].to_string();
    let agent = Process::start(&[
        "agent",
        "--job",
        job,
        "--tasks",
        &tasks,
        "--health",
        "/health",
        "--assigners",
        &assigner,
    ]);
    cluster.served(job, servers.len(), TEST_TIMEOUT).await.unwrap();
    agent
}

/// Returns a proxy that is ready, with its address and that of its admin port.
fn start_proxy(cluster: &Cluster, args: &[&str]) -> (Process, SocketAddr, SocketAddr) {
    let [listen, admin] = free_addresses();
    let assigner = &cluster.addresses()[0];
    let line = format!("proxy --listen {listen} --admin {admin} --assigners {assigner}");
    let proxy = Process::start(&[&line.split(' ').collect::<Vec<_>>()[..], args].concat());
    until_ready(admin);
    (proxy, listen, admin)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_models_and_adapters_live_behind_one_address() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    let chat = [named_server("chat-1", None).await, named_server("chat-2", None).await];
    let _chat = start_job(&cluster, "chat", &chat).await;
    let _coder = start_job(&cluster, "coder", &[named_server("coder", None).await]).await;
    let config = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/llm/models.yaml");
    let (_proxy, listen, _) = start_proxy(&cluster, &["--config", config]);
    let server = |model: &str, text: &str| {
        let body = format!(
            r#"{{"messages": [{{"role": "user", "content": "{text}"}}], "model": "{model}"}}"#
        );
        ask(listen, "POST", "/v1/chat/completions", &body).unwrap().body
    };
    let servers = |model| -> Vec<String> {
        BTreeSet::from_iter((0..60).map(|chat| server(model, &chat.to_string())))
            .into_iter()
            .collect()
    };
    until("both servers of the model to answer", || {
        (servers("chat-large") == ["chat-1", "chat-2"]).then_some(())
    });
    assert_eq!(servers("coder"), ["coder"]);
    assert_eq!(server("coder", &"long ".repeat(1 << 20)), "coder");
    let assigner = cluster.addresses()[0].to_string();
    assert!(run(&["assignment", "freeze", "chat", "--assigners", &assigner]).status.success());
    assert!(matches!(&servers("chat-sql")[..], [one] if one.starts_with("chat")));
    assert!(server("unknown", "hi").starts_with("chat"), "a server judges the name");
    let mut stream = TcpStream::connect(listen).unwrap();
    write!(
        stream,
        "GET /v1/responses/1 HTTP/1.1\r\nhost: h\r\nconnection: close\r\nx-model: coder\r\n\r\n"
    )
    .unwrap();
    assert!(std::io::read_to_string(stream).unwrap().ends_with("\r\n\r\ncoder"));
    let list = ask(listen, "GET", "/v1/models", "").unwrap().body;
    let list: serde_json::Value = serde_json::from_str(&list).unwrap();
    assert_eq!(list["data"].as_array().unwrap().len(), 4, "{list}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_router_that_dies_fails_no_request_of_another() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    let (arrived, mut arrivals) = mpsc::unbounded_channel();
    let permits = Arc::new(Semaphore::new(0));
    let held = || Some((arrived.clone(), Arc::clone(&permits)));
    let servers = [named_server("a", held()).await, named_server("b", held()).await];
    let _agent = start_job(&cluster, "kv", &servers).await;
    let [(mut dying, first, _), (_other, second, _)] =
        [(); 2].map(|()| start_proxy(&cluster, &["--job", "kv", "--key", "llm-session"]));
    let turns = |proxy| {
        let turn = |session| {
            let body = format!(r#"{{"session_id": "{session}"}}"#);
            spawn_blocking(move || ask(proxy, "POST", "/v1/chat/completions", &body))
        };
        Vec::from_iter((0..10).map(turn))
    };
    let _lost = turns(first);
    let mut surviving = turns(second);
    for _ in 0..20 {
        tokio::time::timeout(TEST_TIMEOUT, arrivals.recv()).await.unwrap();
    }
    dying.signal(Signal::KILL);
    dying.ended();
    surviving.extend(turns(second));
    permits.add_permits(30);
    for turn in surviving {
        assert_eq!(turn.await.unwrap().unwrap().status, 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_health_check_takes_seconds_is_a_task() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    // SGLang waits for a second before it looks, and vLLM is late under load.
    let late = axum::Router::new().fallback(|| tokio::time::sleep(Duration::from_secs(2)));
    let late = serve(late).await;
    let _agent = start_job(&cluster, "kv", &[late]).await;
    let mut hasty =
        agent(&cluster, &["--for", &late.to_string(), "--health", "/", "--within", "1s"]);
    let printed = hasty.event("Health check failed", &[]);
    assert!(printed.to_string().contains("raise --within"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_session_with_the_most_tokens_is_the_hottest_and_has_no_name() {
    let cluster = cluster_with_job(1, &kv()).await;
    let _agent = agent(&cluster, &["--for", &model_server().to_string()]);
    cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    let assigner = cluster.addresses()[0].to_string();
    let (proxy, listen, admin) = start_proxy(&cluster, &["--job", "kv", "--key", "llm-session"]);
    let turn = |session: &str, tokens: u32| {
        let body = format!("{{\"prompt_cache_key\": \"{session}\"}}\n");
        ask(listen, "POST", &format!("/v1/chat/completions?{tokens}"), &body)
    };
    let key = |session: &str| SliceKey::of(SliceKey::of(session.as_bytes()).to_string().as_bytes());

    let hot = until("the long session to be the hottest", || {
        // By requests the short one would be.
        for _ in 0..10 {
            turn("secret-long", 500_000)?;
            (0..3).try_for_each(|_| turn("secret-short", 100).map(drop))?;
        }
        let hot = text(&run(&["hot", "kv", "--assigners", &assigner]).stdout);
        let position = |session| hot.find(&key(session).to_string()).unwrap_or(usize::MAX);
        (position("secret-long") < position("secret-short")).then_some(hot)
    });
    let page = |path| ask(admin, "GET", path, "").unwrap().body;
    for shown in [hot, page("/metrics"), page("/"), proxy.stderr()] {
        assert!(!shown.contains("secret"), "{shown}");
    }
}

#[test]
fn the_manual_has_the_recipe() {
    assert!(include_str!("../../docs/llm.md").contains(LLM_SESSION));
}
