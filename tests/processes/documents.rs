//! Documents by the command line: they reach all proxies, directly or through a distributor, and
//! stay in force without assigners.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use mandoline_tests::command::{run, text};
use mandoline_tests::http::{ask, metrics_page};
use mandoline_tests::nodes::SingleNode;
use mandoline_tests::ports::{free_address, free_addresses};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

const HELLO: &str = "routes: [{name: hello, path: /hello, job: kv, key: host}]\n";

/// An assigner, and a folder for the files of its proxies.
pub(super) struct Scene {
    pub(super) assigner: String,
    pub(super) node: SingleNode,
    pub(super) dir: tempfile::TempDir,
}

impl Scene {
    pub(super) fn start(more: &[&str]) -> Self {
        let node = SingleNode::start(more);
        Self { assigner: node.assigner.clone(), node, dir: tempfile::tempdir().unwrap() }
    }

    pub(super) fn set(&self, name: &str, input: &str) {
        self.node.check_with(&["config", "set", name, "-"], input, 0, "was set");
    }
}

/// A proxy with a route of its own and all routes of documents.
pub(super) struct TestProxy {
    pub(super) admin: SocketAddr,
    pub(super) requests: SocketAddr,
    pub(super) file: PathBuf,
    pub(super) process: Process,
}

impl TestProxy {
    pub(super) fn start(folder: &Path, number: usize, source: &str) -> Self {
        let mut proxy = Self::spawn(folder, number, source);
        proxy.process.line("proxy: requests for");
        proxy
    }

    fn spawn(folder: &Path, number: usize, source: &str) -> Self {
        let [requests, admin] = free_addresses();
        let file = folder.join(format!("proxy-{number}.yaml"));
        let config = format!(
            "{{listen: '{requests}', admin: '{admin}', assigners: ['{source}'], workers: 1,
              documents: {{include: ['routes/*'], cache: documents-{number}}},
              routes: [{{name: own, path: /own, job: kv, key: host}}]}}"
        );
        std::fs::write(&file, config).unwrap();
        let process = Process::start(&["proxy", "--config", file.to_str().unwrap()]);
        Self { admin, requests, file, process }
    }

    /// Replaces a text in the configuration file, and reloads the file. Returns the status of the
    /// reload.
    fn edit(&self, from: &str, to: &str) -> u16 {
        let text = std::fs::read_to_string(&self.file).unwrap();
        assert!(text.contains(from), "{text}");
        std::fs::write(&self.file, text.replace(from, to)).unwrap();
        ask(self.admin, "POST", "/reload", "").unwrap().status
    }

    /// Returns true if a route takes this path. No task runs, so requests with a route get a 503.
    fn routes(&self, path: &str) -> bool {
        match ask(self.requests, "GET", path, "").unwrap().status {
            404 => false,
            503 => true,
            other => panic!("{path}: {other}"),
        }
    }

    fn reaches(&self, path: &str, there: bool) {
        until(&format!("{path} to be routed: {there}"), || {
            (self.routes(path) == there).then_some(())
        });
    }
}

