//! A database maps each shop to its shard, by `lookups` in a proxy's file. Uses real processes and
//! a real SQLite file.

use std::process::Command;

use mandoline::Clerk;
use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess, TaskProcess};
use mandoline_tests::http::{HttpResponse, ask, metrics_page};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::program;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use rustix::process::Signal;

use crate::callers::{at_rest, kv};

/// The sample task serves `/kv/KEY` only if it owns `KEY`. So a request names the expected shard
/// beside its shop.
const FILE: &str = "
lookups:
  shops:
    sqlite:
      file: shops.db
      query: select shard from shops where name = ?1
    ttl: 24h
routes:
  - job: kv
    key: query:shop
    lookup: shops
    request: {set: {x-shard: '{translation}'}}
    response: {set: {x-shard: '{translation}', x-task: '{task}'}}
";

/// Returns a header's value.
fn header<'a>(response: &'a HttpResponse, name: &str) -> &'a str {
    let line = |line: &'a str| line.split_once(": ").filter(|(given, _)| *given == name);
    response.head.lines().find_map(line).map_or("", |(_, value)| value)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_is_looked_up_in_a_database_and_a_changed_row_moves_its_requests() {
    let shops = Shops::start().await;
    let [served, elsewhere] = shops.each_is_served_by_the_owner_of_its_shard();
    shops.a_reload_keeps_cached_rows(&served);
    shops.a_changed_row_moves_requests(&served.shop, &elsewhere);
    shops.bad_rows_are_errors(&served.shop, &elsewhere.shard);
}

/// Shops in a database, two tasks, and a proxy that looks shops up.
struct Shops {
    db: rusqlite::Connection,
    proxy: ProxyProcess,
    _tasks: [TaskProcess; 2],
    _cluster: Cluster,
}

/// The answer for a shop.
struct ServedShop {
    shop: String,
    shard: String,
    task: String,
}

impl Shops {
    async fn start() -> Self {
        let cluster = cluster_with_job(1, &kv()).await;
        let tasks = ["kv-0", "kv-1"].map(|name| cluster.start_task(name).unwrap());
        cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
        let clerk = Clerk::builder("kv").sources(cluster.addresses()).start().unwrap();
        at_rest(&clerk, 2).await;

        let db = rusqlite::Connection::open(cluster.dir().join("shops.db")).unwrap();
        db.execute_batch(
            "create table shops (name text, shard text);
             insert into shops values ('two', 'a'), ('two', 'b')",
        )
        .unwrap();
        for n in 0..SHOPS {
            let row = (format!("shop-{n}"), format!("shard-{n}"));
            db.execute("insert into shops values (?1, ?2)", row).unwrap();
        }
        let file = cluster.dir().join("proxy.yaml");
        std::fs::write(&file, FILE).unwrap();
        let checked = Command::new(program()).args(["proxy", "check"]).arg(&file).output().unwrap();
        let printed = String::from_utf8_lossy(&checked.stdout);
        assert!(
            checked.status.success() && printed.contains("query:shop, by lookup shops"),
            "{printed}"
        );
        let flags = vec!["--config".to_owned(), file.display().to_string()];
        let options = ProxyOptions { flags, ..ProxyOptions::default() };
        let proxy = cluster.start_proxy("proxy", options).await.unwrap();
        Self { db, proxy, _tasks: tasks, _cluster: cluster }
    }

    fn put(&self, shop: &str, shard: &str) -> HttpResponse {
        ask(self.proxy.address, "PUT", &format!("/kv/{shard}?shop={shop}"), "value").unwrap()
    }

    fn metrics(&self) -> String {
        metrics_page(self.proxy.admin)
    }

    fn number(&self, name: &str) -> u64 {
        let page = self.metrics();
        let mut lines = page.lines();
        let line = lines.find_map(|it| it.strip_prefix(name)?.strip_prefix("{lookup=\"shops\"} "));
        line.unwrap_or_else(|| panic!("no {name} in {page}")).parse().unwrap()
    }

