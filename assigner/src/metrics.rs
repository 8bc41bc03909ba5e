//! The metrics of a node, every name in one place: `mandoline_assigner_<noun>_<unit>`. Labels are
//! few and bounded. There are at most a thousand jobs, and a key, slice or task is never a label.

use std::time::Duration;

use mandoline_control_port::metric_table::{MetricRow, record};
use mandoline_control_port::open_metrics::OpenMetricsRecorder;
use mandoline_core::leader::caller_reports::CallerTotals;
use mandoline_core::log::state::Job;
use mandoline_core::model::store_report::StoreReport;
use metrics::{Counter, LabelSet, counter, describe_counter, labels, with_local_recorder};
use tonic::Code;

use crate::alarms::{Alarm, AlarmKind};
use crate::incidents::IncidentCounts;
use crate::job_state::Availability;
use crate::leader_loop::RoundStats;
use crate::work_board::LossCounts;

/// The metrics of a node. Clones share their counters.
#[derive(Clone, Debug)]
pub struct AssignerMetrics {
    // Only counts of events. Each page reads the rest anew, so a deleted job leaves no series
    // behind.
    events: OpenMetricsRecorder,
    admin_forwarded: Counter,
}

/// The state of a node, for one page.
#[derive(Clone, Debug, Default)]
pub struct NodeReading {
    /// Whether this node is the leader.
    pub leading: bool,
    /// How long this node has heard no leader. Zero while it hears one.
    pub leaderless_for: Duration,
    /// The current Raft term.
    pub term: u64,
    /// The number of log features in use.
    pub features: usize,
    /// The index of the latest log entry on this node.
    pub last_log: u64,
    /// The index of the latest log entry that this node has applied.
    pub applied: u64,
    /// The number of members.
    pub members: usize,
    /// The disk space of the file with the log and the snapshot.
    pub disk_bytes: u64,
    /// The open streams of watchers.
    pub watchers: usize,
    /// The streams of watchers so far.
    pub watchers_opened: u64,
    /// The watchers without the newest assignment of their job.
    pub lagging_watchers: usize,
    /// The open sessions of tasks.
    pub sessions: usize,
    /// The number of pauses.
    pub pauses: usize,
    /// The calls that were refused because they did not show the token.
    pub refused_calls: u64,
    /// The days until the certificate expires, if the node has one.
    pub certificate_days: Option<i64>,
}

/// The state of a job, for one page.
#[derive(Debug)]
pub struct JobReading<'a> {
    /// The job.
    pub job: &'a Job,
    /// Whether its requests are served. `None` if another node leads, and so knows that.
    pub availability: Option<Availability>,
    /// Its last round. Zero if this node is not the leader.
    pub round: RoundStats,
    /// The brake, if it holds.
    pub brake: Option<BrakeReading>,
    /// The reports of its callers. Empty if this node is not the leader.
    pub callers: CallerTotals,
    /// Its incidents since this node started.
    pub incidents: IncidentCounts,
    /// The work that its tasks have lost while this node led.
    pub losses: LossCounts,
    /// The reports of its tasks with a store. Empty if this node is not the leader.
    pub stores: Vec<StoreReport>,
}

/// A brake that holds.
#[derive(Clone, Copy, Debug)]
pub struct BrakeReading {
    /// The number of missing tasks.
    pub missing: usize,
    /// The time since the brake engaged.
    pub held_for: Duration,
}

impl Default for AssignerMetrics {
    fn default() -> Self {
        let events = OpenMetricsRecorder::default();
        let admin_forwarded = with_local_recorder(&events, || {
            describe_counter!(ADMIN_CALLS, "Admin calls answered by this node.");
            counter!(description: "Admin calls forwarded to the leader.", ADMIN_FORWARDED)
        });
        Self { events, admin_forwarded }
    }
}

impl AssignerMetrics {
    /// Counts an admin call that this node answered.
    pub fn admin_call(&self, call: &'static str, code: Code) {
        with_local_recorder(&self.events, || {
            counter!(ADMIN_CALLS, "call" => call, "code" => format!("{code:?}")).increment(1);
        });
    }

