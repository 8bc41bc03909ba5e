//! What a node finds about itself and the other members.

use std::time::Duration;

use mandoline_core::log::feature::Feature;
use mandoline_core::model::node_id::NodeId;

use crate::alarms::{AlarmKind, AlarmSubject, Finding};
use crate::raft::disk_writer::SLOW_DISK;
use crate::raft::{MemberStatus, RaftRole, RaftStatus};

/// Certificates are usually renewed a month before they expire.
const CERTIFICATE_DAYS: i64 = 14;
/// A certificate that lasts for years is renewed by a person, who needs more notice.
const LONG_CERTIFICATE_DAYS: i64 = 90;
const LONG_LIFETIME_DAYS: i64 = 3 * 365;
/// The log and the snapshots of a node need some hundred megabytes. This much free space is enough,
/// however large the disk is.
const DISK_FREE_BYTES: u64 = 1 << 30;
/// Leases need clocks of the same speed, not of the same time. But logs and moves of nodes are
/// compared by time.
const CLOCK_DIFFERENCE_MS: u64 = 1_000;
/// A node without a leader asks for votes every few seconds.
const FOREIGN_CALL_ALARM_FOR: Duration = Duration::from_secs(30);

/// An exclusive job needs a lease of this many writes to disk. While a node writes, it answers
/// after up to two writes. The leader has to ask a majority before it grants a lease, and a task
/// asks three times during a lease.
const WRITES_PER_LEASE: u32 = 6;

/// What a node knows about itself.
pub(super) struct NodeFacts {
    pub(super) status: RaftStatus,
    pub(super) has_leader_contact: bool,
    /// The numbers of the log features that this node supports.
    pub(super) features: Vec<u32>,
    pub(super) has_operator_token: bool,
    pub(super) certificate_days: Option<i64>,
    pub(super) certificate_lifetime_days: Option<i64>,
    pub(super) disk: Option<DiskSpace>,
    pub(super) descriptors: Option<DescriptorUsage>,
    /// The shortest lease of all exclusive jobs.
    pub(super) shortest_lease: Option<Duration>,
}

/// The space on the data directory's disk, in bytes.
#[derive(Clone, Copy)]
pub(super) struct DiskSpace {
    pub(super) free: u64,
    pub(super) total: u64,
}

/// The file descriptors of this process.
#[derive(Clone, Copy)]
pub(super) struct DescriptorUsage {
    pub(super) used: u64,
    pub(super) allowed: u64,
}

/// Returns the findings of a node.
pub(super) fn node_findings(facts: &NodeFacts) -> Vec<Finding> {
    let me = facts.status.node.unwrap_or(NodeId(0));
    let is_leader = matches!(facts.status.role, RaftRole::Leader { .. });
    let mut findings = cluster_findings(me, is_leader, facts);
    findings.extend(resource_findings(me, facts));
    findings.extend(foreign_cluster(me, &facts.status));
    if is_leader {
        findings.extend(clocks_that_differ(me, &facts.status.members));
        let others = facts.status.members.iter().filter(|member| member.node != me);
        findings.extend(others.filter_map(|member| member_behind(member, &facts.status)));
    }
    findings
}

/// Finds a missing leader, and members that are unreachable or differ from this node.
fn cluster_findings(me: NodeId, is_leader: bool, facts: &NodeFacts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |kind, about, what: String, advice: &str| {
        let advice = advice.to_owned();
        findings.push(Finding { kind, about, detail: String::new(), what, advice });
    };

    if facts.status.role == (RaftRole::Follower { leader: None }) || !facts.has_leader_contact {
        add(
            AlarmKind::NoLeader,
            AlarmSubject::Cluster,
            format!("{me} hears no leader"),
            "more than half of all nodes must run and reach each other: `mandoline check` asks them all",
        );
    }

    for member in facts.status.members.iter().filter(|member| member.node != me) {
        let node = member.node;
        let about = AlarmSubject::Node(member.node);
        if is_leader && !member.reachable {
            let what = format!("{node} at {} does not answer the leader", member.member.peer);
            let advice = format!(
                "start it, or check the network to it. If it is gone for good: mandoline cluster remove {}",
                node.0
            );
            add(AlarmKind::MemberUnreachable, about.clone(), what, &advice);
        }
        if has_other_version(member, &facts.features) {
            add(
                AlarmKind::VersionsDiffer,
                about.clone(),
                format!("{node} runs a different version of mandoline from {me}"),
                "finish the upgrade. New features stay off until all nodes have them",
            );
        } else if facts.has_operator_token && lacks_operator_token(member) {
            add(
                AlarmKind::OperatorTokensDiffer,
                about.clone(),
                format!("{node} lacks the operators' token of {me}, or has another one"),
                "restart it with this version and the --operator-token-file of the others. Until then the cluster's token may be enough to join",
            );
        }
    }
    findings
}

