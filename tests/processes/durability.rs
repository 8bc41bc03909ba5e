//! Kills all nodes at random moments while changes are made, many times. After each start, every
//! acknowledged change must be there, and generations must only grow.
//!
//! `MANDOLINE_KILLS` sets the number of kills; the default is 12. `MANDOLINE_SEED` repeats the
//! moments of a run.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mandoline::clerk::Clerk;
use mandoline::{Assignment, Generation};
use mandoline_core::model::spec::{Band, JobSpec, Ratio};
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use mandoline_proto::pb::session_reply::Reply;
use mandoline_proto::pb::session_request::Request as TaskMessage;
use mandoline_proto::pb::tasks_client::TasksClient;
use mandoline_tests::cluster::{Cluster, NodeProcess};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::wait::TEST_TIMEOUT;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::callers::number;

/// Acknowledged changes of all writers.
#[derive(Debug, Default)]
struct Acknowledged {
    /// For each job: the last acknowledged version and spec, and later specs without an answer,
    /// which may have been applied.
    jobs: BTreeMap<String, (u64, pb::JobSpec, Vec<pb::JobSpec>)>,
    changes: u64,
    /// Sessions of job `tasks`, with the tasks' names.
    sessions: BTreeMap<u64, String>,
}

type Notes = Arc<Mutex<Acknowledged>>;

/// Creates jobs, and changes them once there are `JOBS`.
async fn write_jobs(writer: usize, admins: Vec<AdminClient<Channel>>, notes: Notes) {
    for turn in 0.. {
        let name = format!("w{writer}-{}", turn % JOBS);
        let spec = JobSpec {
            band: Band::Adaptive(Ratio::from_millionths(100_000 + turn as u32)),
            ..JobSpec::new(name.parse().unwrap())
        };
        let spec = pb::JobSpec::from(&spec);
        if let Some((_, _, sent)) = notes.lock().unwrap().jobs.get_mut(&name) {
            sent.push(spec.clone());
        }
        let mut admin = admins[(turn + writer) % admins.len()].clone();
        let request = pb::ApplyJobRequest { spec: Some(spec.clone()), if_version: None };
        // A failed call may have been applied or not.
        if let Ok(Ok(reply)) = timeout(CALL_WITHIN, admin.apply_job(request)).await {
            let mut notes = notes.lock().unwrap();
            notes.changes += 1;
            notes.jobs.insert(name, (reply.into_inner().version, spec, vec![]));
        }
        sleep(PAUSE).await;
    }
}

/// Starts all writers.
fn write(cluster: &Cluster, notes: &Notes) -> JoinSet<()> {
    let mut writing = JoinSet::new();
    let admins: Vec<_> = (0..3).map(|index| cluster.admin(index)).collect();
    for writer in 0..3 {
        writing.spawn(write_jobs(writer, admins.clone(), Arc::clone(notes)));
    }
    let channel = |node: &NodeProcess| {
        Channel::from_shared(format!("http://{}", node.client)).unwrap().connect_lazy()
    };
    let channels = cluster.nodes.iter().map(channel).collect();
    writing.spawn(register_tasks(channels, Arc::clone(notes)));
    writing
}

/// Registers one task after another. Each falls silent afterwards.
async fn register_tasks(channels: Vec<Channel>, notes: Notes) {
    let mut at = 0;
    for number in 0..TASKS {
        let info = pb::TaskInfo {
            name: format!("t-{number}"),
            incarnation: number + 1,
            address: format!("127.0.0.1:{}", 1 + number),
            ..pb::TaskInfo::default()
        };
        let register = pb::Register {
            job: "tasks".to_owned(),
            info: Some(info.clone()),
            ..pb::Register::default()
        };
        let first = pb::SessionRequest { request: Some(TaskMessage::Register(register)) };
        let mut client = TasksClient::new(channels[at].clone());
        let first_reply = async {
            let requests = tokio_stream::iter([first]);
            let mut replies = client.session(requests).await.ok()?.into_inner();
            replies.message().await.ok()??.reply
        };
        match timeout(CALL_WITHIN, first_reply).await {
            Ok(Some(Reply::Attached(attached))) => {
                notes.lock().unwrap().sessions.insert(attached.session, info.name);
            }
            // Another node leads, or none.
            _ => at = (at + 1) % channels.len(),
        }
        sleep(10 * PAUSE).await;
    }
}

