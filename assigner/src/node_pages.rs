//! Reads a node's state for its status pages: the readiness checks and the values of the metrics.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mandoline_control_port::guard::AccessGuard;
use mandoline_control_port::process_metrics::with_process_metrics;
use mandoline_core::log::command::ClusterId;
use mandoline_distributor::certificates::ServerTls;
use mandoline_distributor::hub::Hub;
use tokio::time::timeout;

use crate::alarms::AlarmBoard;
use crate::job_state::StateSources;
use crate::leader_loop::LeaderHandle;
use crate::metrics::{AssignerMetrics, BrakeReading, JobReading, NodeReading};
use crate::raft::{Consensus, RaftRole};
use crate::sessions::Sessions;
use crate::status_pages::{ReadinessCheck, StatusPages};

/// Metrics matter most when the leader's loop is overloaded. Then the states of jobs are unknown.
const LEADER_LOOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The data behind the pages of a node.
pub(crate) struct NodePages {
    pub(crate) consensus: Consensus,
    pub(crate) hub: Hub,
    pub(crate) node: LeaderHandle,
    pub(crate) sessions: Sessions,
    pub(crate) tls: Option<Arc<ServerTls>>,
    pub(crate) guard: AccessGuard,
    pub(crate) metrics: AssignerMetrics,
    pub(crate) alarms: AlarmBoard,
    /// The file with the log and the snapshot.
    pub(crate) database: PathBuf,
}

impl StatusPages for NodePages {
    fn checks(&self) -> Vec<ReadinessCheck> {
        let status = self.consensus.status();
        let member = ReadinessCheck {
            name: "member",
            passed: status.node.is_some(),
            detail: status.node.map_or_else(
                || "has not joined a cluster yet".to_owned(),
                |node| format!("{node} of {} members", status.members.len()),
            ),
        };
        let leader = match &status.role {
            RaftRole::Leader { term } => Ok(format!("this node leads, term {term}")),
            RaftRole::Follower { leader: Some(leader) } if self.consensus.has_leader_contact() => {
                Ok(format!("follows {leader}"))
            }
            RaftRole::Follower { leader: Some(leader) } => {
                Err(format!("{leader} leads, but this node hears nothing from it"))
            }
            RaftRole::Follower { leader: None } => Err("the cluster has no leader".to_owned()),
        };
        let applied = ReadinessCheck {
            name: "applied",
            passed: status.applied.is_some(),
            detail: format!(
                "{} of {} log entries",
                status.applied.unwrap_or_default(),
                status.last_log.unwrap_or_default(),
            ),
        };
        let has_leader = leader.is_ok();
        let detail = leader.unwrap_or_else(|why| why);
        vec![member, ReadinessCheck { name: "leader", passed: has_leader, detail }, applied]
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.consensus.state().cluster
    }

    async fn metrics(&self) -> String {
        let measurements = timeout(LEADER_LOOP_TIMEOUT, self.node.all_measurements()).await;
        let mut measurements = measurements.unwrap_or_default();
        let sources = StateSources::read(&self.consensus, &self.node);
        let status = self.consensus.status();
        let state = self.consensus.state();
        let node = NodeReading {
            leading: matches!(status.role, RaftRole::Leader { .. }),
            leaderless_for: self.hub.leader_contact().lost_for(),
            term: status.term,
            features: state.features.len(),
            last_log: status.last_log.unwrap_or_default(),
            applied: status.applied.unwrap_or_default(),
            members: status.members.len(),
            // The database doubles the length of a full file, but the new half takes no space yet.
            disk_bytes: std::fs::metadata(&self.database).map_or(0, |file| file.blocks() * 512),
            watchers: self.hub.watchers(),
            watchers_opened: self.hub.watchers_opened(),
            lagging_watchers: self.hub.lagging_watchers().len(),
            sessions: self.sessions.count(),
            pauses: state.flags.pauses.len(),
            refused_calls: self.guard.counts().refused(),
            certificate_days: self.tls.as_ref().map(|tls| tls.days_left().unwrap_or_default()),
        };
        let rounds = self.node.rounds();
        let jobs = state.jobs.iter().map(|(name, job)| JobReading {
            job,
            availability: (!sources.follows_leader()).then(|| {
                sources.state_of(job, &measurements.remove(name).unwrap_or_default()).availability
            }),
            round: rounds.get(name).copied().unwrap_or_default(),
            brake: sources.brakes.get(name).map(|brake| BrakeReading {
                missing: brake.hold.missing.len(),
                held_for: brake.held_for(),
            }),
            callers: sources.callers.get(name).cloned().unwrap_or_default(),
            incidents: self.consensus.incidents().counts(name),
            losses: self.node.work.counts(name),
            stores: self.node.work.stores(name).into_values().collect(),
        });
        with_process_metrics(&self.metrics.page(&node, jobs, &self.alarms.alarms()))
    }
}