/// Returns the findings about this node's certificate, disk and file descriptors.
fn resource_findings(me: NodeId, facts: &NodeFacts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |kind, what: String, advice: &str| {
        let about = AlarmSubject::Node(me);
        let advice = advice.to_owned();
        findings.push(Finding { kind, about, detail: String::new(), what, advice });
    };

    let lasts_long = facts.certificate_lifetime_days >= Some(LONG_LIFETIME_DAYS);
    let notice_days = if lasts_long { LONG_CERTIFICATE_DAYS } else { CERTIFICATE_DAYS };
    if let Some(days) = facts.certificate_days.filter(|days| *days < notice_days) {
        let what = match days {
            ..0 => format!("the certificate of {me} has expired"),
            _ => format!("the certificate of {me} expires in {days} days"),
        };
        let advice = "replace the files of --tls-cert and --tls-key: the node reads them again by itself. If `mandoline setup` made them, run it with --renew";
        add(AlarmKind::CertificateExpires, what, advice);
    }

    if let Some(DiskSpace { free, total }) = facts.disk
        && free < DISK_FREE_BYTES
        && free < total / 10
    {
        let what = format!("the disk of {me} has {} of {} MiB free", free >> 20, total >> 20);
        let advice = "free some space. A node with a full disk stops";
        add(AlarmKind::DiskNearlyFull, what, advice);
    }

    let write = facts.status.write_time;
    let hung_for = facts.status.write_hung_for.as_secs();
    if hung_for > 0 {
        let what = format!("the disk of {me} has not finished a write for {hung_for} s");
        let advice = "check the disk of its data directory. Until it works, the node does not count for a majority";
        add(AlarmKind::DiskSlow, what, advice);
    } else if write >= SLOW_DISK {
        let what = format!("the disk of {me} takes {:.1} s for a write", write.as_secs_f64());
        let min_lease = write * WRITES_PER_LEASE;
        let mut advice = "give its data directory a faster disk".to_owned();
        if facts.shortest_lease.is_some_and(|lease| lease < min_lease) {
            let seconds = min_lease.as_secs_f64().ceil();
            advice += &format!(
                ". If most nodes have such a disk, exclusive jobs need a lease of at least {seconds} s"
            );
        }
        add(AlarmKind::DiskSlow, what, &advice);
    }

    if let Some(DescriptorUsage { used, allowed }) = facts.descriptors
        && used > allowed / 5 * 4
    {
        let what = format!("{me} uses {used} of {allowed} file descriptors");
        let advice = "raise its limit (ulimit -n), or let callers watch a distributor";
        add(AlarmKind::DescriptorsNearlyUsed, what, advice);
    }
    findings
}

/// Returns the finding about a node of another cluster that has called lately.
fn foreign_cluster(me: NodeId, status: &RaftStatus) -> Option<Finding> {
    let call =
        status.foreign_call.as_ref().filter(|it| it.at.elapsed() < FOREIGN_CALL_ALARM_FOR)?;
    let from = call.from.map_or_else(String::new, |from| format!(" at {from}"));
    Some(Finding {
        kind: AlarmKind::ForeignCluster,
        about: AlarmSubject::Node(me),
        detail: String::new(),
        what: format!("a node of another cluster{from} calls {me} (cluster {})", call.cluster),
        advice: "find out which cluster has your jobs (`mandoline status` with one address at a time), and stop the nodes of the other one"
            .to_owned(),
    })
}