    /// Counts an admin call that this node forwarded to the leader.
    pub fn admin_forwarded(&self) {
        self.admin_forwarded.increment(1);
    }

    /// Returns all metrics as OpenMetrics text.
    pub fn page<'a>(
        &self,
        node: &NodeReading,
        jobs: impl IntoIterator<Item = JobReading<'a>>,
        alarms: &[Alarm],
    ) -> String {
        let page = self.events.fork();
        record(&page, &NODE, &[(LabelSet::default(), node)]);
        let mut all = Vec::new();
        let mut states = Vec::new();
        let mut brakes = Vec::new();
        let mut callers = Vec::new();
        let mut rounds = Vec::new();
        let mut incidents = Vec::new();
        let mut losses = Vec::new();
        let mut stores = Vec::new();
        for reading in jobs {
            let labels = labels!("job" => reading.job.spec.name.to_string());
            all.push((labels.clone(), reading.job));
            for state in Availability::ALL.into_iter().filter(|_| reading.availability.is_some()) {
                let job = reading.job.spec.name.to_string();
                let is_current = reading.availability == Some(state);
                states.push((labels!("job" => job, "state" => state.as_str()), is_current));
            }
            brakes.push((labels.clone(), reading.brake));
            rounds.push((labels.clone(), reading.round));
            incidents.push((labels.clone(), reading.incidents));
            losses.push((labels.clone(), reading.losses));
            if !reading.stores.is_empty() {
                stores.push((labels.clone(), reading.stores));
            }
            callers.push((labels, reading.callers));
        }
        record(&page, &JOBS, &all);
        record(&page, &STATES, &states);
        record(&page, &ROUNDS, &rounds);
        record(&page, &BRAKES, &brakes);
        record(&page, &CHURN, &all);
        record(&page, &INCIDENTS, &incidents);
        record(&page, &LOSSES, &losses);
        record(&page, &STORES, &stores);
        record(&page, &CALLERS, &callers);
        if let Some(days) = node.certificate_days {
            record(&page, &CERTIFICATE, &[(LabelSet::default(), days)]);
        }
        let count = |kind| {
            let alarms = alarms.iter().filter(|alarm| alarm.kind == kind).count();
            (labels!("alarm" => kind.as_str()), alarms)
        };
        record(&page, &ALARMS, &AlarmKind::ALL.iter().copied().map(count).collect::<Vec<_>>());
        page.text()
    }
}

const ADMIN_CALLS: &str = "mandoline_assigner_admin_calls";
const ADMIN_FORWARDED: &str = "mandoline_assigner_admin_forwarded";

/// The node.
const NODE: [MetricRow<NodeReading>; 14] = [
    MetricRow::gauge("mandoline_assigner_leading", "1 while this node is the leader.", |node| {
        node.leading as i64
    }),
    MetricRow::gauge(
        "mandoline_assigner_leaderless_seconds",
        "Time since this node last heard a leader, 0 while it does.",
        |node| node.leaderless_for.as_secs() as i64,
    ),
    MetricRow::gauge("mandoline_assigner_log_term", "Current Raft term.", |node| node.term as i64),
    MetricRow::gauge(
        "mandoline_assigner_log_features",
        "Log features in use because every member supports them.",
        |node| node.features as i64,
    ),
    MetricRow::gauge(
        "mandoline_assigner_log_last_index",
        "Index of the latest log entry on this node.",
        |node| node.last_log as i64,
    ),
    MetricRow::gauge(
        "mandoline_assigner_log_applied_index",
        "Index of the latest log entry that this node has applied.",
        |node| node.applied as i64,
    ),
    MetricRow::gauge("mandoline_assigner_members", "Members of the cluster.", |node| {
        node.members as i64
    }),
    MetricRow::gauge(
        "mandoline_assigner_disk_bytes",
        "Disk space of the file with the log and the snapshot.",
        |node| node.disk_bytes as i64,
    ),
    MetricRow::gauge(
        "mandoline_assigner_watchers",
        "Open streams of watchers on this node.",
        |node| node.watchers as i64,
    ),
    MetricRow::counter(
        "mandoline_assigner_watchers_opened",
        "Streams of watchers that this node has accepted.",
        |node| node.watchers_opened,
    ),
    MetricRow::gauge(
        "mandoline_assigner_watchers_lagging",
        "Watchers on this node without the newest assignment of their job.",
        |node| node.lagging_watchers as i64,
    ),
    MetricRow::gauge(
        "mandoline_assigner_sessions",
        "Open sessions of tasks on this node.",
        |node| node.sessions as i64,
    ),
    MetricRow::gauge(
        "mandoline_assigner_pauses",
        "Pauses that hold or release requests.",
        |node| node.pauses as i64,
    ),
    MetricRow::counter(
        "mandoline_assigner_refused_calls",
        "Calls that were refused because they did not show the right token.",
        |node| node.refused_calls,
    ),
];

