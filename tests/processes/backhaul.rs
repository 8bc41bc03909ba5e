//! An application forwards a large body in little memory, and a request ends when one of its sides
//! leaves.
//!
//! All requests go to the task that does not own the key: the *near* task. The owner is the *far*
//! task.

use std::convert::Infallible;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use mandoline_core::model::spec::JobSpec;
use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, EchoProcess};
use mandoline_tests::echo::{AnyBody, KEY_HEADER, any_body, filler_body};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::process::memory_kib;
use mandoline_tests::wait::TEST_TIMEOUT;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

type HttpClient = Client<HttpConnector, AnyBody>;

/// Returns a client of HTTP/1.1, and one of HTTP/2.
fn clients() -> [HttpClient; 2] {
    let builder = || Client::builder(TokioExecutor::new());
    [builder().build_http(), builder().http2_only(true).build_http()]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_body_is_forwarded_in_little_memory() {
    let scene = Scene::start().await;
    for client in &clients() {
        scene.assert_little_memory(async |bytes| scene.upload(client, bytes).await).await;
        scene.assert_little_memory(async |bytes| scene.download(client, bytes).await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_owner_notices_a_client_that_leaves_in_the_middle_of_a_body() {
    let scene = Scene::start().await;
    for client in &clients() {
        let before = scene.broken_bodies(client).await;
        scene.begin_upload(client).await.abort();
        scene.until_more_broken_bodies(client, before).await;

        let before = scene.broken_bodies(client).await;
        drop(scene.begin_download(client).await);
        scene.until_more_broken_bodies(client, before).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_fails_if_the_owner_dies() {
    for client in &clients() {
        let mut scene = Scene::start().await;
        let upload = scene.begin_upload(client).await;
        scene.far.process.kill();
        // Either the near task responds with a failure, or the request fails.
        let response = timeout(TEST_TIMEOUT, upload).await.expect("the upload ends").unwrap();
        assert!(!response.is_ok_and(|response| response.status().is_success()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_download_fails_if_the_owner_dies() {
    for client in &clients() {
        let mut scene = Scene::start().await;
        let body = scene.begin_download(client).await;
        scene.far.process.kill();
        let length = timeout(TEST_TIMEOUT, length_of(body)).await.expect("the download ends");
        assert!(length.is_err(), "an incomplete body ended without an error");
    }
}

/// Two tasks, and a key of the far one.
struct Scene {
    near: EchoProcess,
    far: EchoProcess,
    key: String,
    cluster: Cluster,
}

impl Scene {
    async fn start() -> Self {
        let balance_every = Duration::from_millis(100);
        let spec = JobSpec { balance_every, ..JobSpec::new("kv".parse().unwrap()) };
        let cluster = cluster_with_job(1, &(&spec).into()).await;
        let near = cluster.start_echo("kv-0").unwrap();
        let far = cluster.start_echo("kv-1").unwrap();
        cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
        let mut scene = Self { near, far, key: String::new(), cluster };
        scene.find_far_key().await;

        // Otherwise the test's own load could move the key to the near task. Then the far task's
        // death would not affect the client.
        let freeze = pb::FreezeJobRequest { job: "kv".to_owned(), unfreeze: false };
        scene.cluster.admin(0).freeze_job(freeze).await.unwrap();
        // A move that began before the freeze may have taken the first key away.
        scene.key = scene.find_far_key().await;
        scene
    }

    /// Waits until both tasks agree that the far one owns some key, and returns that key.
    async fn find_far_key(&self) -> String {
        let [client, _] = &clients();
        let poll = async |_: &Cluster| {
            for key in (0..KEYS).map(|n| format!("key-{n}")) {
                let owner_by = |task| fetch_text(client, post(task, "/", &key, filler_body(0)));
                let by_near = owner_by(self.near.address).await.ok()?;
                let by_far = owner_by(self.far.address).await.ok()?;
                if by_near == self.far.name && by_far == self.far.name {
                    return Some(key);
                }
            }
            None
        };
        self.cluster.until("the far task to own a key", TEST_TIMEOUT, poll).await.unwrap()
    }

    /// Checks that a large body arrives whole, and adds little to the near task's peak memory.
    async fn assert_little_memory(&self, transfer: impl AsyncFn(u64) -> u64) {
        // After this, the task has the connections and buffers that any request needs.
        transfer(1).await;
        let id = self.near.process.id();
        // Resets the peak to the current memory (proc(5)).
        fs::write(format!("/proc/{id}/clear_refs"), "5").unwrap();
        let before_kib = memory_kib(id, "RssAnon:").unwrap();

        assert_eq!(transfer(LARGE_BYTES).await, LARGE_BYTES);
        // The peak includes the pages of the binary, which the kernel maps as new code runs.
        let peak_kib = memory_kib(id, "VmHWM:").unwrap();
        let mapped_kib = ["RssFile:", "RssShmem:"].map(|field| memory_kib(id, field).unwrap());
        let extra_kib = peak_kib.saturating_sub(before_kib + mapped_kib.iter().sum::<u64>());
        assert!(extra_kib <= EXTRA_KIB_MAX, "{extra_kib} KiB");
    }

    /// Sends a body to the owner, and returns the number of bytes that the owner has read.
    async fn upload(&self, client: &HttpClient, bytes: u64) -> u64 {
        let request = self.request("/take", filler_body(bytes));
        fetch_text(client, request).await.unwrap().parse().unwrap()
    }

    /// Requests a body from the owner, and returns its length.
    async fn download(&self, client: &HttpClient, bytes: u64) -> u64 {
        let request = self.request(&format!("/give/{bytes}"), filler_body(0));
        length_of(client.request(request).await.unwrap().into_body()).await.unwrap()
    }

    /// Starts sending an endless body, and returns when the owner is reading it.
    async fn begin_upload(
        &self,
        client: &HttpClient,
    ) -> JoinHandle<Result<Response<Incoming>, hyper_util::client::legacy::Error>> {
        let (sender, mut sent) = mpsc::channel(1);
        let parts = futures_util::stream::unfold(sender, |sender| async move {
            // Nobody counts the parts after the first `LARGE_BYTES`.
            sender.send(()).await.ok();
            Some((Ok::<_, Infallible>(Frame::data(Bytes::from_static(&[0; PART_BYTES]))), sender))
        });
        let request = self.request("/take", any_body(StreamBody::new(parts)));
        let upload = tokio::spawn(client.request(request));
        for _ in 0..LARGE_BYTES / PART_BYTES as u64 {
            let part = timeout(TEST_TIMEOUT, sent.recv()).await;
            assert!(matches!(part, Ok(Some(()))) && !upload.is_finished(), "the upload broke off");
        }
        upload
    }

    /// Requests a body of a terabyte, and returns it after its first part.
    async fn begin_download(&self, client: &HttpClient) -> Incoming {
        let request = self.request(&format!("/give/{}", 1_u64 << 40), filler_body(0));
        let mut body = client.request(request).await.unwrap().into_body();
        body.frame().await.unwrap().unwrap();
        body
    }

    /// Returns how many bodies broke off at the owner.
    async fn broken_bodies(&self, client: &HttpClient) -> u64 {
        let request = post(self.far.address, "/left", &self.key, filler_body(0));
        fetch_text(client, request).await.unwrap().parse().unwrap()
    }

    async fn until_more_broken_bodies(&self, client: &HttpClient, before: u64) {
        let poll = async |_: &Cluster| (self.broken_bodies(client).await > before).then_some(());
        self.cluster.until("the owner to notice", TEST_TIMEOUT, poll).await.unwrap();
    }

    /// Returns a request that the near task has to forward.
    fn request(&self, path: &str, body: AnyBody) -> Request<AnyBody> {
        post(self.near.address, path, &self.key, body)
    }
}

fn post(task: SocketAddr, path: &str, key: &str, body: AnyBody) -> Request<AnyBody> {
    Request::post(format!("http://{task}{path}")).header(KEY_HEADER, key).body(body).unwrap()
}

async fn fetch_text(client: &HttpClient, request: Request<AnyBody>) -> anyhow::Result<String> {
    let (head, body) = client.request(request).await?.into_parts();
    let text = String::from_utf8(body.collect().await?.to_bytes().to_vec())?;
    ensure!(head.status.is_success(), "{}: {text}", head.status);
    Ok(text)
}

/// Reads a body to its end without keeping it.
async fn length_of(mut body: Incoming) -> hyper::Result<u64> {
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        length += frame?.data_ref().map_or(0, Bytes::len) as u64;
    }
    Ok(length)
}

/// More than all buffers on the way, so such a body has to be streamed.
const LARGE_BYTES: u64 = 64 << 20;
/// The windows of HTTP/2 take about 1 MiB, and the allocator takes memory in large steps.
const EXTRA_KIB_MAX: u64 = 4 << 10;
const PART_BYTES: usize = 16 << 10;
/// How many keys to try. The far task owns half of them.
const KEYS: usize = 100;