/// Returns a finding for each clock that differs from most others. If there is no such majority,
/// the leader's counts as right.
fn clocks_that_differ(leader: NodeId, members: &[MemberStatus]) -> Vec<Finding> {
    let others = members.iter().filter(|member| member.node != leader);
    let others = others.filter_map(|member| Some((member.node, member.report.as_ref()?)));
    let others = others.map(|(node, report)| (node, report.clock_ahead_ms));
    // The leader comes first, so it wins if several times have as many nodes.
    let clocks: Vec<(NodeId, i64)> = std::iter::once((leader, 0)).chain(others).collect();
    let differs = |a: i64, b: i64| a.abs_diff(b) > CLOCK_DIFFERENCE_MS;
    let count_differing =
        |time: i64| clocks.iter().filter(|(_, other)| differs(time, *other)).count();
    let reference =
        clocks.iter().map(|(_, time)| *time).min_by_key(|time| count_differing(*time)).unwrap_or(0);
    let than = if reference == 0 { "the leader's" } else { "those of most nodes" };
    let finding = |(node, time): &(NodeId, i64)| {
        let side = if *time > reference { "ahead of" } else { "behind" };
        let seconds = time.abs_diff(reference) as f64 / 1e3;
        Finding {
            kind: AlarmKind::ClocksDiffer,
            about: AlarmSubject::Node(*node),
            detail: String::new(),
            what: format!("the clock of {node} is {seconds:.1} s {side} {than}"),
            advice: format!("check the time service (NTP) of {node}"),
        }
    };
    clocks.iter().filter(|(_, time)| differs(*time, reference)).map(finding).collect()
}

/// Returns the finding about a member that lacks entries. It is an alarm only if the member
/// receives none for a while.
fn member_behind(member: &MemberStatus, status: &RaftStatus) -> Option<Finding> {
    let matched = member.matched.unwrap_or(0);
    let newest = status.last_log?;
    let node = member.node;
    (member.reachable && matched < newest).then(|| Finding {
        kind: AlarmKind::MemberBehind,
        about: AlarmSubject::Node(node),
        detail: matched.to_string(),
        what: format!("{node} has {matched} of {newest} log entries, and receives no others"),
        advice: format!("read the log of {node}, and restart it"),
    })
}

fn has_other_version(member: &MemberStatus, features: &[u32]) -> bool {
    member.report.as_ref().is_some_and(|report| {
        let known = report.features.iter().filter(|it| **it != Feature::OperatorToken.number());
        report.version != env!("CARGO_PKG_VERSION") || !known.eq(features)
    })
}