/// Each job.
const JOBS: [MetricRow<Job>; 7] = [
    MetricRow::gauge(
        "mandoline_assigner_job_generation",
        "Number of the latest generation.",
        |job| job.assignment.generation.number as i64,
    ),
    MetricRow::gauge("mandoline_assigner_job_tasks", "Tasks of the job.", |job| {
        job.assignment.task_count() as i64
    }),
    MetricRow::gauge(
        "mandoline_assigner_job_tasks_losing_by_drain",
        "Tasks of an exclusive job without a port for other tasks: a drain loses their state.",
        |job| job.assignment.losing_by_drain().count() as i64,
    ),
    MetricRow::gauge("mandoline_assigner_job_slices", "Slices of the job.", |job| {
        job.assignment.slices.count() as i64
    }),
    MetricRow::gauge(
        "mandoline_assigner_job_slices_unserved",
        "Slices without a task to serve them.",
        unserved_slices,
    ),
    MetricRow::gauge(
        "mandoline_assigner_job_frozen",
        "1 while an operator keeps the job frozen.",
        |job| job.frozen as i64,
    ),
    MetricRow::gauge(
        "mandoline_assigner_job_pins",
        "Key ranges that an operator pinned to a task.",
        |job| job.pins.len() as i64,
    ),
];

/// Each state of each job.
const STATES: [MetricRow<bool>; 1] = [MetricRow::gauge(
    "mandoline_assigner_job_state",
    "1 for the state that the job has now, on the leader and on nodes that hear none.",
    |is_current| *is_current as i64,
)];

/// The last round of each job. 0 if this node is not the leader.
const ROUNDS: [MetricRow<RoundStats>; 2] = [
    MetricRow::float_gauge(
        "mandoline_assigner_job_round_seconds",
        "Time that the last round took for its forecast and its plan.",
        |round| round.took.as_secs_f64(),
    ),
    MetricRow::gauge(
        "mandoline_assigner_job_largest_report_slices",
        "Slices in the largest load report of a task, as of the last round.",
        |round| round.largest_report_slices as i64,
    ),
];

/// The brake of each job. 0 if this node is not the leader.
const BRAKES: [MetricRow<Option<BrakeReading>>; 3] = [
    MetricRow::gauge(
        "mandoline_assigner_brake_holding",
        "1 while too many tasks are missing at once, so nothing is reassigned.",
        |brake| brake.is_some() as i64,
    ),
    MetricRow::gauge(
        "mandoline_assigner_brake_missing_tasks",
        "Tasks that are missing while the brake holds.",
        |brake| brake.map_or(0, |brake| brake.missing as i64),
    ),
    MetricRow::gauge(
        "mandoline_assigner_brake_held_seconds",
        "Time since the brake engaged.",
        |brake| brake.map_or(0, |brake| brake.held_for.as_secs() as i64),
    ),
];