/// Published assignments by generation.
#[derive(Debug, Default)]
struct PublishedAssignments {
    by_generation: BTreeMap<Generation, String>,
}

impl PublishedAssignments {
    /// Records an assignment, and panics if its generation had another one before.
    fn note(&mut self, assignment: &Assignment) {
        let tasks: Vec<_> = assignment.tasks.keys().collect();
        let slices: Vec<_> = assignment
            .slices
            .iter()
            .map(|(slice, assigned)| (slice, &assigned.replicas, assigned.token))
            .collect();
        let text = format!("{tasks:?} {slices:?}");
        let first = self.by_generation.entry(assignment.generation).or_insert_with(|| text.clone());
        assert_eq!(*first, text, "two assignments of generation {}", assignment.generation);
    }

    fn newest(&self) -> Option<Generation> {
        self.by_generation.keys().next_back().copied()
    }
}

/// Watches like a caller, until told to stop.
async fn watch(
    cluster: &Cluster,
    published: &Arc<Mutex<PublishedAssignments>>,
    stop: CancellationToken,
) -> JoinSet<()> {
    let mut watching = JoinSet::new();
    for address in cluster.addresses() {
        let clerk = Clerk::builder("tasks").sources([address]).start().unwrap();
        let published = Arc::clone(published);
        let stop = stop.clone();
        watching.spawn(async move {
            let mut changes = clerk.changes();
            loop {
                if let Some(assignment) = changes.borrow_and_update().clone() {
                    published.lock().unwrap().note(&assignment);
                }
                tokio::select! {
                    changed = changes.changed() => changed.unwrap(),
                    () = stop.cancelled() => return,
                }
            }
        });
    }
    watching
}

/// Compares a node's state with the acknowledged changes.
async fn check(
    cluster: &Cluster,
    index: usize,
    notes: &Notes,
    published: &Mutex<PublishedAssignments>,
) {
    // Reads the acknowledged changes first, because more may be acknowledged before the node
    // answers.
    let (jobs, sessions, newest) = {
        let notes = notes.lock().unwrap();
        let published = published.lock().unwrap();
        (notes.jobs.clone(), notes.sessions.clone(), published.newest())
    };
    let status = cluster.status(index).await.unwrap();
    let found: BTreeMap<&str, &pb::JobStatus> = status
        .jobs
        .iter()
        .map(|job| (job.spec.as_ref().map_or("", |spec| spec.name.as_str()), job))
        .collect();
    let node = index + 1;
    for (name, (version, spec, sent)) in &jobs {
        let job = found.get(name.as_str());
        let job = job
            .unwrap_or_else(|| panic!("node {node} has no job {name}, acknowledged at {version}"));
        let known = job.spec.as_ref().unwrap();
        let good = match job.version.cmp(version) {
            std::cmp::Ordering::Less => false,
            std::cmp::Ordering::Equal => known == spec,
            // Either the answer to this change was lost, or the change was made during this check.
            std::cmp::Ordering::Greater => {
                let now = notes.lock().unwrap().jobs[name].clone();
                sent.contains(known) || now.1 == *known || now.2.contains(known)
            }
        };
        assert!(
            good,
            "node {node} has {job:?}, and {spec:?} was acknowledged as version {version}"
        );
    }
    let tasks = found["tasks"];
    let here: BTreeMap<u64, &str> = tasks
        .tasks
        .iter()
        .filter_map(|task| task.task.as_ref())
        .map(|task| (task.session, task.info.as_ref().map_or("", |info| info.name.as_str())))
        .collect();
    for (session, name) in &sessions {
        assert_eq!(here.get(session), Some(&name.as_str()), "node {node}: session {session}");
    }
    let generation = tasks.generation.map(Generation::from);
    assert!(generation >= newest, "node {node} is at {generation:?}, and {newest:?} was shown");
}

