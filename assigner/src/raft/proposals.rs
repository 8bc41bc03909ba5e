//! Proposals: commands for the log, and the proof that this node still leads.

use std::sync::Arc;
use std::time::Duration;

use mandoline_core::log::command::{Command, LogEntry};
use mandoline_core::log::state::{ApplyResult, CommandError};
use mandoline_core::model::origin::{EntryOrigin, Operator};
use mandoline_proto::pb;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::vote::RaftLeaderId;
use openraft::{LinearizerOption, ReadPolicy};
use prost::Message;
use tokio::time::{Instant, timeout, timeout_at};

use crate::raft::Consensus;
use crate::raft::first_entries::has_first_entries;
use crate::raft::node::LEADER_RETRY_EVERY;
use crate::raft::role::LeaderAddress;
use crate::raft::runner::Raft;
use crate::raft::types::LeaderId;
use crate::wall_clock::wall_time;

/// The largest encoded command. A plan that touches a million slices weighs half of it.
pub const COMMAND_BYTES_MAX: usize = 64 << 20;
/// With the default heartbeat, a task looks for another leader if a grant takes longer.
const SLOW_CONFIRMATION: Duration = Duration::from_secs(1);

/// A reason why a command was not applied, or may not have been.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The state rejected the command, and is unchanged.
    #[error(transparent)]
    Refused(#[from] CommandError),
    /// Only the leader can propose. The command had no effect: ask the leader.
    #[error("this node is not the leader{}", .leader.as_ref().map_or(String::new(), |leader| format!(": ask {leader}")))]
    NotLeader {
        /// The leader, if it is known.
        leader: Option<LeaderAddress>,
    },
    /// The command may have been applied, or may still be. Check the state before a retry.
    #[error(
        "no quorum answered in time, and the command may still be applied: check the current state before you retry"
    )]
    Unknown,
    /// The command is too large for the log.
    #[error("the command has {bytes} bytes, and the limit is {COMMAND_BYTES_MAX}")]
    TooLarge {
        /// The size of the command.
        bytes: usize,
    },
    /// The node is stopping, or has failed.
    #[error("the node has stopped")]
    Stopped,
}

impl Consensus {
    /// Proposes a command, and waits until this node has applied it.
    pub fn propose(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<ApplyResult, ProposeError>> + Send {
        self.propose_by(None, Arc::new(command.into()))
    }

    /// Proposes a command that an operator asked for, and waits until this node has applied it.
    pub fn propose_for(
        &self,
        by: &Operator,
        command: Command,
    ) -> impl Future<Output = Result<ApplyResult, ProposeError>> + Send {
        self.propose_by(Some(by.clone()), Arc::new(command.into()))
    }

    async fn propose_by(
        &self,
        by: Option<Operator>,
        mut entry: Arc<LogEntry>,
    ) -> Result<ApplyResult, ProposeError> {
        check_size(&entry)?;

        let timings = self.node.raft.timings();
        let deadline = Instant::now() + timings.proposal_timeout;
        // An election may be in progress, which this node may win. By this time, it has either
        // found a leader or there is none.
        let search_deadline = (Instant::now() + self.node.raft.step_down_timeout()).min(deadline);

        loop {
            let raft = self.node.raft.current().filter(|raft| !self.lacks_first_entries(raft));
            let forward = match raft {
                None => ForwardToLeader::empty(),
                Some(raft) => {
                    add_origin(&mut entry, by.as_ref());
                    let response = timeout_at(deadline, raft.client_write(entry.clone())).await;

                    // Only the reply that this node is not the leader allows another attempt. After
                    // a timeout or any other error, the entry may still be committed, and a retry
                    // could apply it twice.
                    match response.map_err(|_| ProposeError::Unknown)? {
                        Ok(response) => {
                            return Ok(response.data.expect("every command has a result")?);
                        }
                        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                            forward
                        }
                        Err(RaftError::APIError(_)) => return Err(ProposeError::Unknown),
                        Err(RaftError::Fatal(_)) => return Err(self.interruption()),
                    }
                }
            };

            if self.has_ended() {
                return Err(ProposeError::Stopped);
            }
            let leader = self.other_leader(&forward);
            if leader.is_some() || Instant::now() >= search_deadline {
                return Err(ProposeError::NotLeader { leader });
            }
            tokio::time::sleep(LEADER_RETRY_EVERY).await;
        }
    }