/// What each job cost its tasks.
const CHURN: [MetricRow<Job>; 4] = [
    MetricRow::gauge(
        "mandoline_assigner_job_confined",
        "Key ranges in quarantine because they crash tasks.",
        |job| job.quarantines.len() as i64,
    ),
    MetricRow::gauge(
        "mandoline_assigner_job_moves",
        "Replicas moved since the job was created.",
        |job| job.churn.moves as i64,
    ),
    MetricRow::float_gauge(
        "mandoline_assigner_job_load_churn_ratio",
        "Load moved since the job was created, in multiples of the total load at the time.",
        |job| job.churn.load as f64 / 1e6,
    ),
    MetricRow::float_gauge(
        "mandoline_assigner_job_key_churn_ratio",
        "Keys moved since the job was created, in multiples of all keys.",
        |job| job.churn.keys as f64 / 1e6,
    ),
];

/// The incidents of each job. Every node counts them.
const INCIDENTS: [MetricRow<IncidentCounts>; 2] = [
    MetricRow::counter(
        "mandoline_assigner_job_tasks_lost",
        "Tasks that crashed or stopped sending heartbeats.",
        |counts| counts.tasks_lost,
    ),
    MetricRow::counter(
        "mandoline_assigner_job_leases_ended",
        "Leases that ended while their tasks ran.",
        |counts| counts.leases_ended,
    ),
];

/// The lost work of each job. The leader counts it.
const LOSSES: [MetricRow<LossCounts>; 2] = [
    MetricRow::counter(
        "mandoline_assigner_job_keys_lost",
        "Keys whose state was not saved, as reported to this node.",
        |counts| counts.keys,
    ),
    MetricRow::counter(
        "mandoline_assigner_job_answers_cut",
        "Responses that were aborted, as reported to this node.",
        |counts| counts.answers,
    ),
];

/// The store of each job that has one. Only the leader knows it.
const STORES: [MetricRow<Vec<StoreReport>>; 2] = [
    MetricRow::float_gauge(
        "mandoline_assigner_job_store_latency_seconds",
        "Mean time of the recent saves, at the task where it is highest.",
        |stores| {
            stores.iter().filter_map(StoreReport::latency).max().unwrap_or_default().as_secs_f64()
        },
    ),
    MetricRow::gauge(
        "mandoline_assigner_job_store_unsaved_keys",
        "Keys that have come from tasks without a store, and have yet to be saved.",
        |stores| stores.iter().map(|store| store.unsaved_keys).fold(0, u64::saturating_add) as i64,
    ),
];

/// The callers of each job.
const CALLERS: [MetricRow<CallerTotals>; 5] = [
    MetricRow::gauge(
        "mandoline_assigner_job_callers",
        "Callers that send load reports to this node while it is the leader.",
        |callers| callers.callers as i64,
    ),
    MetricRow::float_gauge(
        "mandoline_assigner_job_offered_units",
        "Load that callers sent, in units per second, as of the last round.",
        |callers| callers.load.units(),
    ),
    MetricRow::float_gauge(
        "mandoline_assigner_job_offered_failed_units",
        "Failed part of the load that callers sent, in units per second.",
        |callers| callers.failed.units(),
    ),
    MetricRow::gauge(
        "mandoline_assigner_job_tasks_suspect",
        "Tasks that report far more load than their callers sent them.",
        |callers| callers.suspects.len() as i64,
    ),
    MetricRow::gauge(
        "mandoline_assigner_job_tasks_avoided",
        "Tasks that callers avoid because requests to them fail, though they send heartbeats.",
        |callers| callers.outliers.len() as i64,
    ),
];

/// The node's certificate.
const CERTIFICATE: [MetricRow<i64>; 1] = [MetricRow::gauge(
    "mandoline_assigner_certificate_days_left",
    "Days until this node's certificate expires.",
    |days| *days,
)];

/// Each kind of alarm.
const ALARMS: [MetricRow<usize>; 1] = [MetricRow::gauge(
    "mandoline_assigner_alarms",
    "Jobs or nodes with this alarm, as this node sees it.",
    |alarms| *alarms as i64,
)];

