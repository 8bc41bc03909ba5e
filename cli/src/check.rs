//! `mandoline check`: collects the alarms, incidents and hints of all nodes.

mod diagnosis;

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::status_output::{
    deploy_json, deploys, hint_json, hints, incidents, incidents_json, job_name, job_state,
    job_states, stale_warning, state_json,
};
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::units::age;
use mandoline_core::model::task::Address;
use mandoline_core::model::text::counted;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Request;

use crate::admin_commands::AdminArgs;
use crate::check::diagnosis::{all_alarms, clusters_differ};

/// The replies of all nodes.
pub(crate) struct ClusterCheck {
    nodes: Vec<NodeResult>,
    /// The alarms, each once.
    alarms: Vec<pb::Alarm>,
    /// The status, with the jobs. Their incidents and hints are no alarms, and neither is a job
    /// that never had a task: its tasks may start later.
    status: pb::StatusReply,
}

/// A member, and its reply or the reason why there is none.
type NodeResult = (pb::NodeStatus, Result<NodeCheck, String>);

/// The reply of a node.
#[derive(Default)]
struct NodeCheck {
    version: String,
    leads: bool,
    alarms: Vec<pb::Alarm>,
    /// Refused calls and purges since the node started, by caller.
    calls: Vec<pb::CallCount>,
    round_trip_ms: f64,
    /// How far the node's clock is ahead of this machine's.
    clock_ahead_ms: i64,
}

/// Runs `check`.
pub(crate) async fn run(ask: AdminArgs) -> Result<ExitCode, UserError> {
    let check = ClusterCheck::ask(&ask.client()?).await?;
    ask.output.print(&check.json(), check.text());
    Ok(ExitCode::from(u8::from(!check.alarms.is_empty())))
}

impl ClusterCheck {
    /// Asks every node of the first assigner's cluster, and every given address for its cluster.
    pub(crate) async fn ask(client: &AssignerClient) -> Result<Self, UserError> {
        let members = async {
            let status = client.status().await?;
            let calls = status.nodes.clone().into_iter().map(async |node| {
                let reply = ask_node(client, &node).await;
                (node, reply.map_err(|error| error.line()))
            });
            Ok::<_, UserError>((join_all(calls).await, status))
        };
        let cluster_of = async |address: &Address| {
            let status = client.only(address.clone()).status().await.ok()?;
            Some((address.clone(), status.cluster))
        };
        let clusters = join_all(client.addresses.iter().map(cluster_of));
        let (members, clusters) = tokio::join!(members, clusters);
        let (nodes, status) = members?;
        let clusters = clusters_differ(clusters.into_iter().flatten());
        let alarms = clusters.into_iter().chain(all_alarms(&nodes)).collect();
        Ok(Self { nodes, alarms, status })
    }

    /// Returns true if no leader has answered. Only the leader knows most alarms of jobs.
    fn is_stale(&self) -> bool {
        let mut replies = self.nodes.iter().filter_map(|(_, reply)| reply.as_ref().ok());
        self.status.stale && !replies.any(|reply| reply.leads)
    }

    fn jobs_without_task(&self) -> impl Iterator<Item = &str> {
        self.status.jobs.iter().filter(|job| job_state(job).name == "no_task_yet").map(job_name)
    }

