//! Two data centres share one cluster of assigners. Requests for near keys are served near.
//! Requests for far keys go to the other data centre, and are served there like its own. One test
//! uses proxies, another uses the application itself.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::routing::get;
use mandoline::gateways::Gateways;
use mandoline::http::backhaul::BackhaulLayer;
use mandoline::http::key::KeyFrom;
use mandoline::http::route::Routing;
use mandoline::{Clerk, Slicelet};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_tests::command::{assert_fails, assert_success, run, text};
use mandoline_tests::http::{metrics_page, until_ready};
use mandoline_tests::jobs::until_job_applied;
use mandoline_tests::nodes::Nodes;
use mandoline_tests::ports::{free_address, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, JoinSet};

/// The lower half of all keys lives in eu, the upper half in us.
const SPEC: &str = "name: kv
homes:
  - {slice: 0000000000000000..7fffffffffffffff, region: eu}
  - {slice: 8000000000000000..ffffffffffffffff, region: us}
heartbeat: 500ms
report_every: 500ms
balance_every: 1s
";

/// One cluster of assigners for two regions, and a job with keys in both.
struct ControlPlane {
    nodes: Nodes,
}

impl ControlPlane {
    fn start() -> Self {
        let nodes = Nodes::spawn(3, &[]);
        until_job_applied(&nodes.list, SPEC);
        Self { nodes }
    }

    /// Returns the task of a key.
    fn owner(&self, key: &str) -> Option<String> {
        let page = self.nodes.json(&["assignment", "show", "kv", "--key", key]);
        page["slices"][0]["replicas"][0]["task"].as_str().map(str::to_owned)
    }

    /// Waits until all these tasks serve, and every key is in its home region. Nothing moves
    /// afterwards. Returns the generation.
    fn settles(&self, tasks: &[&str]) -> u64 {
        until("every key to be at home", || {
            let list = self.nodes.json(&["task", "list"]);
            let serves = |task: &Value| task["slices"].as_u64() > Some(0);
            let list = list.as_array()?;
            (list.len() == tasks.len() && list.iter().all(serves)).then_some(())?;
            let page = self.nodes.json(&["assignment", "show", "kv"]);
            let is_home = |slice: &Value| {
                let task = slice["replicas"][0]["task"].as_str()?;
                let slice = slice["slice"].as_str()?;
                let upper = slice.as_bytes()[0] >= b'8';
                task.starts_with(if upper { "us-" } else { "eu-" }).then_some(())
            };
            page["slices"].as_array()?.iter().all(|slice| is_home(slice).is_some()).then_some(())
        });
        assert_success(&self.nodes.run(&["assignment", "freeze", "kv"]));
        let page = self.nodes.json(&["assignment", "show", "kv"]);
        let generation = page["generation"].as_str().unwrap();
        generation.rsplit('.').next().unwrap().parse().unwrap()
    }
}

/// Returns an endless list of keys in one half.
fn keys(upper: bool) -> impl Iterator<Item = String> {
    let keys = (0..).map(|n| format!("key-{n}"));
    keys.filter(move |key| (SliceKey::of(key.as_bytes()).0 >= 1 << 63) == upper)
}

/// An answer with its head, in lower case.
#[derive(Debug)]
struct RoutedResponse {
    status: u16,
    head: String,
    body: String,
}

impl RoutedResponse {
    /// Returns the proxies and tasks that forwarded the request, in order.
    fn via(&self) -> Vec<String> {
        let lines = self.head.lines().filter_map(|line| line.strip_prefix("via: "));
        lines.flat_map(|line| line.split(", ")).map(str::to_owned).collect()
    }

