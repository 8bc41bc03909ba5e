//! Alarms: what needs an operator's attention. They are on the metrics page, in `mandoline check`,
//! and on the web page.
//!
//! A finding is a condition at this moment. If it lasts for the time of its kind, it becomes an
//! alarm. Findings about the same job or node become one alarm.

mod job_findings;
pub(crate) mod failing_tasks;
pub(crate) mod rejected_documents;
mod node_findings;
mod access_findings;
mod collector;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use mandoline_core::model::name::JobName;
use mandoline_core::model::node_id::NodeId;
use mandoline_core::named_enum;
use tokio::time::Instant;

pub use crate::alarms::collector::AlarmCollector;

named_enum! {
    /// The kind of an alarm.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum AlarmKind {
        /// The cluster has no leader.
        NoLeader = "no_leader",
        /// A member does not answer the leader.
        MemberUnreachable = "member_unreachable",
        /// A node of another cluster calls this one.
        ForeignCluster = "foreign_cluster",
        /// Members run different versions.
        VersionsDiffer = "versions_differ",
        /// A member lacks the operators' token of the others.
        OperatorTokensDiffer = "operator_tokens_differ",
        /// The clocks of two members differ.
        ClocksDiffer = "clocks_differ",
        /// The certificate of a node expires soon.
        CertificateExpires = "certificate_expires",
        /// The disk of a node is nearly full.
        DiskNearlyFull = "disk_nearly_full",
        /// The disk of a node is slow.
        DiskSlow = "disk_slow",
        /// A member lacks entries of the log, and receives none.
        MemberBehind = "member_behind",
        /// A node has nearly used up its file descriptors.
        DescriptorsNearlyUsed = "descriptors_nearly_used",
        /// Slices have no task.
        SlicesUnserved = "slices_unserved",
        /// Too many tasks are missing at once, so nothing is reassigned.
        TasksMissing = "tasks_missing",
        /// Callers avoid a task that sends heartbeats, or cannot connect to it.
        TasksFailing = "tasks_failing",
        /// A task crashes or loses its lease again and again.
        TasksUnstable = "tasks_unstable",
        /// Tasks fail their health checks, and no healthy task has taken their slices.
        TasksUnhealthy = "tasks_unhealthy",
        /// Tasks reach the leader only through another node.
        TasksRelayed = "tasks_relayed",
        /// A region is the home of keys, and has no task.
        HomeWithoutTask = "home_without_task",
        /// Keys crash tasks.
        KeysQuarantined = "keys_quarantined",
        /// A drain would lose the state of tasks.
        StateLostByDrain = "state_lost_by_drain",
        /// A task has lost the state of keys, or has cut responses short.
        WorkLost = "work_lost",
        /// A task cannot save keys, so they cannot move or their requests fail.
        StoreFailing = "store_failing",
        /// A task has so many keys that it soon cannot take those of a task that stops.
        KeysNearLimit = "keys_near_limit",
        /// A key's state has half of the size at which it could no longer be saved.
        StateNearLimit = "state_near_limit",
        /// The alarms that an application has set for its keys fail, or are overdue.
        KeyAlarmsLate = "key_alarms_late",
        /// Several processes take the requests of one gate.
        SeveralWorkers = "several_workers",
        /// Callers can reach a server around its gate.
        ServerExposed = "server_exposed",
        /// The move of a slice takes too long.
        MoveStuck = "move_stuck",
        /// Callers do not read the newest assignment.
        CallersLag = "callers_lag",
        /// Callers keep sending keys to tasks that do not own them.
        CallersMisroute = "callers_misroute",
        /// Tasks have no secret, so other processes can impersonate them.
        TasksWithoutSecret = "tasks_without_secret",
        /// The access file of a node cannot be used.
        AccessFileInvalid = "access_file_invalid",
        /// Members have different access files.
        AccessFilesDiffer = "access_files_differ",
        /// The token of a caller ends soon.
        TokenExpires = "token_expires",
        /// Callers use the shared token, although the access file has named callers.
        SharedTokenUsed = "shared_token_used",
        /// Proxies cannot use the newest version of a document.
        DocumentsRejected = "documents_rejected",
    }
}

impl AlarmKind {
    /// Returns how long a condition lasts before it is an alarm. Elections, restarts and moves take
    /// a moment.
    const fn min_duration(self) -> Duration {
        Duration::from_secs(match self {
            Self::NoLeader | Self::MemberUnreachable | Self::ClocksDiffer => 5,
            Self::SlicesUnserved
            | Self::CallersLag
            | Self::TasksUnhealthy
            | Self::StoreFailing
            | Self::KeysNearLimit
            | Self::KeyAlarmsLate
            | Self::TasksRelayed
            | Self::HomeWithoutTask
            | Self::DiskSlow
            | Self::MemberBehind
            | Self::OperatorTokensDiffer => 10,
            // Each node reads its file every ten seconds, and files are copied one after another.
            Self::AccessFilesDiffer => 60,
            Self::MoveStuck => 30,
            _ => 0,
        })
    }
}

