//! The parts of this node that operators' calls need.

use std::sync::Arc;
use std::time::Duration;

use mandoline_access::caller::CallCounts;
use mandoline_core::log::command::Command;
use mandoline_core::log::feature::Feature;
use mandoline_core::log::state::{ClusterState, CommandError, CommandReply};
use mandoline_core::model::origin::Operator;
use tokio::time::timeout;
use tonic::Status;
use tracing::info;

use crate::alarms::AlarmBoard;
use crate::api::admin::leader_router::LeaderRouter;
use crate::api::admin::page_cache::PageCache;
use crate::api::admin::purge_queue::PurgeQueue;
use crate::api::admin::statuses::{not_joined, refused};
use crate::api::admin::stored_plans::StoredPlans;
use crate::heat_recorder::HeatRecorder;
use crate::leader_loop::LeaderHandle;
use crate::metrics::AssignerMetrics;
use crate::raft::{Consensus, ProposeError};

/// The timeout for a node to apply a change that it forwarded, so that the next caller sees the
/// change here.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for the leader to find that all nodes support a feature. It asks them each second.
const FEATURE_TIMEOUT: Duration = Duration::from_secs(3);

/// The parts of this node that operators' calls need.
pub(super) struct AdminContext {
    pub(super) consensus: Consensus,
    pub(super) leader: LeaderHandle,
    pub(super) router: LeaderRouter,
    pub(super) metrics: AssignerMetrics,
    pub(super) purges: PurgeQueue,
    /// Plans that operators have seen and may apply.
    pub(super) plans: StoredPlans,
    pub(super) alarms: AlarmBoard,
    pub(super) heat: HeatRecorder,
    /// Counts the refused calls and the purges at this node, which the record of changes omits.
    pub(super) calls: Arc<CallCounts>,
    /// The latest data for open web pages.
    pub(super) pages: PageCache,
}

impl AdminContext {
    /// Makes a change for an operator, and records it in the log file and in the state.
    pub(super) async fn change(
        &self,
        by: &Operator,
        command: Command,
    ) -> Result<CommandReply, ProposeError> {
        let change = self.consensus.state().describe(&command);
        let applied = self.consensus.propose_for(by, command).await?;
        info!(operator = %by, change, "An operator made a change");
        Ok(applied.reply)
    }

    /// Records a change of an operator that has no command of its own in the log.
    pub(super) async fn note_change(&self, by: &Operator, what: String) {
        let note = Command::NoteChange { what: what.as_str().into() };
        // The change itself has succeeded. The log file names it in any case.
        if self.change(by, note).await.is_err() {
            info!(operator = %by, change = what, "An operator made a change");
        }
    }

    /// Refuses a call unless this node has the state of a cluster, or gets it in time. Its empty
    /// state would look like a healthy cluster without jobs.
    pub(super) async fn require_cluster(&self, within: Duration) -> Result<(), Status> {
        self.wait_until(within, |state| state.cluster.is_some()).await;
        self.consensus.state().cluster.map(drop).ok_or_else(not_joined)
    }

    /// Waits for a moment until all nodes support a feature that is newer than
    /// [`Feature::BASELINE`]. A node of 0.1.1 could not read its commands.
    pub(super) async fn wait_for(
        &self,
        feature: Feature,
        refusal: &CommandError,
    ) -> Result<(), Status> {
        self.wait_until(FEATURE_TIMEOUT, |state| state.has(feature)).await;
        let is_on = self.consensus.state().has(feature);
        if is_on { Ok(()) } else { Err(refused(refusal)) }
    }

    /// Waits until this node has applied a change, perhaps by another node. After a timeout the
    /// change holds all the same.
    pub(super) async fn wait_until(
        &self,
        within: Duration,
        has_applied: impl Fn(&ClusterState) -> bool,
    ) {
        let caught_up = async {
            while !has_applied(&self.consensus.state()) {
                let applied = self.consensus.status().applied.unwrap_or_default();
                if !self.consensus.wait_applied(applied + 1).await {
                    return;
                }
            }
        };
        drop(timeout(within, caught_up).await);
    }
}