fn unserved_slices(job: &Job) -> i64 {
    let slices = job.assignment.slices.iter();
    slices.filter(|(_, assigned)| assigned.replicas.as_slice().is_empty()).count() as i64
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mandoline_core::balance::quarantine::Quarantine;
    use mandoline_core::log::state::Churn;
    use mandoline_core::model::assignment::{Replica, Replicas, SliceAssignment};
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::load::Load;
    use mandoline_core::model::slice::Slice;
    use mandoline_core::model::spec::{Consistency, JobSpec, Pin};
    use mandoline_core::model::task::{SessionId, Task, TaskInfo};
    use tokio::time::Instant;

    use super::*;
    use crate::alarms::AlarmSubject;

    #[test]
    fn the_page_has_every_metric() {
        let metrics = AssignerMetrics::default();
        (0..3).for_each(|_| metrics.admin_call("ApplyJob", Code::NotFound));
        (0..2).for_each(|_| metrics.admin_forwarded());
        let node = NodeReading {
            leading: true,
            term: 8,
            features: 1,
            last_log: 101,
            applied: 100,
            members: 3,
            disk_bytes: 4_096,
            watchers: 12,
            watchers_opened: 15,
            lagging_watchers: 2,
            sessions: 11,
            pauses: 4,
            leaderless_for: Duration::from_secs(8),
            refused_calls: 13,
            certificate_days: Some(-5),
        };
        let job = job();
        let mut round = RoundStats::default();
        round.took = Duration::from_millis(250);
        round.largest_report_slices = 32;
        let reading = JobReading {
            job: &job,
            availability: Some(Availability::Degraded),
            incidents: IncidentCounts { tasks_lost: 2, leases_ended: 5 },
            losses: LossCounts { keys: 14, answers: 16 },
            stores: vec![StoreReport {
                latency_micros: 1_500,
                unsaved_keys: 17,
                ..StoreReport::default()
            }],
            round,
            brake: Some(BrakeReading { missing: 6, held_for: Duration::from_secs(90) }),
            callers: CallerTotals {
                callers: 9,
                load: Load::from_milli(12_500),
                failed: Load::from_milli(125),
                suspects: [SessionId(1)].into(),
                outliers: [(SessionId(1), 7), (SessionId(2), 8)].into(),
                ..CallerTotals::default()
            },
        };
        let alarm = Alarm {
            kind: AlarmKind::ClocksDiffer,
            about: AlarmSubject::Cluster,
            what: String::new(),
            advice: String::new(),
            since: Instant::now(),
        };
        let text = metrics.page(&node, [reading], &[alarm]);
        assert!(text == include_str!("metrics.txt"), "{text}");

        let without_jobs = metrics.page(&node, [], &[]);
        assert!(without_jobs.contains("{call=\"ApplyJob\""), "{without_jobs}");
        assert!(!without_jobs.contains("{job="), "{without_jobs}");
    }

    /// An exclusive job with three tasks and five slices. Only one slice has an owner.
    fn job() -> Job {
        let spec =
            JobSpec { consistency: Consistency::Exclusive, ..JobSpec::new("kv".parse().unwrap()) };
        let generation = Generation { incarnation: 1, number: 42 };
        let mut job = Job::new(spec, generation);
        let assignment = Arc::make_mut(&mut job.assignment);
        for id in 1..=3 {
            let name = format!("kv-{id}").parse().unwrap();
            let mut info = TaskInfo::new(name, id, "127.0.0.1:1".parse().unwrap());
            info.prepares = id > 1;
            assignment.tasks.insert(SessionId(id), Arc::new(Task::new(SessionId(id), info)));
        }
        (1..5).for_each(|n| assignment.slices.split(SliceKey(n << 60)));
        let owner = Replica { session: SessionId(1), since: generation };
        let owned = SliceAssignment {
            replicas: Replicas::Owner(Some(owner)),
            ..SliceAssignment::default()
        };
        *assignment.slices.value_at_mut(0) = owned;
        let slice = Slice::new(SliceKey(0), SliceKey(9)).unwrap();
        job.frozen = true;
        job.pins = vec![Pin { slice, task: "kv-1".parse().unwrap() }];
        job.quarantines =
            vec![Quarantine { slice, task: "kv-1".parse().unwrap(), crashes: Vec::new() }];
        job.churn = Churn { moves: 7, keys: 250_000, load: 1_500_000 };
        job
    }
}
