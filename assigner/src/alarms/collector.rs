//! Collects a node's findings every two seconds, and publishes its alarms.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mandoline_control_port::guard::AccessGuard;
use mandoline_control_port::process_metrics::open_files;
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::SessionId;
use mandoline_distributor::certificates::ServerTls;
use mandoline_distributor::hub::Hub;
use rustix::process::{Resource, getrlimit};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::alarms::access_findings::access_findings;
use crate::alarms::failing_tasks::{BrokenLinks, failing_tasks};
use crate::alarms::job_findings::{
    caller_findings, full_tasks, job_findings, large_states, late_key_alarms, relay_findings,
    server_findings, store_findings, unstable_tasks, work_findings,
};
use crate::alarms::node_findings::{DescriptorUsage, DiskSpace, NodeFacts, node_findings};
use crate::alarms::rejected_documents::RejectedDocuments;
use crate::alarms::{AlarmBoard, AlarmWatch, Finding};
use crate::leader_loop::LeaderHandle;
use crate::raft::{Consensus, RaftRole, RaftStatus};
use crate::sessions::Sessions;
use crate::wall_clock::wall_time;

/// A pass over 100,000 slices takes a millisecond or two.
const COLLECT_EVERY: Duration = Duration::from_secs(2);

/// The sources of a node's alarms.
pub struct AlarmCollector {
    /// The node's part in the consensus.
    pub consensus: Consensus,
    /// The leader's data, while this node leads.
    pub leader: LeaderHandle,
    /// The hub with the callers.
    pub hub: Hub,
    /// The sessions of tasks, while this node leads.
    pub sessions: Sessions,
    /// The certificate, if the node has one.
    pub tls: Option<Arc<ServerTls>>,
    /// The data directory.
    pub data: PathBuf,
    /// The documents that proxies cannot use, while this node leads.
    pub(crate) rejected_documents: RejectedDocuments,
    /// The tasks to which callers cannot connect, while this node leads.
    pub(crate) broken_links: BrokenLinks,
    /// Whether the node has an operators' token.
    pub has_operator_token: bool,
    /// The access file, and the counts of calls.
    pub guard: AccessGuard,
}

impl AlarmCollector {
    /// Publishes the alarms on a board. Never returns.
    pub async fn run(self, board: AlarmBoard) {
        let mut watch = AlarmWatch::default();
        let mut tick = interval(COLLECT_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let findings = self.collect().await;
            board.publish(watch.update(Instant::now(), findings));
        }
    }

    /// Collects the findings of this moment from all sources.
    async fn collect(&self) -> Vec<Finding> {
        let unhealthy = self.leader.unhealthy_tasks().await;
        let status = self.consensus.status();
        let is_leader = matches!(status.role, RaftRole::Leader { .. });
        let data = self.data.clone();
        // Both read from the system, which may take a moment.
        let measurements = tokio::task::spawn_blocking(move || (disk_space(&data), descriptors()));
        let (disk, descriptors) = measurements.await.unwrap_or_default();
        let revocation_problem = self.tls.as_ref().and_then(|tls| tls.revocation_problem());

        let mut findings = access_findings(&self.guard, revocation_problem, &status);
        findings.extend(relay_findings(self.sessions.relayed(), &self.consensus.state(), &status));
        let state = self.consensus.state();
        findings.extend(node_findings(&self.node_facts(status, &state, disk, descriptors)));
        findings.extend(caller_findings(self.hub.lagging_watchers()));
        findings.extend(self.collect_task_findings(&state));
        if is_leader {
            findings.extend(self.failing_tasks().await);
            findings.extend(self.rejected_documents.findings());
            findings.extend(self.findings_of_jobs(&unhealthy));
        }
        findings
    }

    fn node_facts(
        &self,
        status: RaftStatus,
        state: &ClusterState,
        disk: Option<DiskSpace>,
        descriptors: Option<DescriptorUsage>,
    ) -> NodeFacts {
        let exclusive = state.jobs.values().filter(|job| job.assignment.is_exclusive());
        NodeFacts {
            status,
            has_leader_contact: self.consensus.has_leader_contact(),
            features: Feature::ALL.iter().map(|feature| feature.number()).collect(),
            has_operator_token: self.has_operator_token,
            certificate_days: self.tls.as_ref().and_then(|tls| tls.days_left()),
            certificate_lifetime_days: self.tls.as_ref().and_then(|tls| tls.lifetime_days()),
            disk,
            descriptors,
            shortest_lease: exclusive.map(|job| job.spec.lease).min(),
        }
    }

    /// Forgets old work reports, and returns the findings about incidents, work and servers.
    ///
    /// Every node reports these, because leases mostly end while leaders come and go.
    fn collect_task_findings(&self, state: &ClusterState) -> Vec<Finding> {
        let incidents = self.consensus.incidents();
        let work = &self.leader.work;
        work.expire(|job| state.jobs.contains_key(job));

        let mut findings = Vec::new();
        for (name, job) in &state.jobs {
            findings.extend(unstable_tasks(name, incidents, wall_time()));
            let losses = work.losses(name, incidents, wall_time());
            findings.extend(work_findings(job, &losses, &work.pending(name)));
            findings.extend(store_findings(job, &work.stores(name)));
            findings.extend(large_states(job, &work.heavy_keys(name)));
            findings.extend(late_key_alarms(job, &work.key_alarms(name)));
            findings.extend(full_tasks(job, &work.key_usage(name)));
            findings.extend(server_findings(job, &work.server_faults(name)));
        }
        findings
    }

    /// Returns the leader's findings about all jobs.
    fn findings_of_jobs(&self, unhealthy: &BTreeMap<JobName, Vec<SessionId>>) -> Vec<Finding> {
        let brakes = self.leader.brakes();
        let callers = self.leader.caller_totals();
        let mut findings = Vec::new();
        for (name, job) in &self.consensus.state().jobs {
            let unhealthy = unhealthy.get(name).map_or(&[][..], Vec::as_slice);
            findings.extend(job_findings(job, brakes.get(name), callers.get(name), unhealthy));
        }
        findings
    }

    /// Returns the findings about tasks that callers avoid or cannot reach.
    async fn failing_tasks(&self) -> Vec<Finding> {
        let mut links = self.broken_links.by_job();
        let mut callers = self.leader.caller_totals();
        let brakes = self.leader.brakes();
        let mut findings = Vec::new();
        for (name, job) in &self.consensus.state().jobs {
            let unreached = links.remove(name).unwrap_or_default();
            let avoided = callers.remove(name).unwrap_or_default().outliers;
            if unreached.is_empty() && avoided.is_empty() {
                continue;
            }
            let measurements = self.leader.measurements(name.clone()).await;
            let sends_heartbeats = |session: &_| {
                measurements.get(session).is_some_and(|task| task.connected)
                    && brakes.get(name).is_none_or(|it| !it.hold.missing.contains_key(session))
            };
            findings.extend(failing_tasks(&job.assignment, &unreached, &avoided, sends_heartbeats));
        }
        findings
    }
}

/// Returns the free and the total bytes of a directory's disk.
fn disk_space(dir: &std::path::Path) -> Option<DiskSpace> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    Some(DiskSpace {
        free: disk.f_bavail.saturating_mul(disk.f_frsize),
        total: disk.f_blocks.saturating_mul(disk.f_frsize),
    })
}

/// Returns the used and the allowed file descriptors of this process.
fn descriptors() -> Option<DescriptorUsage> {
    Some(DescriptorUsage { used: open_files()?, allowed: getrlimit(Resource::Nofile).current? })
}