/// The subject of a finding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmSubject {
    /// The whole cluster.
    Cluster,
    /// A node.
    Node(NodeId),
    /// A job.
    Job(JobName),
    /// A document, by its name.
    Document(String),
    /// A caller of the access file, by its name.
    Caller(String),
}

/// A condition at this moment.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    kind: AlarmKind,
    about: AlarmSubject,
    /// Distinguishes findings about the same subject, such as the number of a caller.
    detail: String,
    what: String,
    advice: String,
}

/// A condition that has lasted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alarm {
    /// The kind.
    pub kind: AlarmKind,
    /// The subject.
    pub about: AlarmSubject,
    /// The problem.
    pub what: String,
    /// What to do.
    pub advice: String,
    /// When it began.
    pub since: Instant,
}

/// Remembers since when each condition holds.
#[derive(Debug, Default)]
struct AlarmWatch(BTreeMap<(AlarmKind, AlarmSubject, String), Instant>);

impl AlarmWatch {
    /// Takes the findings of this moment, and returns the alarms.
    fn update(&mut self, now: Instant, findings: Vec<Finding>) -> Vec<Alarm> {
        let before = std::mem::take(&mut self.0);
        let mut alarms: BTreeMap<(AlarmKind, AlarmSubject), (Alarm, usize)> = BTreeMap::new();
        for Finding { kind, about, detail, what, advice } in findings {
            let key = (kind, about.clone(), detail);
            let since = before.get(&key).copied().unwrap_or(now);
            self.0.insert(key, since);
            if now.duration_since(since) < kind.min_duration() {
                continue;
            }
            let alarm = Alarm { kind, about: about.clone(), what, advice, since };
            let (first, count) = alarms.entry((kind, about)).or_insert((alarm, 0));
            first.since = first.since.min(since);
            *count += 1;
        }
        let with_count = |(mut alarm, count): (Alarm, usize)| {
            if count > 1 {
                alarm.what += &format!(" (and {} more)", count - 1);
            }
            alarm
        };
        alarms.into_values().map(with_count).collect()
    }
}

/// The alarms of this node, for its pages and calls. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct AlarmBoard(Arc<ArcSwap<Vec<Alarm>>>);

impl AlarmBoard {
    /// Returns the alarms.
    pub fn alarms(&self) -> Arc<Vec<Alarm>> {
        self.0.load_full()
    }

    fn publish(&self, alarms: Vec<Alarm>) {
        let before = self.alarms();
        let is_new = |alarm: &&Alarm| {
            !before.iter().any(|known| (known.kind, &known.about) == (alarm.kind, &alarm.about))
        };
        for alarm in alarms.iter().filter(is_new) {
            tracing::warn!(alarm = alarm.kind.as_str(), advice = alarm.advice, "{}", alarm.what);
        }
        self.0.store(Arc::new(alarms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(kind: AlarmKind, detail: &str) -> Finding {
        let what = format!("{detail} is wrong");
        let advice = "mend it".to_owned();
        Finding { kind, about: AlarmSubject::Cluster, detail: detail.to_owned(), what, advice }
    }

    #[test]
    fn a_condition_becomes_an_alarm_when_it_has_lasted() {
        let mut watch = AlarmWatch::default();
        let start = Instant::now();
        let mut at = |seconds: u64, details: &[&str]| {
            let findings = details.iter().map(|it| finding(AlarmKind::CallersLag, it)).collect();
            let alarms = watch.update(start + Duration::from_secs(seconds), findings);
            alarms.into_iter().map(|alarm| alarm.what).collect::<Vec<_>>()
        };
        assert_eq!(at(0, &["a"]), Vec::<String>::new());
        assert_eq!(at(9, &["a", "b"]), Vec::<String>::new());
        assert_eq!(at(10, &["a", "b"]), ["a is wrong"]);
        assert_eq!(at(19, &["a", "b"]), ["a is wrong (and 1 more)"]);
        assert_eq!(at(20, &["b"]), ["b is wrong"]);
        assert_eq!(at(21, &[]), Vec::<String>::new());
        assert_eq!(at(22, &["b"]), Vec::<String>::new(), "it begins anew");
    }

    #[test]
    fn each_kind_has_a_name_of_its_own() {
        let names: std::collections::BTreeSet<_> =
            AlarmKind::ALL.iter().map(|kind| kind.as_str()).collect();
        assert_eq!(names.len(), AlarmKind::ALL.len());
        for name in names {
            let anchor = format!("`{name}`");
            assert!(include_str!("../../docs/operations.md").contains(&anchor), "{name}");
        }
    }
}
