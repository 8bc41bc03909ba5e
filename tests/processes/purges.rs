//! Purges: all proxies forget stored responses, also one that was away.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::thread;

use mandoline_tests::command::{run, text};
use mandoline_tests::http::ask;
use mandoline_tests::ports::{free_address, free_addresses};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

use crate::documents::Scene;

/// Serves one request on each connection. Its responses are in the group `shop`, and a POST makes
/// the group invalid.
fn serve() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for (number, stream) in listener.incoming().enumerate() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(stream.try_clone().unwrap()).lines();
            if lines.map_while(Result::ok).take_while(|line| !line.is_empty()).count() == 0 {
                continue;
            }
            let body = format!("answer {number}");
            let response = format!(
                "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\ncache-control: max-age=600\r\n\
                 cache-groups: \"shop\"\r\ncache-group-invalidation: \"shop\"\r\n\r\n{body}",
                body.len()
            );
            drop(stream.write_all(response.as_bytes()));
        }
    });
    address
}

/// A proxy with a cache.
struct CachingProxy {
    requests: SocketAddr,
    _process: Process,
}

impl CachingProxy {
    fn start(scene: &Scene, name: &str, source: &str, server: SocketAddr) -> Self {
        let [requests, admin] = free_addresses();
        let file = scene.dir.path().join(name);
        let config = format!(
            "{{listen: '{requests}', admin: '{admin}', assigners: ['{source}'], workers: 1,
              routes: [{{pool: shop, cache: true}}], pools: {{shop: {{servers: ['{server}']}}}}}}"
        );
        std::fs::write(&file, config).unwrap();
        let mut process = Process::start(&["proxy", "--config", file.to_str().unwrap()]);
        process.line("proxy: requests for");
        Self { requests, _process: process }
    }

    fn ask(&self, method: &str, path: &str) -> String {
        let response = ask(self.requests, method, path, "").unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        response.body
    }

    /// Waits until a stored response is gone.
    fn forgets(&self, path: &str, known: &str) {
        until("a purge", || (self.ask("GET", path) != known).then_some(()));
    }
}

#[test]
fn all_proxies_forget_what_is_purged() {
    let scene = Scene::start(&[]);
    let server = serve();
    let relay = free_address().to_string();
    let distributor = || {
        let upstream = ["--upstream", &scene.assigner, "--listen", &relay];
        Process::start(&[&["distributor", "--job", "kv"], &upstream[..]].concat())
    };
    let first = distributor();
    let near = CachingProxy::start(&scene, "near", &scene.assigner, server);
    let far = CachingProxy::start(&scene, "far", &relay, server);
    let both = [&near, &far];
    let [near_a, far_a] = both.map(|proxy| proxy.ask("GET", "/a"));
    let [near_b, far_b] = both.map(|proxy| proxy.ask("GET", "/b"));
    scene.node.check(&["purge", "/a"], 0, "1 purge is on the way to all proxies");
    near.forgets("/a", &near_a);
    far.forgets("/a", &far_a);
    assert_eq!(both.map(|proxy| proxy.ask("GET", "/b")), [near_b.clone(), far_b.clone()]);

    // One proxy is away for two purges, and catches up.
    let [near_a, far_a] = both.map(|proxy| proxy.ask("GET", "/a"));
    drop(first);
    scene.node.check(&["purge", "http://127.0.0.1:1/*", "--group", "other"], 0, "2 purges are");
    scene.node.check(&["purge", "/b*"], 0, "1 purge is");
    near.forgets("/b", &near_b);
    assert_eq!(far.ask("GET", "/b"), far_b);
    let _second = distributor();
    far.forgets("/b", &far_b);
    assert_eq!(both.map(|proxy| proxy.ask("GET", "/a")), [near_a.clone(), far_a.clone()]);

    // The groups belong to the host that the client has asked.
    assert!(near.ask("POST", "/c").starts_with("answer"));
    near.forgets("/a", &near_a);
    let line = format!("{} group shop", near.requests);
    until("the purge at the assigner", || {
        let purges = run(&["config", "get", "purges", "--assigners", &scene.assigner]);
        text(&purges.stdout).contains(&line).then_some(())
    });
    assert_eq!(far.ask("GET", "/a"), far_a, "it is another host there");
    scene.node.check(&["purge", "--group", "shop"], 0, "1 purge is");
    far.forgets("/a", &far_a);
    scene.node.check(&["purge", "a.html"], 2, "\"a.html\" is no path: begin with '/'");
}
