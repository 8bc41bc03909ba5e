//! Load reports of tasks and callers on their way to the leader, which accepts or refuses them.

use std::time::Duration;

use mandoline::clerk::Clerk;
use mandoline::http::key::KeyFrom;
use mandoline_core::log::command::Command;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use mandoline_proto::pb::offer_reply::Reply as OfferReply;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_proxy::active_config::RunningServices;
use mandoline_proxy::config::ProxyConfig;
use mandoline_proxy::proxy::Proxy;
use mandoline_tests::http::ask;
use mandoline_tests::wait::TEST_TIMEOUT;
use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::time::{Instant, interval};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::session::cluster::{InProcessCluster, default_heartbeat, kv};
use crate::session::scripted_task::{ScriptedTask, info, register};
use crate::session::{Reply, SliceKey, TaskMessage, ready, share_everything, task};

const EVERYTHING: pb::Slice = pb::Slice { first: 0, last: u64::MAX };

/// Repeats a step every 20 ms until it returns something.
async fn repeat_until<T>(what: &str, mut step: impl AsyncFnMut() -> Option<T>) -> T {
    let mut tick = interval(Duration::from_millis(20));
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        tick.tick().await;
        if let Some(found) = step().await {
            return found;
        }
        assert!(Instant::now() < deadline, "there never was {what}");
    }
}

async fn job(address: &str) -> pb::JobStatus {
    let mut admin = AdminClient::connect(format!("http://{address}")).await.unwrap();
    let request = pb::GetJobRequest { name: "kv".to_owned() };
    admin.get_job(request).await.unwrap().into_inner()
}

async fn offer(address: &str, offer: pb::Offer) -> Result<OfferReply, Status> {
    let mut tasks = TasksClient::connect(format!("http://{address}")).await.unwrap();
    Ok(tasks.offer(offer).await?.into_inner().reply.unwrap())
}

fn offered(slices: &[(pb::Slice, f64)]) -> pb::Offer {
    let part = |&(slice, load)| pb::SliceOffer { slice: Some(slice), load, failed: 0.0 };
    let slices = slices.iter().map(part).collect();
    pb::Offer { job: "kv".to_owned(), caller: 7, window_ms: 1_000, slices, ..Default::default() }
}

#[tokio::test]
async fn a_hot_key_that_tasks_serve_is_set_apart() {
    let cluster = InProcessCluster::with_job(1).await;
    let tasks = [1, 2, 3].map(|number| task(&cluster, number).start().unwrap());
    for task in &tasks {
        ready(task).await;
    }
    repeat_until("an even start", async || share_everything(&tasks.each_ref()).then_some(())).await;
    let hot = SliceKey::of(b"the one that everyone asks for");
    let mut prng = SplitMix64::seed_from_u64(1);
    let apart = async || {
        // One request in five is for the same key.
        for n in 0..200 {
            let key = if n % 5 == 0 { hot } else { SliceKey(prng.next_u64()) };
            let owner = tasks.iter().find(|task| task.owns_at(key));
            if let Some(owner) = owner {
                let _claimed = owner.claim_at(key, 1.0).unwrap();
            }
        }
        let assignment = cluster.assignment().await;
        (assignment.get(hot).0.width() == 1).then_some(())
    };
    repeat_until("a slice of its own for the hot key", apart).await;
}

#[tokio::test]
async fn hot_keys_that_make_no_sense_are_answered_and_cost_no_session() {
    let cluster = InProcessCluster::with_job(1).await;
    let address = &cluster.nodes[0].address;
    let mut task = ScriptedTask::open(address, Some(register(info("t", 1, "h:1")))).await.unwrap();
    task.session().await;
    let report = |hot: &[(u64, f64)]| {
        let slice = Some(pb::Slice { first: 0, last: 99 });
        TaskMessage::Report(pb::Report {
            generation: Some(pb::Generation { incarnation: 1, number: 1 }),
            window_ms: 200,
            slices: vec![pb::SliceLoad { slice, load: 10.0 }],
            hot: hot
                .iter()
                .map(|&(key, load)| pb::HotKey { key, load, ..Default::default() })
                .collect(),
            ..Default::default()
        })
    };
    let many = vec![(1, 1.0); 257];
    let cases: [(&[(u64, f64)], &str); 6] = [
        (&[(1, f64::NAN)], "hot[0].load: NaN is no load"),
        (&[(1, -1.0)], "hot[0].load: -1 is no load"),
        (&[(2, 1.0), (1, 1.0)], "report: the report's hot keys are out of order or come twice"),
        (&[(100, 1.0)], "report: the report's hot key 0000000000000064 lies in none of its slices"),
        (&many, "report: the report names 257 hot keys"),
        (&[(1, 99.0)], "report: 1 hot keys had more load than their slices"),
    ];
    for (number, (hot, expected)) in (1..).zip(cases) {
        task.send(report(hot)).await;
        let warning = |reply: &Reply| match reply {
            Reply::Warning(warning) => Some(warning.clone()),
            _ => None,
        };
        let warning = task.wait_for("a warning", warning).await;
        assert!(warning.starts_with(expected), "{warning} instead of {expected}");
        task.granted(number).await;
    }
}

