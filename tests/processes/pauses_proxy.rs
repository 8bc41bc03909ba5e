//! Pauses in front of real tasks, as operators use them: ended by time or by command, with clients
//! that disconnect, and with a slow release.

use std::time::Duration;

use mandoline_core::model::spec::JobSpec;
use mandoline_core::proxies::pause_flags::{AtEnd, PauseOrder, PauseScope};
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions, ProxyProcess, TaskProcess};
use mandoline_tests::http::page;
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::TEST_TIMEOUT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// An assigner, a task and a proxy, with an operator's calls.
struct Scene {
    task: Option<TaskProcess>,
    proxy: ProxyProcess,
    cluster: Cluster,
}

impl Scene {
    async fn start() -> Self {
        let heartbeat = Duration::from_millis(500);
        let spec = JobSpec { heartbeat, ..JobSpec::new("kv".parse().unwrap()) };
        let cluster = cluster_with_job(1, &pb::JobSpec::from(&spec)).await;
        let task = Some(cluster.start_task("kv-0").unwrap());
        cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
        let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
        Self { task, proxy, cluster }
    }

    /// Starts a pause of some requests, and waits until the proxy applies it. The proxy has one
    /// worker.
    async fn pause(&self, scope: PauseScope, lasts: Duration) -> u64 {
        let why = "a test".into();
        let at_end = AtEnd::GoOn;
        let release_over = Duration::ZERO;
        let order = PauseOrder { scope, why, lasts, at_end, release_over };
        let request = pb::AddPauseRequest { order: Some((&order).into()) };
        let id = self.cluster.admin(0).add_pause(request).await.unwrap().into_inner().id;
        self.until("pause_in_flight", id, 0).await;
        id
    }

    async fn end(&self, id: u64, ramp: Duration) {
        let over_ms = Some(ramp.as_millis() as u64);
        self.cluster.admin(0).end_pause(pb::EndPauseRequest { id, over_ms }).await.unwrap();
    }

    /// Restarts the only task.
    async fn restart_task(&mut self) {
        let mut task = self.task.take().unwrap();
        task.process.terminate().unwrap();
        task.process.wait_ended(TEST_TIMEOUT).await.unwrap();
        self.task = Some(self.cluster.start_task("kv-0").unwrap());
        self.cluster.served("kv", 1, TEST_TIMEOUT).await.unwrap();
    }

    /// Reads a pause's metric from the proxy's page.
    async fn number(&self, what: &str, id: u64) -> Option<u64> {
        let page = page(self.proxy.admin, "/metrics").await?;
        let start = format!("mandoline_proxy_{what}{{pause=\"p{id}\"}} ");
        page.lines().find_map(|line| line.strip_prefix(start.as_str()))?.parse().ok()
    }

    async fn until(&self, what: &str, id: u64, number: u64) {
        let is_reached = async |_: &Cluster| (self.number(what, id).await? == number).then_some(());
        self.cluster
            .until(&format!("{what} to be {number}"), TEST_TIMEOUT, is_reached)
            .await
            .unwrap();
    }

    /// Sends a request, and returns the stream with its answer.
    async fn send(&self, method: &str, key: &str, body: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(self.proxy.address).await.unwrap();
        let head = format!(
            "{method} /kv/{key} HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(body).await.unwrap();
        stream
    }
}

/// Reads an answer to its end.
async fn read_response(mut stream: TcpStream) -> String {
    let mut response = String::new();
    let read = timeout(TEST_TIMEOUT, stream.read_to_string(&mut response)).await;
    read.expect("an answer comes").unwrap();
    response
}

fn of_job() -> PauseScope {
    PauseScope { job: Some("kv".parse().unwrap()), ..PauseScope::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_by_time_lets_go_when_it_has_lasted_with_nobody_left_to_say_so() {
    let mut scene = Scene::start().await;
    // The request must arrive before the end, even on a slow machine.
    let id = scene.pause(of_job(), Duration::from_secs(10)).await;
    let held = scene.send("PUT", "a", b"1").await;
    scene.until("pause_held", id, 1).await;
    scene.cluster.kill_nodes();
    assert!(read_response(held).await.starts_with("HTTP/1.1 204"));
    assert!(read_response(scene.send("GET", "a", b"").await).await.ends_with("\r\n\r\n1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_by_flag_holds_over_a_restart_of_the_task_until_it_is_ended() {
    let mut scene = Scene::start().await;
    let scope = PauseScope { methods: vec!["PUT".into()], ..of_job() };
    let id = scene.pause(scope, Duration::from_secs(300)).await;
    let held = scene.send("PUT", "a", b"1").await;
    scene.until("pause_held", id, 1).await;
    // Requests outside of the pause go through.
    assert!(read_response(scene.send("GET", "a", b"").await).await.starts_with("HTTP/1.1 404"));
    scene.restart_task().await;
    scene.end(id, Duration::ZERO).await;
    assert!(read_response(held).await.starts_with("HTTP/1.1 204"));
    assert!(read_response(scene.send("GET", "a", b"").await).await.ends_with("\r\n\r\n1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_forgets_those_who_leave_and_lets_the_others_go_slowly_and_in_order() {
    let mut scene = Scene::start().await;
    let id = scene.pause(of_job(), Duration::from_secs(300)).await;
    let mut all = JoinSet::new();
    let large = vec![b'x'; 1_000_000];
    for n in 1..=50_usize {
        let stream = scene.send("PUT", &format!("key-{}", n % 5), n.to_string().as_bytes()).await;
        scene.until("pause_held", id, n as u64).await;
        all.spawn(async move { (read_response(stream).await, Instant::now(), n) });
    }
    for (n, body) in (1..).zip([&large[..], b"", &large[..]]) {
        let stream = scene.send("PUT", "key-0", body).await;
        scene.until("pause_held", id, 51).await;
        drop(stream);
        scene.until("pause_left_total", id, n).await;
    }
    scene.restart_task().await;
    let ramp = Duration::from_secs(2);
    let began = Instant::now();
    scene.end(id, ramp).await;
    let mut answers: Vec<(String, Instant, usize)> = all.join_all().await;
    answers.sort_by_key(|(_, at, _)| *at);
    assert!(answers.iter().all(|(response, ..)| response.starts_with("HTTP/1.1 204")));
    for key in 0..5 {
        let order: Vec<usize> =
            answers.iter().map(|(_, _, n)| *n).filter(|n| n % 5 == key).collect();
        assert!(order.is_sorted(), "{order:?}");
    }
    // The last request is due in the last fiftieth of the time. Any delay beyond that is the
    // machine's.
    assert!(began.elapsed() >= ramp.mul_f64(0.9), "{:?}", began.elapsed());
    assert_eq!(scene.number("pause_released_total", id).await, Some(50));
    assert!(read_response(scene.send("GET", "key-0", b"").await).await.ends_with("\r\n\r\n50"));
}
