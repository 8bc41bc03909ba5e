//! The tasks of a job as rows of the web page. A task that reloads has several sessions, but one
//! row.

use std::collections::BTreeMap;

use mandoline_core::log::state::Job;
use mandoline_core::model::load::Load;
use mandoline_core::model::name::TaskName;
use mandoline_core::model::store_report::StoreReport;
use mandoline_core::model::task::{SessionId, Task, TaskPhase};
use mandoline_proto::pb;
use serde_json::{Value, json};

use crate::api::admin::deploys::rest_of_drain;
use crate::heat_recorder::loads_over_mean_of;
use crate::job_state::TaskFault;
use crate::leader_loop::TaskMeasurements;

/// A task with all its sessions.
pub(super) struct TaskRow<'a> {
    /// The oldest server comes first.
    sessions: Vec<(&'a Task, &'a pb::TaskStatus)>,
    /// `None` while there is no load, or no leader.
    pub(super) of_mean: Option<f64>,
    fault: Option<TaskFault>,
    /// Whether the leader has described it. Other nodes only know what is stored.
    is_known: bool,
}

/// Returns the rows of a job's tasks, the busiest first.
pub(super) fn task_rows<'a>(
    job: &'a Job,
    status: &'a pb::JobStatus,
    measurements: &TaskMeasurements,
    faults: &BTreeMap<SessionId, TaskFault>,
) -> Vec<TaskRow<'a>> {
    let mut by_name: BTreeMap<&TaskName, Vec<(&Task, &pb::TaskStatus)>> = BTreeMap::new();
    for (task, status) in job.assignment.tasks.values().zip(&status.tasks) {
        by_name.entry(&task.info.name).or_default().push((task, status));
    }

    let ratios = loads_over_mean_of(job, measurements);
    let row = |(name, mut sessions): (&TaskName, Vec<(&'a Task, &'a pb::TaskStatus)>)| {
        sessions.sort_by_key(|(task, _)| task.info.abilities.reload);
        // A new server is unhealthy while it starts, and that harms nobody.
        let relevant = sessions.iter().filter(|(_, it)| sessions.len() == 1 || it.slices > 0);
        let fault = relevant.filter_map(|(task, _)| faults.get(&task.session).copied()).min();
        let of_mean = ratios.get(name.as_str()).copied();
        TaskRow { sessions, of_mean, fault, is_known: !status.stale }
    };
    let mut rows: Vec<_> = by_name.into_iter().map(row).collect();
    rows.sort_by(|a, b| b.of_mean.unwrap_or_default().total_cmp(&a.of_mean.unwrap_or_default()));
    rows
}

impl TaskRow<'_> {
    /// Returns true if the task has a problem.
    pub(super) fn is_faulty(&self) -> bool {
        self.is_known && (self.fault.is_some() || self.limit().is_some())
    }

    pub(super) fn is_reloading(&self) -> bool {
        self.sessions.len() > 1
    }

    pub(super) fn is_draining(&self) -> bool {
        self.sessions.iter().all(|(task, _)| task.phase == TaskPhase::Draining)
    }

    pub(super) fn json(&self, job: &Job) -> Value {
        let (task, _) = self.sessions[0];
        let statuses = || self.sessions.iter().map(|(_, status)| status);
        let keys: f64 = statuses().filter_map(|it| it.key_share).sum();
        let newest_keys = statuses().next_back().and_then(|it| it.key_share).unwrap_or_default();
        let load: Load = statuses().map(|it| Load::from_milli(it.load)).sum();
        let store = |store: StoreReport| json!({ "text": store.summary(), "is_failing": store.problem.is_some() });
        json!({
            "name": task.info.name.as_str(),
            "session": task.session.0,
            "address": task.info.address.as_str(),
            "zone": task.info.labels.get("zone"),
            "revision": task.info.revision,
            "began": job.began.get(&task.session).map(|began| began.as_millis()),
            "slices": statuses().map(|it| it.slices).sum::<u64>(),
            // Not rounded, because a task with only a few keys must not look empty.
            "keys": keys,
            "load": self.is_known.then(|| round(load.units())),
            "of_mean": self.of_mean.map(round),
            "draining": self.is_draining(),
            "drained": self.is_draining() && self.sessions.iter().all(|(task, status)| rest_of_drain(task, status).is_none()),
            "reloaded_share": self.is_reloading().then(|| newest_keys / keys.max(f64::MIN_POSITIVE)),
            // The page of 0.1.1 reads this.
            "connected": statuses().any(|it| it.connected),
            "fault": self.fault.filter(|_| self.is_known).map(TaskFault::text),
            "store": self.store().map(store),
            "limited": self.limit(),
        })
    }

    fn store(&self) -> Option<StoreReport> {
        self.sessions.iter().find_map(|(_, status)| status.store.clone()?.try_into().ok())
    }

    fn limit(&self) -> Option<&str> {
        self.sessions.iter().map(|(_, status)| status.limited.as_str()).find(|it| !it.is_empty())
    }
}

/// Rounds a number to three digits after the point, to keep the page's data short.
pub(super) fn round(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}