    /// Proposes a command that this node decided as the leader of `term`. It is written only in
    /// that term, and is not retried.
    ///
    /// If this node was deposed and elected again, another leader may have granted renewals in
    /// between. A decision from the earlier term, such as that a lease is over, could then be
    /// wrong.
    pub async fn propose_in(
        &self,
        term: u64,
        command: Command,
    ) -> Result<ApplyResult, ProposeError> {
        let mut entry = Arc::new(LogEntry::from(command));
        check_size(&entry)?;
        self.wait_for_first_entries().await;
        add_origin(&mut entry, None);

        let raft = self.node.raft.current().filter(|raft| !self.lacks_first_entries(raft));
        let raft = raft.ok_or(ProposeError::NotLeader { leader: None })?;
        let leader = LeaderId::new(term, raft.metrics().borrow_watched().id);
        let (responder, receiver) = ProgressResponder::complete_only();
        let write = raft.write(entry).with_leader(leader).responder(responder);
        if write.await.is_err() {
            return Err(self.interruption());
        }

        match timeout(self.node.raft.timings().proposal_timeout, receiver).await {
            Err(_) => Err(ProposeError::Unknown),
            Ok(Err(_)) => Err(self.interruption()),
            Ok(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) => {
                Err(ProposeError::NotLeader { leader: self.other_leader(&forward) })
            }
            Ok(Ok(Err(_))) => Err(ProposeError::Unknown),
            Ok(Ok(Ok(response))) => Ok(response.data.expect("every command has a result")?),
        }
    }

    /// Returns true if slow disks or stalls delay [`Self::confirm_leadership`] for longer than
    /// callers usually wait.
    pub fn confirms_slowly(&self) -> bool {
        let raft = &self.node.raft;
        !raft.slow_write_time().is_zero() || raft.stalls.tolerance() > SLOW_CONFIRMATION
    }

    /// Confirms with a quorum that this node leads, as of this call. The state is then no older
    /// than the call.
    pub async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        let raft = self.node.raft.current().ok_or(ProposeError::NotLeader { leader: None })?;

        // `ReadIndex` asks a quorum each time. Raft's own leader lease would be cheaper, but would
        // add another assumption about clocks to the leases of tasks.
        let read = LinearizerOption::from(ReadPolicy::ReadIndex)
            .with_wait_timeout(self.node.raft.step_down_timeout());
        let confirmation =
            timeout(self.node.raft.timings().proposal_timeout, raft.ensure_linearizable(read));

        match confirmation.await {
            Err(_) => Err(ProposeError::Unknown),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(ProposeError::NotLeader { leader: self.other_leader(&forward) })
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => {
                Err(ProposeError::Unknown)
            }
            Ok(Err(RaftError::Fatal(_))) => Err(self.interruption()),
        }
    }

    /// Waits until a new leader has written the first entries, but not for longer than two
    /// elections.
    pub(super) async fn wait_for_first_entries(&self) {
        let deadline = Instant::now() + 2 * self.node.raft.timings().election_max;
        while self.node.raft.current().is_some_and(|raft| self.lacks_first_entries(&raft))
            && Instant::now() < deadline
        {
            tokio::time::sleep(LEADER_RETRY_EVERY).await;
        }
    }

    /// Returns true if this node may have to write the first entries before it can propose.
    fn lacks_first_entries(&self, raft: &Raft) -> bool {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let has_other_leader = metrics.current_leader.is_some_and(|leader| leader != metrics.id);
        !has_other_leader && !has_first_entries(&self.node)
    }

    /// Returns the error for a call that Raft did not finish: the node has stopped, or another Raft
    /// has replaced this one.
    fn interruption(&self) -> ProposeError {
        if self.has_ended() { ProposeError::Stopped } else { ProposeError::Unknown }
    }
}

/// Adds the time and the operator to an entry, unless an earlier attempt has done that.
fn add_origin(entry: &mut Arc<LogEntry>, by: Option<&Operator>) {
    if entry.origin.is_none() {
        let origin = EntryOrigin { at: wall_time(), by: by.cloned() };
        Arc::make_mut(entry).origin = Some(origin);
    }
}

fn check_size(entry: &LogEntry) -> Result<(), ProposeError> {
    let bytes = pb::Command::from(entry).encoded_len();
    if bytes > COMMAND_BYTES_MAX { Err(ProposeError::TooLarge { bytes }) } else { Ok(()) }
}
