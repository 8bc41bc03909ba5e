//! Tasks that read slowly cost the assigner little memory, even when the assignment changes often.

use std::time::Duration;

use futures_util::future::join_all;
use mandoline_proto::pb;
use mandoline_proto::pb::session_request::Request as TaskMessage;
use mandoline_tests::command::json;
use mandoline_tests::jobs::until_job_applied;
use mandoline_tests::nodes::SingleNode;
use tokio::time::sleep;

use super::scripted_task::{ScriptedTask, info, register};

const TASKS: usize = 600;
const READS_EVERY: Duration = Duration::from_secs(1);
const LENGTH: Duration = Duration::from_secs(20);
/// For each task: the messages on their way, the buffers of its connection, and what the allocator
/// holds in reserve.
const KIB_MAX: u64 = TASKS as u64 * 384;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_that_read_slowly_leave_the_assigners_memory_bounded() {
    let node = SingleNode::spawn(&[]);
    let listen = node.address.to_string();
    let spec = "name: kv\nheartbeat: 5s\nbalance_every: 1s\n";
    until_job_applied(&listen, spec);
    let before = node.process.memory_kib();
    let tasks = (0..TASKS).map(|index| read_slowly(&listen, index));
    let measure = async {
        let mut peak_kib = 0;
        for _ in 0..LENGTH.as_secs() * 10 {
            sleep(Duration::from_millis(100)).await;
            peak_kib = peak_kib.max(node.process.memory_kib());
        }
        peak_kib
    };
    let peak_kib = tokio::select! {
        peak_kib = measure => peak_kib,
        _ = join_all(tasks) => panic!("the tasks have ended"),
    };
    let job = json(&["job", "get", "kv", "-o", "json", "--assigners", &listen]);
    assert_eq!(job["tasks"].as_array().unwrap().len(), TASKS, "all are there");
    println!("{before} KiB before, {peak_kib} KiB at most");
    assert!(peak_kib - before <= KIB_MAX, "{before} KiB before, {peak_kib} KiB at most");
}

/// Registers a task that reads a message now and then, and never ends.
async fn read_slowly(assigner: &str, index: usize) {
    let info = info(&format!("kv-{index}"), 1, &format!("10.0.0.1:{}", index + 1));
    let mut task = ScriptedTask::open(assigner, Some(register(info))).await.unwrap();
    for request in 1.. {
        task.send(TaskMessage::Heartbeat(pb::Heartbeat { request, work: None })).await;
        if !matches!(task.next().await, Ok(Some(_))) {
            panic!("task {index} was cut off");
        }
        sleep(READS_EVERY).await;
    }
}