#[tokio::test]
async fn offers_are_taken_by_the_leader_and_nonsense_is_refused_by_field() {
    let cluster = InProcessCluster::with_job(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let good = || offered(&[(EVERYTHING, 5.0)]);
    match offer(&leader.address, good()).await.unwrap() {
        OfferReply::Taken(taken) => assert_eq!(taken.report_every_ms, 200),
        other @ OfferReply::Redirect(_) => panic!("{other:?}"),
    }
    match offer(&follower.address, good()).await.unwrap() {
        OfferReply::Redirect(redirect) => assert_eq!(redirect.address, leader.address),
        other @ OfferReply::Taken(_) => panic!("{other:?}"),
    }
    let hot = |key| pb::HotKey { key, load: 1.0, ..Default::default() };
    let more_failed = pb::SliceOffer { slice: Some(EVERYTHING), load: 1.0, failed: 2.0 };
    let many = vec![(EVERYTHING, 0.0); 4_097];
    let cases = [
        (pb::Offer { job: "a/b".to_owned(), ..good() }, Code::InvalidArgument, "name \"a/b\""),
        (pb::Offer { job: "none".to_owned(), ..good() }, Code::NotFound, "none"),
        (pb::Offer { window_ms: 0, ..good() }, Code::InvalidArgument, "window is 0ns"),
        (offered(&[(EVERYTHING, f64::NAN)]), Code::InvalidArgument, "slices[0].load: NaN"),
        (offered(&[(EVERYTHING, 2e9)]), Code::InvalidArgument, "slices[0].load: 2000000000"),
        (offered(&[(EVERYTHING, 1.0); 2]), Code::InvalidArgument, "out of order or overlap"),
        (offered(&many), Code::InvalidArgument, "has 4097 slices"),
        (
            pb::Offer { slices: vec![more_failed], ..good() },
            Code::InvalidArgument,
            "failed than was offered",
        ),
        (
            pb::Offer { hot: vec![hot(2), hot(1)], ..good() },
            Code::InvalidArgument,
            "hot keys are out of order",
        ),
    ];
    for (bad, code, message) in cases {
        let status = offer(&leader.address, bad).await.unwrap_err();
        assert_eq!(status.code(), code, "{status}");
        assert!(status.message().contains(message), "{} instead of {message}", status.message());
    }
}

#[tokio::test]
async fn what_a_clerk_offers_reaches_the_leader_wherever_it_asks() {
    let cluster = InProcessCluster::with_job(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let clerk =
        Clerk::builder(kv()).sources([&follower.address]).report_offered(true).start().unwrap();
    clerk.ready().await;
    let seen = async || {
        clerk.offer(b"a key", 3.0).unwrap();
        clerk.failed(b"a key", 1.0).unwrap();
        let job = job(&leader.address).await;
        (job.callers == 1 && job.offered_failed > 0).then_some(job)
    };
    let job = repeat_until("a report of the offered load", seen).await;
    assert!((job.offered_failed * 2..job.offered_failed * 4).contains(&job.offered), "{job:?}");
    assert!(clerk.offer(b"a key", f64::NAN).is_err() && clerk.failed(b"a key", -1.0).is_err());
}

#[tokio::test]
async fn offers_pass_over_those_who_take_none_and_follow_the_leader() {
    let mut cluster = InProcessCluster::with_job(3).await;
    let peer = task(&cluster, 1).watch_address("127.0.0.1:0").start().unwrap();
    ready(&peer).await;
    let mut sources = vec![peer.watch_address().unwrap().clone()];
    sources.extend(cluster.addresses().iter().map(|address| address.parse().unwrap()));
    let clerk = Clerk::builder(kv()).sources(sources).report_offered(true).start().unwrap();
    clerk.ready().await;
    let until_offer_arrives = async |cluster: &InProcessCluster| {
        let leader = cluster.leader().await.address.clone();
        let seen = async || {
            clerk.offer(b"a key", 1.0).unwrap();
            (job(&leader).await.offered > 0).then_some(())
        };
        repeat_until("a report at the leader", seen).await;
    };
    until_offer_arrives(&cluster).await;
    cluster.take_leader().await.kill();
    until_offer_arrives(&cluster).await;
}

#[tokio::test]
async fn a_proxy_tells_what_it_could_not_deliver() {
    let cluster = InProcessCluster::with_job(1).await;
    let address = cluster.nodes[0].address.clone();
    // The task owns every key, but its address has no server.
    let task = task(&cluster, 1).start().unwrap();
    ready(&task).await;
    let clerk = Clerk::builder(kv()).sources([&address]).report_offered(true);
    let clerk = clerk.start().unwrap();
    clerk.ready().await;
    let stop = CancellationToken::new();
    let any = "127.0.0.1:0".parse().unwrap();
    let mut config = ProxyConfig::new(any, KeyFrom::path(1), kv());
    // There will be no other owner, so requests fail at once.
    config.timeouts.hold = Duration::from_millis(50);
    let services = RunningServices::new([clerk]);
    let proxy = Proxy::start(config, services, &stop).unwrap();
    let local = proxy.local_addr();
    let failure_reported = async || {
        let request = tokio::task::spawn_blocking(move || ask(local, "GET", "/kv/key", ""));
        let response = request.await.unwrap().unwrap();
        assert!(response.status >= 500, "{response:?}");
        let job = job(&address).await;
        (job.callers == 1 && job.offered > 0 && job.offered_failed > 0).then_some(())
    };
    repeat_until("a report of the failures", failure_reported).await;
    proxy.stop().await;
}

/// The tasks report invented loads. The leader compares them with the callers' reports.
#[tokio::test]
async fn a_task_that_drowns_and_one_that_lies_are_told_by_their_callers() {
    let cluster = InProcessCluster::start(1).await;
    cluster.propose(Command::ApplyJob { spec: default_heartbeat(), if_version: None }).await;
    let address = &cluster.nodes[0].address;
    let mut tasks = Vec::new();
    for n in 1..=5_u64 {
        let info = info(&format!("t{n}"), n, &format!("h:{n}"));
        let mut raw = ScriptedTask::open(address, Some(register(info))).await.unwrap();
        tasks.push((raw.session().await, raw));
    }
    let drowns = tasks[1].0;
    let lies = tasks[3].0;
    // Waits until the leader judges both tasks correctly.
    let mut beat = 0;
    let known = async || {
        beat += 1;
        let assignment = cluster.assignment().await;
        // Callers offer 60 units a second to each slice.
        let slices: Vec<(pb::Slice, f64)> =
            assignment.slices.iter().map(|(slice, _)| (slice.into(), 60.0)).collect();
        offer(address, offered(&slices)).await.unwrap();
        for (session, raw) in &mut tasks {
            let load = if *session == drowns {
                15.0
            } else if *session == lies {
                1e8
            } else {
                60.0
            };
            let own = assignment.of(mandoline_core::model::task::SessionId(*session));
            let slices = own.map(|(slice, _)| pb::SliceLoad { slice: Some(slice.into()), load });
            raw.send(TaskMessage::Report(pb::Report {
                generation: Some(assignment.generation.into()),
                window_ms: 1_000,
                slices: slices.collect(),
                ..pb::Report::default()
            }))
            .await;
            raw.granted(beat).await;
        }
        let job = job(address).await;
        let of = |session| {
            let is_its = |task: &&pb::TaskStatus| task.task.as_ref().unwrap().session == session;
            job.tasks.iter().find(is_its).unwrap()
        };
        let drowning = of(drowns);
        let liar = of(lies);
        let per_slice = |task: &pb::TaskStatus| task.load / task.slices.max(1);
        let suspects = job.tasks.iter().filter(|task| task.suspect).count();
        let right = liar.suspect && suspects == 1 && per_slice(drowning) > 50_000;
        (right && per_slice(liar) < 90_000).then_some(())
    };
    repeat_until("the truth about both", known).await;
}
