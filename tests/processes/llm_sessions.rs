//! A proxy reports the load of LLM sessions in tokens, and shows their ids to nobody.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};

use mandoline_core::key_hash::SliceKey;
use mandoline_core::key_recipe::LLM_SESSION;

use crate::agent::agent;
use crate::callers::{PATIENCE, kv, program};
use crate::harness::{Process, ask, free_ports, local, run, text, until};
use crate::processes::Cluster;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_session_with_the_most_tokens_is_the_hottest_and_has_no_name() {
    let cluster = Cluster::start(program(), 1).await.unwrap();
    cluster.apply(&kv(), PATIENCE).await.unwrap();
    let _agent = agent(&cluster, &["--for", &model_server().to_string()]);
    cluster.served("kv", 1, PATIENCE).await.unwrap();
    let assigner = cluster.addresses()[0].to_string();
    let ports = free_ports(2);
    let (listen, admin) = (local(ports[0]), local(ports[1]));
    let line = format!(
        "proxy --job kv --key llm-session --listen {listen} --admin {admin} --assigners {assigner}"
    );
    let proxy = Process::start(&line.split(' ').collect::<Vec<_>>());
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
        let place = |session| hot.find(&key(session).to_string()).unwrap_or(usize::MAX);
        (place("secret-long") < place("secret-short")).then_some(hot)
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