#[test]
fn documents_reach_ten_proxies_and_outlive_the_assigners() {
    let mut scene = Scene::start(&[]);
    let relay = free_address().to_string();
    let _distributor = Process::start(&[
        "distributor",
        "--job",
        "kv",
        "--upstream",
        &scene.assigner,
        "--listen",
        &relay,
    ]);
    let folder = scene.dir.path().to_owned();
    let source = |number: usize| if number < 8 { &scene.assigner } else { &relay };
    let mut proxies: Vec<TestProxy> =
        (0..10).map(|number| TestProxy::start(&folder, number, source(number))).collect();
    assert!(proxies.iter().all(|proxy| proxy.routes("/own") && !proxy.routes("/hello")));
    scene.set("routes/hello.yaml", HELLO);
    for proxy in &proxies {
        proxy.reaches("/hello", true);
    }

    // A mistake in one document leaves the others alone.
    scene.set("routes/hello.yaml", "ruotes: []\n");
    scene.set("routes/other.yaml", "routes: [{path: /other, job: kv, key: host}]\n");
    let proxy = &proxies[0];
    proxy.reaches("/other", true);
    assert!(proxy.routes("/hello"), "its old version is in force");
    let metrics = metrics_page(proxy.admin);
    for line in [
        "mandoline_proxy_documents_rejected 1\n",
        "mandoline_proxy_document_version{document=\"routes/hello.yaml\"} 1\n",
        "mandoline_proxy_document_version{document=\"routes/other.yaml\"} 1\n",
    ] {
        assert!(metrics.contains(line), "{line}{metrics}");
    }
    let admin = proxy.admin.to_string();
    let url = "http://a.example/hello";
    let explained = text(&run(&["proxy", "explain", "--proxy", &admin, "--url", url]).stdout);
    assert!(explained.contains("the document routes/hello.yaml, version 1"), "{explained}");

    scene.node.kill();
    drop(proxies.remove(0).process);
    let restarted = TestProxy::start(&folder, 0, &scene.assigner);
    for path in ["/own", "/hello", "/other"] {
        restarted.reaches(path, true);
    }
}

#[test]
fn a_new_proxy_takes_no_request_before_it_has_its_documents() {
    let mut scene = Scene::start(&[]);
    scene.set("routes/hello.yaml", HELLO);
    scene.node.kill();
    let [mut waiting, mut stopped] =
        [0, 1].map(|number| TestProxy::spawn(scene.dir.path(), number, &scene.assigner));
    for proxy in [&waiting, &stopped] {
        proxy.process.until_logged("until it has its documents");
        assert!(ask(proxy.requests, "GET", "/own", "").is_none());
    }
    stopped.process.terminate().unwrap();
    assert_eq!(stopped.process.ended(), Some(0));

    scene.node.start_again();
    waiting.process.line("proxy: requests for");
    waiting.reaches("/hello", true);
}

#[test]
fn mistakes_elsewhere_do_not_hold_documents_up() {
    let scene = Scene::start(&[]);
    scene.set("routes/broken.yaml", "ruotes: []\n");
    scene.set("routes/hello.yaml", HELLO);
    scene.set("own.lua", "function key() return 'a' end\n");
    let proxy = TestProxy::start(scene.dir.path(), 0, &scene.assigner);
    assert!(proxy.routes("/own") && proxy.routes("/hello"));
    let named = format!(
        "proxy {} cannot use the newest version of the document routes/broken.yaml: document:routes/broken.yaml:1:1",
        proxy.requests
    );
    until("the mistake to be reported", || {
        let output = scene.node.run(&["check"]);
        text(&output.stdout).contains(&named).then_some(())
    });
    assert_eq!(proxy.edit("path: /own,", "path: /own, script: 'document:own.lua',"), 200);

    // A change that needs a restart is refused, but new documents still take effect.
    assert_eq!(proxy.edit("workers: 1", "workers: 2"), 422);
    scene.set("routes/other.yaml", "routes: [{path: /other, job: kv, key: host}]\n");
    proxy.reaches("/other", true);
    assert_eq!(proxy.edit("workers: 2", "workers: 1"), 200);

    // With other assigners, the proxy follows their documents.
    let nobody = free_address().to_string();
    assert_eq!(proxy.edit("assigners: [", &format!("assigners: ['{nobody}', ")), 200);
    scene.set("routes/other.yaml", "routes: [{path: /another, job: kv, key: host}]\n");
    proxy.reaches("/another", true);
    assert!(!proxy.routes("/other"));

    // The file alone needs a document, and another one is broken.
    drop(proxy.process);
    std::fs::remove_file(scene.dir.path().join("documents-0")).unwrap();
    let text = std::fs::read_to_string(&proxy.file).unwrap();
    let mut process = Process::start(&["proxy", "--config", proxy.file.to_str().unwrap()]);
    process.line("proxy: requests for");
    let again = TestProxy { process, ..proxy };
    assert!(text.contains("own.lua") && again.routes("/own") && again.routes("/another"));
}