    fn field(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

fn fetch(address: SocketAddr, key: &str) -> Option<RoutedResponse> {
    let mut stream = TcpStream::connect_timeout(&address, TEST_TIMEOUT).ok()?;
    stream.set_read_timeout(Some(TEST_TIMEOUT)).ok()?;
    let head = format!("GET /kv/{key} HTTP/1.1\r\nhost: shop.example\r\nconnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).ok()?;
    let mut response = vec![];
    stream.read_to_end(&mut response).ok()?;
    let response = text(&response);
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some(RoutedResponse { status, head: head.to_lowercase(), body: body.to_owned() })
}

struct Proxy {
    process: Option<Process>,
    args: Vec<String>,
    listen: SocketAddr,
    admin: SocketAddr,
}

impl Proxy {
    fn new(
        control: &ControlPlane,
        region: &str,
        gateways: &[SocketAddr],
        beyond: &str,
        at: (u16, u16),
    ) -> Self {
        let listen = local(at.0);
        let admin = local(at.1);
        let words = [
            "proxy",
            "--region",
            region,
            "--assigners",
            &control.nodes.list,
            "--listen",
            &listen.to_string(),
            "--admin",
            &admin.to_string(),
            "--workers",
            "1",
        ];
        let mut args = words.map(str::to_owned).to_vec();
        for gateway in gateways {
            args.extend(["--gateway".to_owned(), format!("{beyond}={gateway}")]);
        }
        let mut proxy = Self { process: None, args, listen, admin };
        proxy.start();
        proxy
    }

    fn start(&mut self) {
        let args: Vec<&str> = self.args.iter().map(String::as_str).collect();
        self.process = Some(Process::start(&args));
        until_ready(self.admin);
    }

    fn kill(&mut self) {
        self.process = None;
    }

    /// Returns a metric, by the beginning of its line.
    fn count(&self, begins: &str) -> u64 {
        let page = metrics_page(self.admin);
        let line = page.lines().find_map(|line| line.strip_prefix(begins)).map(str::trim);
        line.map_or(0, |line| line.parse().unwrap_or_else(|_| panic!("{begins}{line}")))
    }
}

#[test]
fn by_proxies_a_local_key_is_served_near_and_a_remote_one_where_it_lives() {
    let mut regions = TwoRegions::start();
    let used = regions.each_key_is_served_at_home();
    regions.one_gateway_is_lost_and_nothing_fails(used);
    regions.both_are_lost_and_far_keys_fail(1 - used);
    regions.one_comes_back(1 - used);
}

#[test]
fn a_home_without_a_task_is_an_alarm() {
    let control = ControlPlane::start();
    let task =
        ["demo", "task", "--name", "eu-0", "--label", "region=eu", "--listen", "127.0.0.1:0"];
    let _task = Process::start(&[&task[..], &["--assigners", &control.nodes.list]].concat());
    until("the alarm", || {
        let check = text(&control.nodes.run(&["check"]).stdout);
        assert!(!check.contains("region eu has no task"), "{check}");
        check.contains("region us has no task").then_some(())
    });
}

/// A task in each region, with one proxy in eu and two in us, which are the gateways of us.
struct TwoRegions {
    near: Proxy,
    far: [Proxy; 2],
    us_task: u16,
    /// A key in eu, and one in us.
    here: String,
    there: String,
    _tasks: [Process; 2],
    _control: ControlPlane,
}

impl TwoRegions {
    fn start() -> Self {
        let control = ControlPlane::start();
        let ports = free_ports(8);
        let task = |name: &str, region: &str, port: u16| {
            let label = format!("region={region}");
            let listen = local(port).to_string();
            let address_flags =
                ["--label", &label, "--listen", &listen, "--assigners", &control.nodes.list];
            Process::start(&[&["demo", "task", "--name", name], &address_flags[..]].concat())
        };
        let tasks = [task("eu-0", "eu", ports[0]), task("us-0", "us", ports[1])];
        let generation = control.settles(&["eu-0", "us-0"]);
        let us_at = [(ports[2], ports[3]), (ports[4], ports[5])];
        let gateways = us_at.map(|(listen, _)| local(listen));
        let near = Proxy::new(&control, "eu", &gateways, "us", (ports[6], ports[7]));
        let far = us_at.map(|at| Proxy::new(&control, "us", &[near.listen], "eu", at));
        for proxy in far.iter().chain([&near]) {
            // The proxy may have asked a node with an older assignment.
            until("a proxy to know what has settled", || {
                let known = proxy.count("mandoline_proxy_assignment_generation{job=\"kv\"}");
                (known >= generation).then_some(())
            });
        }
        let [here, there] = [false, true].map(|upper| keys(upper).next().unwrap());
        Self { near, far, us_task: ports[1], here, there, _tasks: tasks, _control: control }
    }

    /// Returns the gateway that forwarded a request from eu.
    fn each_key_is_served_at_home(&self) -> usize {
        let Self { near, far, here, there, .. } = self;
        // 1a: a client asks the nearest data centre for a local shard. 1b: it is served there.
        let eu = only_hop(&served(near, here, "eu-0"));
        let names = far.each_ref().map(|far| only_hop(&served(far, there, "us-0")));
        // 2a: it asks the same data centre for a remote shard. 2b: the proxy forwards the request
        // to the other one, which serves it as in 1b.
        let before = far.each_ref().map(|far| far.count("mandoline_proxy_requests_total"));
        let seen = served(near, there, "us-0");
        let [us, last] = &seen.via()[..] else { panic!("two hops: {seen:?}") };
        assert_eq!(*last, eu, "the near one is the last on the way back");
        let by = names.iter().position(|name| name == us).expect("one of the gateways");
        assert_eq!(far[by].count("mandoline_proxy_requests_total"), before[by] + 1);
        let to = format!(
            "mandoline_proxy_gateway_requests_total{{region=\"us\",address=\"{}\"}}",
            far[by].listen
        );
        assert_eq!(near.count(&to), 1);
        let page = metrics_page(near.admin);
        let us_task = local(self.us_task).to_string();
        assert!(!page.contains(&us_task), "the far task was never asked straight: {page}");
        // The same in the other direction.
        assert_eq!(served(&far[0], here, "eu-0").via(), [eu, names[0].clone()]);
        by
    }

    fn one_gateway_is_lost_and_nothing_fails(&mut self, lost: usize) {
        self.far[lost].kill();
        for key in keys(true).take(20) {
            served(&self.near, &key, "us-0");
        }
        assert!(self.near.count("mandoline_proxy_requests_region_lost_total") == 0);
    }

    /// Only requests for far keys fail, and they say why.
    fn both_are_lost_and_far_keys_fail(&mut self, last: usize) {
        self.far[last].kill();
        let near = &self.near;
        let lost = fetch(near.listen, &self.there).unwrap();
        assert_eq!(lost.status, 503, "{lost:?}");
        let status = "mandoline; error=destination_unavailable; details=\"region us\"";
        assert_eq!(lost.field("proxy-status"), Some(status), "{lost:?}");
        let why = "region us, where this key lives, cannot be reached because none of its gateways answers";
        assert!(lost.body.contains(why), "{lost:?}");
        for (here, there) in keys(false).zip(keys(true)).take(10) {
            served(near, &here, "eu-0");
            assert_eq!(fetch(near.listen, &there).unwrap().status, 503);
        }
        assert_eq!(near.count("mandoline_proxy_requests_region_lost_total"), 11);
        assert_eq!(near.count(&self.up_metric(last)), 0);
    }

    fn one_comes_back(&mut self, gateway: usize) {
        self.far[gateway].start();
        until("the link to be used again", || {
            fetch(self.near.listen, &self.there).filter(|seen| seen.status == 404)
        });
        assert_eq!(self.near.count(&self.up_metric(gateway)), 1);
    }

    fn up_metric(&self, gateway: usize) -> String {
        let address = self.far[gateway].listen;
        format!("mandoline_proxy_gateway_up{{region=\"us\",address=\"{address}\"}}")
    }
}

/// Requests a key through a proxy, and checks which task answers.
fn served(proxy: &Proxy, key: &str, by: &str) -> RoutedResponse {
    let seen = fetch(proxy.listen, key).unwrap();
    // The sample cache has no value for the key, and answers 404.
    assert_eq!((seen.status, seen.field("mandoline-task")), (404, Some(by)), "{seen:?}");
    seen
}

/// Returns the proxy that forwarded the request, if it was only one.
fn only_hop(seen: &RoutedResponse) -> String {
    let [hop] = &seen.via()[..] else { panic!("one hop: {seen:?}") };
    hop.clone()
}

/// A link between two data centres. It forwards connections until it is cut.
struct Link {
    near: SocketAddr,
    far: SocketAddr,
    relay: Option<JoinHandle<()>>,
}

impl Link {
    fn to(runtime: &Runtime, far: SocketAddr) -> Self {
        let mut link = Self { near: free_address(), far, relay: None };
        link.mend(runtime);
        link
    }

    fn mend(&mut self, runtime: &Runtime) {
        let near = self.near;
        let far = self.far;
        let listener = runtime.block_on(TcpListener::bind(near)).expect("the port is free");
        self.relay = Some(runtime.spawn(async move {
            // Cutting the link breaks the open connections.
            let mut carried = JoinSet::new();
            while let Ok((mut from, _)) = listener.accept().await {
                carried.spawn(async move {
                    let mut to = tokio::net::TcpStream::connect(far).await?;
                    tokio::io::copy_bidirectional(&mut from, &mut to).await
                });
            }
        }));
    }

    fn cut(&mut self, runtime: &Runtime) {
        let relay = self.relay.take().expect("it is there");
        relay.abort();
        assert!(runtime.block_on(relay).unwrap_err().is_cancelled());
    }
}

/// A task that forwards requests for keys of other tasks. It answers with its name, and with the
/// names of the tasks that forwarded the request.
struct App {
    address: SocketAddr,
}

impl App {
    fn start(
        runtime: &Runtime,
        control: &ControlPlane,
        (name, region): (&'static str, &str),
        gateways: &[(&str, SocketAddr)],
    ) -> Self {
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let slicelet = Slicelet::builder("kv", name, &address.to_string())
                .assigners(control.nodes.list.split(','))
                .label("region", region);
            let slicelet = Arc::new(slicelet.start().unwrap());
            let clerk =
                Clerk::builder("kv").sources(control.nodes.list.split(',')).start().unwrap();
            let gateways = gateways.iter().map(|(of, at)| format!("{of}={at}").parse().unwrap());
            let gateways = Gateways::new(region.parse().unwrap(), gateways).unwrap();
            let routing = Routing::new(clerk, KeyFrom::path(1)).by_gateways(gateways);
            let layer = BackhaulLayer::routed(name, Arc::clone(&slicelet), routing);
            let app = axum::Router::new()
                .route("/kv/{key}", get(describe_route))
                .with_state(name)
                .layer(layer);
            tokio::spawn(async { axum::serve(listener, app).await.unwrap() });
            Self { address }
        })
    }
}

async fn describe_route(State(name): State<&'static str>, headers: HeaderMap) -> String {
    let signed = headers.get_all("via").iter().map(|via| via.to_str().unwrap().to_owned());
    format!("{name} by [{}]", signed.collect::<Vec<_>>().join(", "))
}

#[test]
fn by_the_application_a_local_key_is_served_near_and_a_remote_one_where_it_lives() {
    let control = ControlPlane::start();
    let runtime = Runtime::new().unwrap();
    let us = ["us-0", "us-1"].map(|name| App::start(&runtime, &control, (name, "us"), &[]));
    // Only one task of the other data centre can be reached, over a link.
    let mut link = Link::to(&runtime, us[1].address);
    let eu = App::start(&runtime, &control, ("eu-0", "eu"), &[("us", link.near)]);
    control.settles(&["eu-0", "us-0", "us-1"]);
    let here = keys(false).next().unwrap();
    let there = keys(true).find(|key| control.owner(key).as_deref() == Some("us-0")).unwrap();
    let at_gateway = keys(true).find(|key| control.owner(key).as_deref() == Some("us-1")).unwrap();
    let answers = |at: &App, key: &str, body: &str| {
        // Callers get the last assignment a moment after the command line.
        until(body, || {
            fetch(at.address, key).filter(|seen| seen.status == 200 && seen.body == body)
        });
    };

    // 1a: a client asks the nearest data centre for a local shard. 1b: it is served there.
    answers(&eu, &here, "eu-0 by []");
    answers(&us[1], &there, "us-0 by [1.1 us-1]");
    // 2a: it asks the same data centre for a remote shard. 2b: the task forwards the request to the
    // other one, which serves it as in 1b.
    answers(&eu, &there, "us-0 by [1.1 eu-0, 1.1 us-1]");
    answers(&eu, &at_gateway, "us-1 by [1.1 eu-0]");
    // Without gateways for a region, tasks send requests straight to the owner.
    answers(&us[0], &here, "eu-0 by [1.1 us-0]");

    // The link is lost. Only requests for far keys fail, and they say why.
    link.cut(&runtime);
    let lost =
        until("the loss to show", || fetch(eu.address, &there).filter(|seen| seen.status != 200));
    assert!(lost.status == 503 || lost.status == 502, "what was under way broke off: {lost:?}");
    for _ in 0..5 {
        let lost = fetch(eu.address, &there).unwrap();
        assert_eq!(lost.status, 503, "{lost:?}");
        assert_eq!(
            lost.field("proxy-status"),
            Some("eu-0; error=destination_unavailable; details=\"region us\""),
            "{lost:?}"
        );
        assert!(
            lost.body.contains("this key lives in region us, and no gateway there answers"),
            "{lost:?}"
        );
        answers(&eu, &here, "eu-0 by []");
    }
    // The link comes back, and is used again.
    link.mend(&runtime);
    answers(&eu, &there, "us-0 by [1.1 eu-0, 1.1 us-1]");
}

#[test]
fn what_a_proxy_cannot_use_is_refused_before_it_starts() {
    let gateway = ["--gateway", "us=10.8.0.1:8080"];
    for (args, expected) in [
        (&["--gateway", "us=10.8.0.1:8080"][..], "give it with --region"),
        (&["--region", "us", gateway[0], gateway[1]], "is a gateway of this caller's own region"),
        (
            &["--region", "eu", gateway[0], gateway[1], gateway[0], gateway[1]],
            "the gateway us=10.8.0.1:8080 is given twice",
        ),
        (&["--region", "eu", "--region", "us"], "cannot be used multiple times"),
        (&["--region", "eu", gateway[0], gateway[1]], "would cross the network in plain text"),
        (&["--region", "e u"], "\"e u\" is no region"),
        (&["--region", "eu", "--gateway", "10.8.0.1:8080"], "give REGION=HOST:PORT"),
        (&["--region", "eu", "--gateway", "us=10.8.0.1"], "is no address: give host:port"),
        (&["--key", "path:0/"], "is no key source"),
    ] {
        assert_fails(&[&["proxy", "--listen", "127.0.0.1:0"], args].concat(), 2, expected);
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("proxy.yaml");
    std::fs::write(&file, "region: eu\ngateways: ['eu=10.8.0.1:8080']\n").unwrap();
    let output = run(&["proxy", "--listen", "127.0.0.1:0", "--config", file.to_str().unwrap()]);
    assert!(
        text(&output.stderr).contains("is a gateway of this caller's own region"),
        "{output:?}"
    );
}