fn lacks_operator_token(member: &MemberStatus) -> bool {
    let report = member.report.as_ref();
    report.is_some_and(|report| !report.features.contains(&Feature::OperatorToken.number()))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::raft::types::ClusterMember;
    use crate::raft::{PeerReport, WriteTimes};

    pub(in crate::alarms) fn healthy() -> NodeFacts {
        let member = |id| MemberStatus {
            node: NodeId(id),
            member: ClusterMember { client: format!("n{id}:1"), peer: format!("n{id}:2") },
            voter: true,
            leader: id == 1,
            matched: None,
            reachable: true,
            report: (id != 1).then(|| PeerReport {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                features: vec![2, 3],
                clock_ahead_ms: -900,
                disk: WriteTimes { shortest: Duration::ZERO, longest: Duration::ZERO },
                access_file: None,
                lacks_quorum: false,
            }),
            change: None,
        };
        let status = RaftStatus {
            cluster: None,
            node: Some(NodeId(1)),
            role: RaftRole::Leader { term: 1 },
            term: 1,
            last_log: None,
            applied: None,
            snapshot: None,
            purged: None,
            write_time: Duration::from_millis(5),
            write_hung_for: Duration::ZERO,
            foreign_call: None,
            members: vec![member(1), member(2)],
        };
        NodeFacts {
            status,
            has_leader_contact: true,
            features: vec![2, 3],
            has_operator_token: false,
            certificate_days: Some(14),
            certificate_lifetime_days: Some(365),
            disk: Some(DiskSpace { free: 2 << 30, total: 1 << 40 }),
            descriptors: Some(DescriptorUsage { used: 800, allowed: 1_024 }),
            shortest_lease: None,
        }
    }

    #[test]
    fn a_slow_disk_asks_for_a_longer_lease_only_if_a_job_has_a_shorter_one() {
        for (lease, advises_lease) in [(None, false), (Some(12), false), (Some(11), true)] {
            let mut facts =
                NodeFacts { shortest_lease: lease.map(Duration::from_secs), ..healthy() };
            facts.status.write_time = Duration::from_secs(2);
            let slow = node_findings(&facts).into_iter().find(|it| it.kind == AlarmKind::DiskSlow);
            assert_eq!(slow.unwrap().advice.contains("a lease of at least 12 s"), advises_lease);
        }
    }

    #[test]
    fn the_clock_that_differs_from_most_is_named() {
        let members = |clocks: &[i64]| {
            let mut facts = healthy();
            let one = facts.status.members.pop().unwrap();
            let other = |(index, ahead): (usize, &i64)| {
                let mut member = MemberStatus { node: NodeId(index as u64 + 2), ..one.clone() };
                member.report.as_mut().unwrap().clock_ahead_ms = *ahead;
                member
            };
            facts.status.members.extend(clocks.iter().enumerate().map(other));
            let found = node_findings(&facts).into_iter();
            found.map(|found| found.what.replace("the clock of ", "")).collect::<Vec<_>>()
        };
        let hour = 3_600_000;
        assert_eq!(members(&[-hour, 90 - hour]), ["n1 is 3600.0 s ahead of those of most nodes"]);
        assert_eq!(members(&[20, hour]), ["n3 is 3600.0 s ahead of the leader's"]);
        assert_eq!(members(&[-hour]), ["n2 is 3600.0 s behind the leader's"]);
        assert_eq!(members(&[-900, 900]), Vec::<String>::new());
    }

    #[test]
    fn each_condition_is_found() {
        type Spoil = fn(&mut NodeFacts);
        let report: fn(&mut NodeFacts) -> &mut PeerReport =
            |facts| facts.status.members[1].report.as_mut().unwrap();
        let cases: [(Spoil, &str); 15] = [
            (|_| {}, ""),
            (|it| it.status.role = RaftRole::Follower { leader: None }, "n1 hears no leader"),
            (|it| it.has_leader_contact = false, "n1 hears no leader"),
            (|it| it.status.members[1].reachable = false, "n2 at n2:2 does not answer"),
            (|it| it.certificate_days = Some(13), "expires in 13 days"),
            (|it| it.certificate_lifetime_days = Some(5 * 365), "expires in 14 days"),
            (|it| it.certificate_days = Some(-1), "has expired"),
            (
                |it| it.disk = Some(DiskSpace { free: 1 << 20, total: 16 << 20 }),
                "has 1 of 16 MiB free",
            ),
            (|it| it.disk = Some(DiskSpace { free: 1 << 29, total: 1 << 30 }), ""),
            (
                |it| it.descriptors = Some(DescriptorUsage { used: 900, allowed: 1_024 }),
                "uses 900 of 1024",
            ),
            (|it| it.descriptors = None, ""),
            (|it| it.status.write_hung_for = Duration::from_secs(9), "finished a write for 9 s"),
            (
                |it| it.status.write_time = Duration::from_millis(1_600),
                "the disk of n1 takes 1.6 s for a write",
            ),
            (
                |it| (it.status.last_log, it.status.members[1].matched) = (Some(64), Some(14)),
                "n2 has 14 of 64 log entries",
            ),
            (|it| (it.status.last_log, it.status.members[1].matched) = (Some(64), Some(64)), ""),
        ];
        for (spoil, expected) in cases {
            let mut facts = healthy();
            spoil(&mut facts);
            let found: Vec<_> = node_findings(&facts).into_iter().map(|it| it.what).collect();
            assert_eq!(found.len(), usize::from(!expected.is_empty()), "{found:?}");
            assert!(found.iter().all(|found| found.contains(expected)), "{found:?}");
        }
        let mut facts = healthy();
        facts.has_operator_token = true;
        let lacks = node_findings(&facts).pop().unwrap();
        assert!(lacks.what.contains("n2 lacks the operators' token"), "{lacks:?}");
        assert!(lacks.advice.contains("--operator-token-file"), "{lacks:?}");
        report(&mut facts).features.push(Feature::OperatorToken.number());
        assert!(node_findings(&facts).is_empty());
        let mut facts = healthy();
        report(&mut facts).clock_ahead_ms = 2_500;
        report(&mut facts).features = vec![];
        let found: Vec<_> = node_findings(&facts).into_iter().map(|it| it.what).collect();
        assert!(found[0].contains("different version") && found[1].contains("2.5 s ahead of"));
        facts.status.role = RaftRole::Follower { leader: None };
        assert_eq!(node_findings(&facts).len(), 2, "only the leader compares clocks");
    }
}