#[test]
fn a_document_beyond_its_limits_keeps_its_former_version() {
    let scene = Scene::start(&[]);
    let proxy = TestProxy::start(scene.dir.path(), 0, &scene.assigner);
    let limited = "include: [{documents: 'routes/*', hosts: 127.0.0.1, jobs: kv}]";
    assert_eq!(proxy.edit("include: ['routes/*']", limited), 200);
    let route = |path: &str, job: &str| {
        format!("routes: [{{host: 127.0.0.1, path: {path}, job: {job}, key: host}}]\n")
    };
    scene.set("routes/carts.yaml", &route("/carts", "kv"));
    proxy.reaches("/carts", true);
    scene.set("routes/carts.yaml", &route("/stolen", "sessions"));
    until("the mistake to be reported", || {
        let output = scene.node.run(&["check"]);
        text(&output.stdout).contains("this document may not lead to sessions").then_some(())
    });
    assert!(proxy.routes("/carts") && !proxy.routes("/stolen"));
}

#[test]
fn a_distributor_has_documents_from_its_cache() {
    let mut scene = Scene::start(&[]);
    scene.set("routes/hello.yaml", HELLO);
    let relay = free_address().to_string();
    let cache = scene.dir.path().join("cache");
    let distributor = || {
        let cache = cache.to_str().unwrap();
        let upstream = &scene.assigner;
        Process::start(&[
            "distributor",
            "--job",
            "kv",
            "--upstream",
            upstream,
            "--listen",
            &relay,
            "--cache-dir",
            cache,
        ])
    };
    let first = distributor();
    until("the documents to be cached", || cache.join("documents").exists().then_some(()));
    drop(first);
    scene.node.kill();
    let _second = distributor();
    let proxy = TestProxy::start(scene.dir.path(), 0, &relay);
    proxy.reaches("/hello", true);
}

#[test]
fn operators_change_documents_by_version() {
    let folder = tempfile::tempdir().unwrap();
    let token = folder.path().join("token");
    std::fs::write(&token, "0123456789-operators").unwrap();
    let token = token.to_str().unwrap();
    let scene = Scene::start(&["--operator-token-file", token]);
    let name = "routes/hello.yaml";
    let set = ["config", "set", name, "-"];
    scene.node.check_with(&set, HELLO, 2, "needs the token of operators");
    scene.node.check(&["purge", "/a"], 0, "1 purge is on the way");
    let with = |args: &[&str], input: &str, code: i32, expected: &str| {
        scene.node.check_with(&[args, &["--token-file", token]].concat(), input, code, expected);
    };
    with(&set, HELLO, 0, "is at version 1");
    with(&set, HELLO, 0, "is at version 1");
    with(&[&set[..], &["--if-version", "1"]].concat(), "routes: []\n", 0, "is at version 2");
    with(&[&set[..], &["--if-version", "1"]].concat(), HELLO, 2, "is at version 2, not 1: read it");
    scene.node.check(&["config", "get", name], 0, "routes: []");
    scene.node.check(&["config", "get", name, "--at", "1"], 0, HELLO);
    let strict = [&set[..], &["--strict"]].concat();
    with(&strict, "routes: [{jbo: kv}]\n", 2, "did you mean \"job\"?");
    with(&["config", "delete", name], "", 0, "was deleted");
    scene.node.check(&["config", "get", name], 2, "there is no document routes/hello.yaml");
    with(&["config", "rollback", name, "--to", "1"], "", 0, "is at version 4");
    scene.node.check(&["config", "get", name], 0, HELLO);
    with(&["config", "rollback", "none"], "", 2, "there is no document none");
    with(&["config", "set", "../x", "-"], "", 2, "is no name for a document");
    with(&set, &"x".repeat(300_000), 2, "the limit is 262144");
    let list = scene.node.json(&["config", "history", name]);
    let versions: Vec<_> = list.as_array().unwrap().iter().map(|one| &one["version"]).collect();
    assert_eq!(versions, [4, 3, 2, 1]);
    assert_eq!(list[0]["why"], "back to version 1");
}
