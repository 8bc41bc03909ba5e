//! Dashboards and alerts: Prometheus reads them, finds data for each panel, and each alert has its
//! paragraph.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use mandoline_tests::cluster::ProxyOptions;
use mandoline_tests::command::text;
use mandoline_tests::http::ask;
use mandoline_tests::jobs::cluster_with_task;
use mandoline_tests::paths::{needed_path, repository_path};
use mandoline_tests::ports::free_address;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::Value;

use crate::callers::{Callers, kv};

fn deploy(file: &str) -> PathBuf {
    repository_path("deploy").join(file)
}

fn read(file: &str) -> String {
    std::fs::read_to_string(deploy(file)).unwrap()
}

#[test]
fn each_alert_has_its_paragraph() {
    let page = std::fs::read_to_string(deploy("../docs/operations.md")).unwrap();
    let rules = read("prometheus/rules.yaml");
    let anchors = rules.lines().filter_map(|line| line.split_once("runbook: docs/operations.md#"));
    let anchors: Vec<&str> = anchors.map(|(_, anchor)| anchor).collect();
    assert_eq!(anchors.len(), rules.matches("- alert: ").count());
    for anchor in anchors {
        assert!(page.contains(&format!("\n### `{anchor}`\n\n")), "{anchor}");
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn each_alert_fires_when_it_should() {
    let programs = needed_path("MANDOLINE_PROMETHEUS");
    let mut command = Command::new(programs.join("promtool"));
    let tested = command.args(["test", "rules"]).arg(deploy("prometheus/rules.test.yaml")).output();
    let tested = tested.unwrap();
    assert!(tested.status.success(), "{}{}", text(&tested.stdout), text(&tested.stderr));
}

/// Returns the queries of a dashboard, with its variables set to everything.
fn queries(dashboard: &str) -> Vec<(String, String)> {
    let dashboard: Value = serde_json::from_str(&read(dashboard)).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let queries = panels.flat_map(|panel| {
        let title = panel["title"].as_str().unwrap();
        panel["targets"].as_array().unwrap().iter().map(move |target| {
            let query = target["expr"].as_str().unwrap();
            (title.to_owned(), query.replace("$sharded", ".*").replace("$instance", ".*"))
        })
    });
    queries.collect()
}

/// Returns the number of series that a query finds.
fn series(prometheus: SocketAddr, query: &str) -> Option<usize> {
    let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
    let response = ask(prometheus, "GET", &format!("/api/v1/query?query={query}"), "")?;
    let found: Value = serde_json::from_str(&response.body).ok()?;
    assert_eq!(found["status"], "success", "{query}: {found}");
    Some(found["data"]["result"].as_array()?.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Prometheus"]
async fn each_panel_finds_data() {
    let programs = needed_path("MANDOLINE_PROMETHEUS");
    let (cluster, _task) = cluster_with_task(&kv()).await;
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let _callers = Callers::start(proxy.address, 60);
    let config = cluster.dir().join("prometheus.yml");
    let targets = format!("['{}', '{}']", cluster.nodes[0].client, proxy.admin);
    let scrape = format!(
        "global: {{scrape_interval: 1s}}\nrule_files: ['{}']\nscrape_configs:\n- job_name: mandoline\n  \
         static_configs: [{{targets: {targets}}}]\n",
        deploy("prometheus/rules.yaml").canonicalize().unwrap().display()
    );
    std::fs::write(&config, scrape).unwrap();
    let listen = free_address();
    let mut command = Command::new(programs.join("prometheus"));
    command.arg(format!("--config.file={}", config.display()));
    command.arg(format!("--storage.tsdb.path={}", cluster.dir().join("series").display()));
    command.arg(format!("--web.listen-address={listen}"));
    let _prometheus = Process::spawn(command);
    let mut all: Vec<_> =
        ["grafana/cluster.json", "grafana/proxies.json"].into_iter().flat_map(queries).collect();
    // A healthy cluster has none.
    all.retain(|(title, _)| title != "Alarms");
    assert!(all.len() > 30, "{}", all.len());
    for (title, query) in all {
        until(&format!("data for {title}: {query}"), || {
            series(listen, &query).filter(|series| *series > 0)
        });
    }
}
