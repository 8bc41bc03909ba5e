//! The status of the cluster: its nodes, its jobs and its pauses, and what needs an operator's
//! attention.

use std::sync::Arc;

use mandoline_access::caller::{CallCount, Caller};
use mandoline_access::rights::Need;
use mandoline_proto::flags::millis;
use mandoline_proto::pb;
use tonic::{Request, Status};

use crate::alarms::{Alarm, AlarmSubject};
use crate::api::admin::context::AdminContext;
use crate::api::admin::jobs;
use crate::api::admin::leader_router::{LEADER_STATUS_TIMEOUT, ask_leader};
use crate::api::admin::rights::{reads, sees, sees_caller, sees_pause};
use crate::raft::{MemberStatus, RaftRole};
use crate::wall_clock::wall_time;

/// Returns the status of the cluster. Only the leader knows how far the other nodes are, and the
/// latest loads. If it does not answer, the reply has what this node knows, and is stale.
pub(super) async fn status(
    context: &AdminContext,
    request: Request<pb::StatusRequest>,
) -> Result<pb::StatusReply, Status> {
    let own = own_status(context, &Caller::of(request.extensions())).await;
    Ok(match ask_leader!(context, LEADER_STATUS_TIMEOUT, request, status).await {
        Ok(Some(pb::StatusReply { stale: false, leader, nodes, jobs, .. })) => {
            pb::StatusReply { stale: false, leader_heard_ms: None, leader, nodes, jobs, ..own }
        }
        _ => own,
    })
}

/// Returns the status as this node knows it.
async fn own_status(context: &AdminContext, caller: &Caller) -> pb::StatusReply {
    let status = context.consensus.status();
    // In the reply, the id 0 stands for no node.
    let me = status.node.map_or(0, |node| node.0);
    let leader = match &status.role {
        RaftRole::Leader { .. } => me,
        // Raft names the last leader until another one is elected.
        RaftRole::Follower { .. } if !context.consensus.has_leader_contact() => 0,
        RaftRole::Follower { leader } => leader.as_ref().map_or(0, |leader| leader.node.0),
    };
    let is_leader = leader == me && me != 0;
    let node = |member: &MemberStatus| pb::NodeStatus {
        node: member.node.0,
        client_address: member.member.client.clone(),
        peer_address: member.member.peer.clone(),
        voter: member.voter,
        leader: member.node.0 == leader,
        reachable: member.node.0 == me || (is_leader && member.reachable),
        matched: if member.node.0 == me { status.last_log } else { member.matched }
            .unwrap_or_default(),
        change: member.change.map_or_else(String::new, |change| change.to_string()),
    };
    let flags = Arc::clone(&context.consensus.state().flags);
    let pauses = flags.pauses.values().filter(|pause| sees_pause(caller, pause));
    let pauses = pauses.map(|pause| pause.id.0).collect();
    let leader_contact = if is_leader { None } else { context.consensus.last_leader_contact() };
    pb::StatusReply {
        cluster: status.cluster.map_or_else(String::new, |cluster| cluster.to_string()),
        node: me,
        leader,
        term: status.term,
        last_log: status.last_log.unwrap_or_default(),
        applied: status.applied.unwrap_or_default(),
        nodes: status.members.iter().map(node).collect(),
        jobs: jobs::statuses(context, caller).await,
        pauses,
        stale: !is_leader,
        leader_heard_ms: leader_contact.map(|at| millis(at.elapsed())),
    }
}

/// Answers with the alarms of this node.
pub(super) async fn check(
    context: &AdminContext,
    request: Request<pb::CheckRequest>,
) -> Result<pb::CheckReply, Status> {
    let mut reply = own_alarms(context);
    let caller = Caller::of(request.extensions());
    reply.alarms.retain(|alarm| sees(&caller, &alarm.job) && reads(&caller, &alarm.document));
    reply.alarms.retain(|alarm| sees_caller(&caller, &alarm.caller));
    reply.calls.retain(|count| caller.may(Need::Admin) || caller.name() == Some(&count.caller));
    Ok(reply)
}

/// Returns the alarms of this node.
pub(super) fn own_alarms(context: &AdminContext) -> pb::CheckReply {
    pb::CheckReply {
        node: context.consensus.status().node.map_or(0, |node| node.0),
        leads: context.consensus.role().borrow().leader_term().is_some(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        at_ms: wall_time().as_millis(),
        alarms: context.alarms.alarms().iter().map(alarm).collect(),
        calls: context.calls.all().into_iter().map(call_count).collect(),
    }
}

fn call_count(((caller, what), count): ((String, String), CallCount)) -> pb::CallCount {
    let CallCount { count, latest } = count;
    pb::CallCount { caller, what, count, before_ms: millis(latest.elapsed()) }
}

fn alarm(alarm: &Alarm) -> pb::Alarm {
    let about = match &alarm.about {
        AlarmSubject::Cluster => pb::Alarm::default(),
        AlarmSubject::Node(node) => pb::Alarm { node: node.0, ..pb::Alarm::default() },
        AlarmSubject::Job(job) => pb::Alarm { job: job.to_string(), ..pb::Alarm::default() },
        AlarmSubject::Caller(name) => pb::Alarm { caller: name.clone(), ..pb::Alarm::default() },
        AlarmSubject::Document(name) => {
            pb::Alarm { document: name.clone(), ..pb::Alarm::default() }
        }
    };
    pb::Alarm {
        name: alarm.kind.as_str().to_owned(),
        what: alarm.what.clone(),
        advice: alarm.advice.clone(),
        lasts_ms: millis(alarm.since.elapsed()),
        ..about
    }
}