/// Checks that each node gives the newest assignment to a new watcher.
async fn check_new_watchers(cluster: &Cluster, published: &Mutex<PublishedAssignments>) {
    for address in cluster.addresses() {
        let clerk = Clerk::builder("tasks").sources([address]).start().unwrap();
        let assignment =
            timeout(TEST_TIMEOUT, clerk.ready()).await.expect("a node tells what it has");
        let newest = published.lock().unwrap().newest();
        let generation = assignment.generation;
        assert!(Some(generation) >= newest, "{generation} after {newest:?}");
        published.lock().unwrap().note(&assignment);
    }
}

/// Returns the source of the random moments.
fn seeded() -> SplitMix64 {
    SplitMix64::seed_from_u64(number("MANDOLINE_SEED", 1))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_acknowledged_survives_the_death_of_every_node() {
    let kills = number("MANDOLINE_KILLS", 12);
    let mut prng = seeded();
    // A task counts as lost only after an hour, so every acknowledged session must stay.
    let spec = JobSpec {
        heartbeat: Duration::from_secs(3_600),
        balance_every: Duration::from_millis(200),
        ..JobSpec::new("tasks".parse().unwrap())
    };
    let mut cluster = cluster_with_job(3, &(&spec).into()).await;
    let notes = Notes::default();
    let published = Arc::<Mutex<PublishedAssignments>>::default();
    let stop = CancellationToken::new();
    let mut watching = watch(&cluster, &published, stop.clone()).await;
    let mut writing = write(&cluster, &notes);

    let began = Instant::now();
    for round in 1..=kills {
        // One node in four dies during its start.
        if prng.random_range(0..4_u64) > 0 {
            let leader = cluster.settled(TEST_TIMEOUT).await.unwrap();
            check(&cluster, leader.index, &notes, &published).await;
        }
        sleep(Duration::from_millis(prng.random_range(0..KILL_WITHIN_MS))).await;
        cluster.kill_nodes();
        for index in 0..3 {
            cluster.start_node(index).unwrap();
        }
        if round % 10 == 0 {
            let notes = notes.lock().unwrap();
            println!("{round} kills: {} changes, {} tasks", notes.changes, notes.sessions.len());
        }
    }
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    let took = began.elapsed();
    writing.shutdown().await;
    cluster.settled(TEST_TIMEOUT).await.unwrap();
    for index in 0..3 {
        check(&cluster, index, &notes, &published).await;
    }
    stop.cancel();
    while let Some(ended) = watching.join_next().await {
        ended.unwrap();
    }
    check_new_watchers(&cluster, &published).await;

    let notes = notes.lock().unwrap();
    let published = published.lock().unwrap();
    println!(
        "{kills} kills of all three nodes in {:.0} s: {} changes and {} tasks acknowledged, {} assignments shown up to {:?}; all are there",
        took.as_secs_f64(),
        notes.changes,
        notes.sessions.len(),
        published.by_generation.len(),
        published.newest()
    );
    assert!(notes.changes > kills && !notes.sessions.is_empty(), "hardly anything was written");
}

/// Jobs of each writer: enough for many old ones, and few enough to check all.
const JOBS: usize = 40;
/// Tasks that try to register in all. With `MANDOLINE_KILLS=50`, some are left at the end.
const TASKS: u64 = 1_000;
/// Longer than an election, so that kills happen before, during and after one.
const KILL_WITHIN_MS: u64 = 1_500;
/// Timeout of a call. A node looks for a leader for 5 s, and answers then in any case.
const CALL_WITHIN: Duration = Duration::from_secs(10);
/// Pause between two changes of a writer. It keeps the disk busy, but not the machine.
const PAUSE: Duration = Duration::from_millis(10);