    /// Returns the result as JSON.
    pub(crate) fn json(&self) -> Value {
        let node = |(node, reply): &NodeResult| {
            let check = reply.as_ref().ok();
            json!({
                "node": node.node,
                "address": node.client_address,
                "version": check.map(|check| &check.version),
                "round_trip_ms": check.map(|check| check.round_trip_ms),
                "clock_ahead_ms": check.map(|check| check.clock_ahead_ms),
                "error": reply.as_ref().err(),
            })
        };
        let alarm = |alarm: &pb::Alarm| {
            json!({
                "alarm": alarm.name,
                "job": (!alarm.job.is_empty()).then_some(&alarm.job),
                "node": (alarm.node != 0).then_some(alarm.node),
                "document": (!alarm.document.is_empty()).then_some(&alarm.document),
                "caller": (!alarm.caller.is_empty()).then_some(&alarm.caller),
                "what": alarm.what,
                "advice": alarm.advice,
                "lasts_seconds": alarm.lasts_ms / 1_000,
            })
        };
        let call = |(node, call): (u64, &pb::CallCount)| {
            json!({
                "node": node,
                "caller": (!call.caller.is_empty()).then_some(&call.caller),
                "what": call.what,
                "count": call.count,
                "seconds_ago": call.before_ms / 1_000,
            })
        };
        let mut states = Vec::new();
        let mut deploys = Vec::new();
        let mut hints = Vec::new();
        let mut incidents = Vec::new();
        for job in &self.status.jobs {
            let with_job = |mut json: Value| {
                json["job"] = job_name(job).into();
                json
            };
            states.push(with_job(state_json(job)));
            deploys.extend(job.deploys.iter().map(deploy_json).map(with_job));
            hints.extend(job.hints.iter().map(hint_json).map(with_job));
            incidents.extend(job.incidents.iter().map(incidents_json).map(with_job));
        }
        json!({
            "nodes": self.nodes.iter().map(node).collect::<Value>(),
            "alarms": self.alarms.iter().map(alarm).collect::<Value>(),
            "jobs_without_task": self.jobs_without_task().collect::<Value>(),
            "stale": self.is_stale(),
            "states": states,
            "deploys": deploys,
            "incidents": incidents,
            "hints": hints,
            "calls": self.calls().map(call).collect::<Value>(),
        })
    }

    /// Returns the counted calls of each node.
    fn calls(&self) -> impl Iterator<Item = (u64, &pb::CallCount)> {
        let replies =
            self.nodes.iter().filter_map(|(node, it)| Some((node.node, it.as_ref().ok()?)));
        replies.flat_map(|(node, reply)| reply.calls.iter().map(move |call| (node, call)))
    }

    /// Returns the result as text.
    pub(crate) fn text(&self) -> String {
        let mut text = format!("{}\n", self.node_table());
        if self.is_stale() {
            text += &stale_warning(&self.status);
        }
        for alarm in &self.alarms {
            let about = match alarm.job.as_str() {
                "" => String::new(),
                job => format!("job {job}: "),
            };
            let lasts = match alarm.lasts_ms {
                0 => String::new(),
                lasts => format!(", for {}", age(Duration::from_millis(lasts))),
            };
            text += &format!("{}: {about}{}{lasts}\n  {}\n", alarm.name, alarm.what, alarm.advice);
        }
        if self.alarms.is_empty() {
            text += "no alarms\n";
        }
        let jobs = &self.status.jobs;
        if self.status.stale {
            text += "\nthe state of each job is unknown\n";
        } else if jobs.iter().all(|job| job.state.is_some()) {
            // A leader of 0.1.1 sends no states.
            let served = jobs.iter().filter(|job| job_state(job).name == "served").count();
            let all = counted(jobs.len() as u64, "job");
            text += &format!("\n{}{served} of {all} served\n", job_states(jobs));
        }
        text += &deploys(jobs);
        text += &incidents(&self.status.jobs);
        text += &hints(&self.status.jobs);

        if self.calls().next().is_some() {
            text += &format!("\n{}", self.call_table());
        }
        text
    }

    fn node_table(&self) -> TextTable {
        let mut table = TextTable::new(&["NODE", "ADDRESS", "VERSION", "ROUND-TRIP", "CLOCK"]);
        for (node, reply) in &self.nodes {
            let check = reply.as_ref().ok();
            table.row([
                format!("n{}", node.node),
                node.client_address.clone(),
                check.map_or_else(String::new, |check| check.version.clone()),
                check.map_or_else(String::new, |it| format!("{:.1}ms", it.round_trip_ms)),
                check.map_or_else(String::new, |it| {
                    format!("{:+.1}s", it.clock_ahead_ms as f64 / 1e3)
                }),
            ]);
        }
        table
    }

