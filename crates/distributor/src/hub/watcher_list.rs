//! The watchers of a job, and the generation that each of them has. A watcher that does not read
//! falls behind.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mandoline_core::model::generation::Generation;
use mandoline_core::model::name::JobName;
use mandoline_plumbing::lock::lock;

/// A watcher without the newest assignment of its job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaggingWatcher {
    /// The job.
    pub job: JobName,
    /// The number of the subscription.
    pub number: u64,
    /// The name that the watcher gave itself.
    pub name: Arc<str>,
    /// The generation that it has.
    pub has: Option<Generation>,
    /// The newest generation.
    pub newest: Generation,
    /// Its reason, if it has rejected the last assignment that it got.
    pub rejection: Option<Arc<str>>,
}

/// The watchers of one job.
#[derive(Debug, Default)]
pub(super) struct WatcherList {
    watchers: Mutex<BTreeMap<u64, Watcher>>,
    last: AtomicU64,
}

#[derive(Debug)]
struct Watcher {
    name: Arc<str>,
    has: Option<Generation>,
    rejection: Option<Arc<str>>,
}

impl WatcherList {
    /// Adds a watcher, and returns its number.
    pub(super) fn add(&self, name: &str, has: Option<Generation>) -> u64 {
        let number = self.last.fetch_add(1, Ordering::Relaxed);
        let watcher = Watcher { name: name.into(), has, rejection: None };
        self.with(|watchers| watchers.insert(number, watcher));
        number
    }

    /// Notes that a watcher was sent everything up to a generation.
    pub(super) fn note(&self, number: u64, has: Option<Generation>) {
        self.with(|watchers| {
            watchers.entry(number).and_modify(|watcher| watcher.has = has);
        });
    }

    /// Notes why a watcher has rejected an assignment, or that it has accepted one.
    pub(super) fn note_rejection(&self, number: u64, why: Option<&str>) {
        self.with(|watchers| {
            watchers.entry(number).and_modify(|watcher| watcher.rejection = why.map(Arc::from));
        });
    }

    pub(super) fn remove(&self, number: u64) {
        self.with(|watchers| watchers.remove(&number));
    }

    /// Returns the watchers that lack the newest generation.
    pub(super) fn behind(&self, job: &JobName, newest: Generation) -> Vec<LaggingWatcher> {
        self.with(|watchers| {
            let behind =
                watchers.iter().filter(|(_, it)| it.has < Some(newest) || it.rejection.is_some());
            let lagging = |(number, watcher): (&u64, &Watcher)| LaggingWatcher {
                job: job.clone(),
                number: *number,
                name: Arc::clone(&watcher.name),
                has: watcher.has,
                newest,
                rejection: watcher.rejection.clone(),
            };
            behind.map(lagging).collect()
        })
    }

    fn with<T>(&self, act: impl FnOnce(&mut BTreeMap<u64, Watcher>) -> T) -> T {
        act(&mut lock(&self.watchers))
    }
}