    /// Both tasks own some shards. Returns a shop of each.
    fn each_is_served_by_the_owner_of_its_shard(&self) -> [ServedShop; 2] {
        let served = (0..SHOPS).map(|n| {
            let shop = format!("shop-{n}");
            let shard = format!("shard-{n}");
            let response = self.put(&shop, &shard);
            assert!(response.status < 300, "{response:?}");
            assert_eq!(header(&response, "x-shard"), shard);
            ServedShop { shop, shard, task: header(&response, "x-task").to_owned() }
        });
        let mut served: Vec<ServedShop> = served.collect();
        let other = served.iter().position(|shop| shop.task != served[0].task).unwrap();
        let other = served.swap_remove(other);
        [served.swap_remove(0), other]
    }

    fn a_reload_keeps_cached_rows(&self, known: &ServedShop) {
        assert_eq!(self.number("mandoline_proxy_lookup_questions_total"), SHOPS);
        assert_eq!(ask(self.proxy.admin, "POST", "/reload", "").unwrap().status, 200);
        assert_eq!(header(&self.put(&known.shop, &known.shard), "x-shard"), known.shard);
        assert_eq!(self.number("mandoline_proxy_lookup_questions_total"), SHOPS);
    }

    /// The shop moves to a shard of the other task. The proxy gets no notice, and its cached rows
    /// would be valid for a day.
    fn a_changed_row_moves_requests(&self, shop: &str, to: &ServedShop) {
        let row = (shop, &to.shard);
        self.db.execute("update shops set shard = ?2 where name = ?1", row).unwrap();
        until("the shop's requests to go to its new shard", || {
            let response = self.put(shop, &to.shard);
            let moved = response.status < 300 && header(&response, "x-task") == to.task;
            (moved && header(&response, "x-shard") == to.shard).then_some(())
        });
    }

    /// Shops without a shard, or with two, get an error. Other shops are not affected.
    fn bad_rows_are_errors(&self, shop: &str, shard: &str) {
        assert_eq!(self.put("nowhere", "a").status, 404);
        assert_eq!(self.put("two", "a").status, 502);
        assert!(self.put(shop, shard).status < 300);
        let explain = format!("/explain?url=http://a/kv/x?shop={shop}");
        let explained = ask(self.proxy.admin, "GET", &explain, "").unwrap().body;
        assert!(explained.contains(&format!("translates to \\\"{shard}\\\"")), "{explained}");
        let flushed = ask(self.proxy.admin, "POST", "/lookups/shops/flush", "").unwrap();
        assert_eq!(flushed.status, 200, "{flushed:?}");
        let line = "mandoline_proxy_lookup_faults_total{lookup=\"shops\",fault=\"two\"} 1";
        assert!(self.metrics().contains(line), "{}", self.metrics());
        assert_eq!(self.number("mandoline_proxy_lookup_keys"), 0);
    }
}

/// Number of shops: enough for both tasks to own some of their shards.
const SHOPS: u64 = 40;

/// Clients see neither the table's location nor the cause. The log has both, but not one line for
/// each request.
#[test]
fn why_a_table_does_not_answer_is_in_the_log_now_and_then() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("proxy.yaml");
    let [listen, admin, assigner, table] =
        <[u16; 4]>::try_from(free_ports(4)).unwrap().map(|port| local(port).to_string());
    let lookup = format!("lookups: {{shops: {{http: {{url: 'http://{table}/{{key}}'}}}}}}");
    std::fs::write(
        &file,
        format!("{lookup}\nroutes: [{{job: kv, key: query:shop, lookup: shops}}]\n"),
    )
    .unwrap();
    let address_flags = ["--listen", &listen, "--admin", &admin, "--assigners", &assigner];
    let config = file.display().to_string();
    let mut proxy = Process::start(&[&["proxy", "--config", &config], &address_flags[..]].concat());
    proxy.line("proxy: requests for job kv");
    for n in 0..20 {
        let response = ask(listen.parse().unwrap(), "GET", &format!("/?shop={n}"), "").unwrap();
        assert_eq!(response.status, 503, "{response:?}");
        assert!(!response.body.contains(&table), "{response:?}");
    }
    proxy.signal(Signal::TERM);
    assert_eq!(proxy.ended(), Some(0));
    let log = proxy.stdout() + &proxy.stderr();
    let lines: Vec<&str> =
        log.lines().filter(|line| line.contains("A lookup's table does not answer")).collect();
    assert!((1..20).contains(&lines.len()), "{log}");
    assert!(lines[0].contains("shops") && lines[0].contains(&table), "{log}");
}