    fn call_table(&self) -> TextTable {
        let mut calls = TextTable::new(&["NODE", "CALLER", "SINCE ITS START", "TIMES", "LATEST"]);
        for (node, pb::CallCount { caller, what, count, before_ms }) in self.calls() {
            let latest = format!("{} ago", age(Duration::from_millis(*before_ms)));
            calls.row([
                format!("n{node}"),
                caller.clone(),
                what.clone(),
                count.to_string(),
                latest,
            ]);
        }
        calls
    }
}

async fn ask_node(client: &AssignerClient, node: &pb::NodeStatus) -> Result<NodeCheck, UserError> {
    let address = node.client_address.parse().map_err(UserError::new)?;
    // The first call waits for the connection, so the second one is measured.
    let call = async |admin: &mut AdminStub, request: Request<pb::CheckRequest>| {
        admin.check(pb::CheckRequest {}).await?;
        let started_at = Instant::now();
        let reply = admin.check(request).await?;
        Ok(reply.map(|reply| (reply, started_at.elapsed())))
    };
    let (reply, round_trip) = client.only(address).ask(pb::CheckRequest {}, call).await?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis);
    let sent = now.saturating_sub(millis(round_trip / 2));
    let signed = |time: u64| i64::try_from(time).unwrap_or(i64::MAX);
    Ok(NodeCheck {
        version: reply.version,
        leads: reply.leads,
        alarms: reply.alarms,
        calls: reply.calls,
        round_trip_ms: round_trip.as_secs_f64() * 1e3,
        clock_ahead_ms: signed(reply.at_ms) - signed(sent),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node: u64) -> pb::NodeStatus {
        pb::NodeStatus { node, ..pb::NodeStatus::default() }
    }

    fn reply(alarms: Vec<pb::Alarm>) -> Result<NodeCheck, String> {
        Ok(NodeCheck { alarms, ..NodeCheck::default() })
    }

    fn text(nodes: Vec<NodeResult>) -> String {
        let alarms = all_alarms(&nodes);
        let spec = Some(pb::JobSpec { name: "hello".to_owned(), ..pb::JobSpec::default() });
        let [name, why] = ["no_task_yet", "it is new"].map(str::to_owned);
        let state = Some(pb::JobState { name, why, advice: String::new() });
        let jobs = vec![pb::JobStatus { spec, state, ..pb::JobStatus::default() }];
        ClusterCheck { nodes, alarms, status: pb::StatusReply { jobs, ..<_>::default() } }.text()
    }

    #[test]
    fn a_silent_node_is_described_by_the_leader_that_misses_it() {
        let by_leader = pb::Alarm {
            name: "member_unreachable".to_owned(),
            node: 1,
            what: "n1 does not answer the leader".to_owned(),
            lasts_ms: 45_000,
            ..pb::Alarm::default()
        };
        let silent = || (node(1), Err("connection refused".to_owned()));
        let known = text(vec![silent(), (node(2), reply(vec![by_leader]))]);
        assert!(known.contains("unreachable: n1 does not answer the leader, for 45s\n"), "{known}");
        assert_eq!(known.matches("member_unreachable").count(), 1, "{known}");
        let unknown = text(vec![silent(), (node(2), reply(vec![]))]);
        assert!(unknown.contains("unreachable: n1 does not answer this machine\n"), "{unknown}");
    }

    #[test]
    fn a_job_that_never_had_a_task_is_named_and_is_no_alarm() {
        let text = text(vec![(node(1), reply(vec![]))]);
        assert!(text.contains("no alarms\n\njob hello: no task yet: it is new\n"), "{text}");
        assert!(text.ends_with("\n0 of 1 job served\n"), "{text}");
    }
}
