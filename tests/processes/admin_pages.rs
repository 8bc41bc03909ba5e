//! The probes and metrics of a gate, and the public key of a proxy.

use std::net::TcpListener;

use mandoline_tests::http::{ask, metrics_page, until_ready};
use mandoline_tests::nodes::SingleNode;
use mandoline_tests::paths::{program, write_file};
use mandoline_tests::ports::{free_address, free_addresses};
use mandoline_tests::process::Process;
use serde_json::{Value, json};

use crate::hooked_agents::AgentOptions;
use crate::hooked_server::Hook;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gate_has_probes_and_metrics() {
    let node = SingleNode::with_job("{name: kv, consistency: exclusive}");
    let admin = free_address();
    let assigner = &node.assigner;
    let options = AgentOptions {
        program: program(),
        hook: Some(Hook::Handlers),
        flags: &format!("--job kv --carry --idle-after 24h --admin {admin} --assigners {assigner}"),
        store_url: None,
        log_folder: node.data.path(),
    };
    let (_gate, _server) = options.start("a").await;
    until_ready(admin);

    for path in ["/livez", "/readyz"] {
        assert_eq!(ask(admin, "GET", path, "").unwrap().status, 200, "{path}");
    }
    let page = metrics_page(admin);
    for (name, kind) in [
        ("answers_cut", "counter"),
        ("hook_failures", "counter"),
        ("keys_carried", "counter"),
        ("keys_expired", "counter"),
        ("keys_loaded", "gauge"),
        ("keys_lost", "counter"),
        ("servers", "gauge"),
        ("servers_healthy", "gauge"),
    ] {
        let name = format!("mandoline_agent_{name}");
        assert!(page.contains(&format!("# TYPE {name} {kind}\n")), "{name}: {page}");
        let sample = page.lines().find(|line| line.starts_with(&name)).unwrap();
        assert!(sample.contains(r#"job="kv""#), "{sample}");
    }
    assert!(page.contains("\nprocess_resident_memory_bytes "), "{page}");
}

#[test]
fn a_proxy_publishes_the_key_that_signs_its_assertions() {
    let folder = tempfile::tempdir().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let nobody = silent.local_addr().unwrap();
    let [listen, admin] = free_addresses();
    let key = write_file(folder.path(), "identity.pem", SIGNING_KEY);
    let keys = write_file(folder.path(), "partners.keys", API_KEYS);
    let config = format!(
        "{{listen: '{listen}', admin: '{admin}', assigners: ['{nobody}'],
          pools: {{web: {{servers: ['{nobody}']}}}}, routes: [{{pool: web, auth: [partners]}}],
          auth: {{partners: {{api_keys: '{keys}'}}}}, verified_headers: {{signing_key: '{key}'}}}}"
    );
    let file = write_file(folder.path(), "proxy.yaml", &config);
    let mut proxy = Process::start(&["proxy", "--config", &file]);
    proxy.line("proxy: requests for ");

    let page = ask(admin, "GET", "/jwks.json", "").unwrap();
    let public_key = json!({
        "alg": "EdDSA",
        "crv": "Ed25519",
        "kid": "8dbdaa28c3aacaf3",
        "kty": "OKP",
        "use": "sig",
        "x": "K1YfGQYpYPykbcA956PFZBYIhlHX5mXurHhdiFvgHEM",
    });
    assert_eq!(serde_json::from_str::<Value>(&page.body).unwrap(), json!({ "keys": [public_key] }));
}

/// A key that was made for this test.
const SIGNING_KEY: &str = "-----BEGIN PRIVATE KEY-----
MC4CAQAwBQYDK2VwBCIEIHNRx3SnhXlh7OrFLCFPdMEvJsxHcKZwQOdQxPPMGYTZ
-----END PRIVATE KEY-----
";
const API_KEYS: &str = "acme a350aa34bafeb5432544ced04ca4343b2a46d239ceb8f0f4ba9e71a7d307feb2\n";
