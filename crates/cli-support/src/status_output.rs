//! The status of a cluster, as tables for people and as JSON for programs.

mod values;
mod json;
mod notices;
mod tables;

pub use crate::status_output::json::{
    deploy_json, hint_json, incidents_json, job_json, quarantine_json, state_json, status_json,
    task_json,
};
pub use crate::status_output::notices::{
    deploys, hints, incidents, job_states, quarantine_line, stale_warning,
};
pub use crate::status_output::tables::{job_page, job_table, node_table, status_table, task_table};
pub use crate::status_output::values::{
    generation, has_too_few_requests, imbalance, job_name, job_state, millionths, similar_job,
    slice, task_named, units,
};

#[cfg(test)]
mod tests {
    use mandoline_core::model::spec::{JobSpec, Metric, Ratio};
    use mandoline_proto::pb;
    use serde_json::{Value, json};

    use super::*;
    use crate::status_output::notices::{alarms, paused};

    fn task(name: &str, session: u64, load: u64) -> pb::TaskStatus {
        let info = pb::TaskInfo {
            name: name.to_owned(),
            address: format!("127.0.0.1:{}", 9_000 + session),
            capacity: 1_000,
            ..Default::default()
        };
        let phase = pb::Phase::Serving.into();
        let task = pb::Task { session, info: Some(info), phase, lease_ms: 0 };
        pb::TaskStatus {
            task: Some(task),
            slices: 2,
            load,
            connected: true,
            key_share: Some(0.5),
            mandoline_version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Default::default()
        }
    }

    fn status() -> pb::StatusReply {
        let spec = JobSpec::new("kv".parse().unwrap());
        let job = pb::JobStatus {
            spec: Some((&spec).into()),
            version: 1,
            generation: Some(pb::Generation { incarnation: 1, number: 42 }),
            slices: 4,
            churn: Some(pb::Churn { moves: 7, keys: 250_000, load: 125_000 }),
            state: Some(pb::JobState { name: "served".to_owned(), ..Default::default() }),
            tasks: vec![task("a", 1, 3_000), task("b", 2, 1_000)],
            ..Default::default()
        };
        let node = pb::NodeStatus {
            node: 1,
            client_address: "127.0.0.1:7400".to_owned(),
            peer_address: "127.0.0.1:7401".to_owned(),
            voter: true,
            leader: true,
            reachable: true,
            matched: 12,
            change: String::new(),
        };
        pb::StatusReply {
            cluster: "0".repeat(32),
            node: 1,
            leader: 1,
            term: 3,
            last_log: 12,
            applied: 12,
            nodes: vec![node],
            jobs: vec![job],
            ..Default::default()
        }
    }

    #[test]
    fn a_task_whose_state_a_drain_would_lose_is_named() {
        let mut status = status();
        let owner = |status: &mut pb::StatusReply, watch: &str| {
            let task = status.jobs[0].tasks[0].task.as_mut().unwrap();
            task.lease_ms = 5_000;
            let info = task.info.as_mut().unwrap();
            info.prepares = true;
            info.watch = watch.to_owned();
        };
        assert!(!status_table(&status).contains("WARNING"));
        owner(&mut status, "");
        let table = status_table(&status);
        assert!(
            table.contains("WARNING  job kv: other tasks cannot fetch the state of a, so"),
            "{table}"
        );
        let json = status_json(&status);
        let loses = |task: usize| json["jobs"][0]["tasks"][task]["loses_by_drain"].clone();
        assert_eq!((loses(0), loses(1)), (true.into(), false.into()));
        owner(&mut status, "10.0.0.1:9100");
        assert!(!status_table(&status).contains("WARNING"));
    }

    #[test]
    fn json_has_the_forms_that_files_accept() {
        let json = status_json(&status());
        let job = &json["jobs"][0];
        assert_eq!(job["generation"], "1.42");
        assert_eq!(job["spec"]["report_every"], "5s");
        assert_eq!(job["spec"]["band"], "2%");
        assert_eq!(job["load"], 4.0);
        assert_eq!(job["imbalance"], 1.5);
        assert_eq!(job["churn"]["keys"], 0.25);
        assert_eq!(job["tasks"][1]["address"], "127.0.0.1:9002");
        assert_eq!(json["leader"], 1);
        assert_eq!(status_json(&pb::StatusReply::default())["leader"], Value::Null);
    }

