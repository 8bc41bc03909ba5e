//! Combines the alarms of all nodes. A node knows only its own side of a broken link, so its advice
//! may be wrong for the cluster as a whole.

use std::collections::BTreeMap;

use mandoline_core::model::task::Address;
use mandoline_proto::pb;

use crate::check::NodeResult;

const NO_LEADER: &str = "no_leader";
const MEMBER_UNREACHABLE: &str = "member_unreachable";

/// Returns the alarms of all nodes, each once. The leader knows since when a node does not answer,
/// so its alarm comes first.
pub(super) fn all_alarms(nodes: &[NodeResult]) -> Vec<pb::Alarm> {
    let replies = || nodes.iter().filter_map(|(node, reply)| Some((node, reply.as_ref().ok()?)));
    let leader = replies().find(|(_, reply)| reply.leads).map(|(node, _)| node);
    let has_replied = |id: u64| replies().any(|(node, _)| node.node == id);
    let explain = |from: &pb::NodeStatus, alarm: &pb::Alarm| match (alarm.name.as_str(), leader) {
        (NO_LEADER, Some(leader)) => cut_off(alarm, from, leader),
        (NO_LEADER, None) if replies().all(|(_, it)| it.alarms.iter().any(is_no_leader)) => {
            no_leader(alarm, replies().count() * 2 > nodes.len())
        }
        (NO_LEADER, None) => pb::Alarm { node: from.node, ..alarm.clone() },
        (MEMBER_UNREACHABLE, _) if has_replied(alarm.node) => pb::Alarm {
            advice: format!(
                "n{} runs, so do not remove it: check its disk, and the network between n{} and it",
                alarm.node, from.node
            ),
            ..alarm.clone()
        },
        _ => alarm.clone(),
    };
    let reported = replies().flat_map(|(from, it)| it.alarms.iter().map(move |it| (from, it)));
    let silent = nodes.iter().filter(|(_, reply)| reply.is_err());
    let all = reported.map(|(from, alarm)| explain(from, alarm));
    let mut alarms = BTreeMap::new();
    for alarm in all.chain(silent.map(|(node, _)| unreachable(node))) {
        let about = (alarm.job.clone(), alarm.node, alarm.document.clone(), alarm.caller.clone());
        alarms.entry((alarm.name.clone(), about)).or_insert(alarm);
    }
    alarms.into_values().collect()
}

fn is_no_leader(alarm: &pb::Alarm) -> bool {
    alarm.name == NO_LEADER
}

/// Returns the alarm for a node that hears no leader, although there is one.
fn cut_off(alarm: &pb::Alarm, node: &pb::NodeStatus, leader: &pb::NodeStatus) -> pb::Alarm {
    pb::Alarm {
        node: node.node,
        what: format!("n{} hears no leader, but n{} leads", node.node, leader.node),
        advice: format!(
            "check the network between {} and {}. The cluster works meanwhile",
            node.peer_address, leader.peer_address
        ),
        ..alarm.clone()
    }
}

/// Returns the alarm for a cluster in which no node that answers has a leader.
fn no_leader(alarm: &pb::Alarm, has_majority: bool) -> pb::Alarm {
    let advice = if has_majority {
        "more than half of the nodes run: check their disks, and the network between their peer addresses"
    } else {
        "start the missing nodes: more than half of all must run. Only if their disks are lost, restore a snapshot"
    };
    let what = "the cluster has no leader, so changes wait and exclusive jobs stop".to_owned();
    pb::Alarm { what, advice: advice.to_owned(), ..alarm.clone() }
}

/// Returns the alarm for a node that does not answer this machine.
fn unreachable(node: &pb::NodeStatus) -> pb::Alarm {
    pb::Alarm {
        name: MEMBER_UNREACHABLE.to_owned(),
        node: node.node,
        what: format!("n{} does not answer this machine", node.node),
        advice: "start it, or check the network between this machine and the node \
                 (`mandoline check -o json` shows the error)"
            .to_owned(),
        ..pb::Alarm::default()
    }
}

/// Returns an alarm if the addresses belong to several clusters.
pub(super) fn clusters_differ(
    replies: impl Iterator<Item = (Address, String)>,
) -> Option<pb::Alarm> {
    let mut clusters: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (address, cluster) in replies {
        clusters.entry(cluster).or_default().push(address.to_string());
    }
    let all = clusters.iter().map(|(cluster, at)| format!("{cluster} at {}", at.join(" and ")));
    (clusters.len() > 1).then(|| pb::Alarm {
        name: "clusters_differ".to_owned(),
        what: format!("the assigners belong to different clusters: {}", all.collect::<Vec<_>>().join("; ")),
        advice: "find out which cluster has your jobs (`mandoline status` with one address at a time). Take the \
                 other addresses out of the lists of all tasks and callers, or stop those nodes"
            .to_owned(),
        ..pb::Alarm::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::NodeCheck;

    /// Returns the alarms for three nodes. Each is `down`, or has words: `leads`, `no_leader`, or
    /// the number of a node that does not answer it.
    fn check(nodes: [&str; 3]) -> String {
        let alarm = |word: &str| match word.parse() {
            Ok(node) => pb::Alarm { name: MEMBER_UNREACHABLE.into(), node, ..Default::default() },
            Err(_) => pb::Alarm { name: word.into(), ..Default::default() },
        };
        let node = |(node, words): (u64, &str)| {
            let alarms = words.split_whitespace().filter(|word| *word != "leads").map(alarm);
            let leads = words.contains("leads");
            let reply = NodeCheck { leads, alarms: alarms.collect(), ..NodeCheck::default() };
            let status =
                pb::NodeStatus { node, peer_address: format!("n{node}:1"), ..<_>::default() };
            (status, if words == "down" { Err(String::new()) } else { Ok(reply) })
        };
        let nodes: Vec<_> = (1..).zip(nodes).map(node).collect();
        let alarms = all_alarms(&nodes).into_iter();
        alarms.map(|alarm| format!("{}: {}\n", alarm.what, alarm.advice)).collect()
    }

    #[test]
    fn a_restore_is_advised_only_if_most_nodes_are_gone() {
        for (nodes, expected, advises_restore) in [
            (
                ["leads 2", "no_leader", ""],
                "n2 hears no leader, but n1 leads: check the network between n2:1 and n1:1",
                false,
            ),
            (["leads 2", "", ""], "n2 runs, so do not remove it", false),
            (["no_leader", "no_leader", "down"], "more than half of the nodes run", false),
            (["no_leader", "", "down"], "n3 does not answer", false),
            (["no_leader", "down", "down"], "the cluster has no leader", true),
        ] {
            let text = check(nodes);
            assert!(
                text.contains(expected) && text.contains("restore") == advises_restore,
                "{text}"
            );
        }
    }
}