    #[test]
    fn tables_are_for_people() {
        let text = status_table(&status());
        let expected = "\
cluster 00000000000000000000000000000000  leader n1  term 3  applied 12 of 12

NODE  CLIENTS         PEERS           ROLE    REACHABLE  LOG
n1    127.0.0.1:7400  127.0.0.1:7401  leader  yes         12

JOB  VERSION  GENERATION  TASKS  SLICES  UNSERVED  LOAD  MAX/MEAN  MOVES  MIN/MEAN  IDLEST  STATE
kv         1        1.42      2       4         0   4.0      1.50      7      0.50  b       served

TASK  JOB  SESSION  ADDRESS         PHASE    CONNECTED  SLICES  LOAD  KEYS%
a     kv   s1       127.0.0.1:9001  serving  yes             2   3.0   50.0
b     kv   s2       127.0.0.1:9002  serving  yes             2   1.0   50.0
";
        assert_eq!(text, expected);
    }

    #[test]
    fn metrics_and_hints_are_shown_if_there_are_any() {
        let mut status = status();
        let job = &mut status.jobs[0];
        let memory = Metric { name: "memory".to_owned(), band: Ratio::percent(20) };
        job.spec = Some(
            (&JobSpec { metrics: vec![memory], ..JobSpec::new("kv".parse().unwrap()) }).into(),
        );
        job.tasks[0].metrics = vec![2_500];
        let [name, what, advice] = ["key_too_hot", "it is hot", "add replicas"].map(str::to_owned);
        job.hints = vec![pb::Hint { name, what, advice }];
        let text = status_table(&status);
        assert!(text.contains("KEYS%  METRICS\n") && text.contains("50.0  memory=2.5\n"), "{text}");
        assert!(
            text.ends_with("\nhint key_too_hot: job kv: it is hot\n  add replicas\n"),
            "{text}"
        );
        let job = &status_json(&status)["jobs"][0];
        assert_eq!(job["tasks"][0]["metrics"], json!({ "memory": 2.5 }));
        assert_eq!(job["idlest"], json!({ "task": "b", "of_mean": 0.5 }));
        assert_eq!(job["hints"][0]["hint"], "key_too_hot");
    }

    #[test]
    fn versions_are_shown_while_a_task_has_another() {
        let mut status = status();
        status.jobs[0].tasks[1].mandoline_version.clear();
        let text = status_table(&status);
        let ours = env!("CARGO_PKG_VERSION");
        for part in ["KEYS%  MANDOLINE\n", &format!("50.0  {ours}\n"), "50.0  unknown\n"] {
            assert!(text.contains(part), "{text}");
        }
        let tasks = &status_json(&status)["jobs"][0]["tasks"];
        assert_eq!(tasks[0]["mandoline_version"], ours);
        assert_eq!(tasks[1]["mandoline_version"], Value::Null);
    }

    #[test]
    fn a_task_that_reloads_counts_once() {
        let mut status = status();
        status.jobs[0].tasks.push(task("b", 3, 2_000));
        assert_eq!(imbalance(&status.jobs[0]), Some(1.0));
        assert!(status_table(&status).contains("1.42      2  "), "{}", status_table(&status));
    }

    #[test]
    fn that_requests_are_paused_is_said_on_top() {
        assert_eq!(paused(&[7, 9]), "requests are paused: p7, p9 (`mandoline pause list`)\n\n");
        assert_eq!(paused(&[]), "");
    }

    #[test]
    fn few_requests_have_no_ratio_in_the_table_but_in_json() {
        let job = |few: [bool; 2]| {
            let task = |too_few_requests| pb::TaskStatus {
                load: 100,
                too_few_requests,
                ..pb::TaskStatus::default()
            };
            pb::JobStatus { tasks: few.map(task).to_vec(), ..pb::JobStatus::default() }
        };
        let table = |few| job_table(&[job(few)]).to_string();
        assert!(table([true, true]).contains("too few requests to judge"));
        assert!(table([true, false]).contains(" 1.00 "));
        assert_eq!(job_json(&job([true, true]))["imbalance"], 1.0);
    }

    #[test]
    fn a_job_without_load_has_no_imbalance() {
        assert_eq!(imbalance(&pb::JobStatus::default()), None);
        let page = job_page(&status().jobs[0]);
        assert!(page.starts_with("name: kv\nband: 2%\nchurn_budget: 100%\n"), "{page}");
    }

    #[test]
    fn tasks_that_join_during_a_hold_count_among_all() {
        let mut jobs = status().jobs;
        let missing = vec![pb::Missing::default(); 2];
        jobs[0].brake = Some(pb::Brake { held_ms: 0, tasks: 1, missing });
        assert!(alarms(&jobs).contains("2 of 2 tasks are missing"));
    }
}
