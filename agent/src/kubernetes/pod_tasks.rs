//! Decides which pods of a service are tasks.
//!
//! A pod is a task while it is ready. A pod that terminates leaves at once, since it serves only
//! for a moment longer, unless no other is ready. An endpoint can be missing while it moves between
//! two slices, so a missing pod leaves after a delay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mandoline_core::model::name::TaskName;
use tokio::time::Instant;

use crate::kubernetes::endpoint_slice::{Pod, PodPhase, UnusablePod};
use crate::server_entry::ServerEntry;

/// The pods of a service.
#[derive(Debug, Default)]
pub(crate) struct PodTasks {
    /// By the type of the address and the name.
    known: BTreeMap<(String, TaskName), KnownPod>,
    /// The type of the tasks' addresses.
    address_type: String,
}

#[derive(Debug)]
struct KnownPod {
    entry: ServerEntry,
    phase: PodPhase,
    is_task: bool,
    missing_since: Option<Instant>,
}

impl PodTasks {
    /// Returns the tasks, given the endpoints in the slices. A task whose endpoint has become
    /// unusable stays as it was. If all are unusable and one has no name, it may be any of the
    /// tasks, so all stay.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        pods: Vec<Pod>,
        unusable: &[UnusablePod],
    ) -> Vec<ServerEntry> {
        self.update_known(now, pods, unusable);
        self.choose_address_type();
        self.choose_tasks();

        let tasks =
            self.known.iter().filter(|((kind, _), pod)| *kind == self.address_type && pod.is_task);
        tasks.map(|(_, pod)| pod.entry.clone()).collect()
    }

    /// Records the listed pods, and forgets those that have been missing for too long.
    fn update_known(&mut self, now: Instant, mut pods: Vec<Pod>, unusable: &[UnusablePod]) {
        let names: BTreeSet<&str> = unusable.iter().filter_map(|pod| pod.name.as_deref()).collect();
        let may_be_any = pods.is_empty() && unusable.iter().any(|pod| pod.name.is_none());
        for pod in self.known.values_mut() {
            let is_there = may_be_any || names.contains(pod.entry.name.as_str());
            if is_there || pod.missing_since.is_none() {
                pod.missing_since = Some(now);
            }
        }

        pods.sort_by_key(|pod| pod.phase);
        for Pod { entry, address_type, phase } in pods {
            let key = (address_type, entry.name.clone());
            let is_task =
                self.known.get(&key).is_some_and(|known| known.is_task && known.entry == entry);
            self.known.insert(key, KnownPod { entry, phase, is_task, missing_since: None });
        }

        self.known.retain(|_, pod| {
            let may_return = |since| pod.phase != PodPhase::Leaving && now < since + FORGET_AFTER;
            pod.missing_since.is_none_or(may_return)
        });
    }

    /// Decides for each known pod whether it is a task.
    fn choose_tasks(&mut self) {
        // If all probes fail at once, a fault that the pods share is likely. The tasks go on
        // serving.
        let is_ready = |pod: &KnownPod| pod.phase == PodPhase::Ready && pod.missing_since.is_none();
        let is_any_ready = self.known.values().any(is_ready);
        for pod in self.known.values_mut() {
            pod.is_task = match pod.phase {
                PodPhase::Ready => true,
                PodPhase::Unready => pod.is_task && !is_any_ready,
                PodPhase::Leaving => !is_any_ready,
                PodPhase::Terminating => false,
            };
        }
    }

    /// Keeps the type of the addresses while the service has any, because each change moves all
    /// tasks. Otherwise takes IPv4 before IPv6, as other agents do.
    fn choose_address_type(&mut self) {
        if !self.known.keys().any(|(kind, _)| *kind == self.address_type) {
            self.address_type =
                self.known.keys().next().map(|(kind, _)| kind.clone()).unwrap_or_default();
        }
    }

    /// Returns when the next missing pod has to leave.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let missing = self.known.values().filter_map(|pod| pod.missing_since);
        missing.min().map(|since| since + FORGET_AFTER)
    }
}

/// The time until a missing pod leaves. A service that is deleted and created again has its slices
/// back within seconds.
pub(crate) const FORGET_AFTER: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::PodPhase::{Leaving, Ready, Terminating, Unready};
    use super::*;

    fn pod(entry: &str, phase: PodPhase) -> Pod {
        let address_type = if entry.contains('[') { "IPv6" } else { "IPv4" };
        Pod { entry: entry.parse().unwrap(), address_type: address_type.to_owned(), phase }
    }

    /// The seconds that pass, then the pods in the slices, and the tasks after that. The pod "?a"
    /// cannot be read.
    type Step<'a> = (u64, &'a [(&'a str, PodPhase)], &'a [&'a str]);

    fn check(steps: &[Step<'_>]) {
        let mut tasks = PodTasks::default();
        let mut now = Instant::now();
        for (index, (seconds, pods, expected)) in steps.iter().enumerate() {
            now += Duration::from_secs(*seconds);
            let readable = pods.iter().filter(|(entry, _)| !entry.starts_with('?'));
            let readable: Vec<Pod> = readable.map(|(entry, phase)| pod(entry, *phase)).collect();
            let names = pods.iter().filter_map(|(entry, _)| entry.strip_prefix('?'));
            let unusable = |name: &str| UnusablePod {
                name: (!name.is_empty()).then(|| name.into()),
                why: String::new(),
            };
            let listed = tasks.update(now, readable, &Vec::from_iter(names.map(unusable)));
            let listed: Vec<String> = listed.iter().map(ToString::to_string).collect();
            assert_eq!(listed, *expected, "step {index}");
        }
    }

    #[test]
    fn a_missing_pod_stays_for_a_moment_and_a_terminating_one_leaves() {
        let a = "a=1.1.1.1:1";
        let b = "b=1.1.1.2:1";
        check(&[
            (0, &[(a, Ready), (b, Ready)], &[a, b]),
            (0, &[(b, Ready)], &[a, b]),
            (9, &[(a, Ready), (b, Ready)], &[a, b]),
            (9, &[(b, Ready)], &[a, b]),
            (9, &[(b, Ready)], &[a, b]),
            (1, &[(b, Ready)], &[b]),
            (0, &[(b, Terminating)], &[]),
            // It is in two slices, of which one is older.
            (0, &[(b, Ready), (b, Terminating)], &[b]),
        ]);
    }

    #[test]
    fn a_pod_that_cannot_be_read_is_not_missing() {
        let a = "a=1.1.1.1:1";
        let b = "b=1.1.1.2:1";
        check(&[
            (0, &[(a, Ready), (b, Ready)], &[a, b]),
            (0, &[("?a", Ready), (b, Ready)], &[a, b]),
            (99, &[("?a", Ready), (b, Ready)], &[a, b]),
            (99, &[("?", Ready), ("?", Ready)], &[a, b]),
            (9, &[(b, Ready)], &[a, b]),
            (1, &[(b, Ready)], &[b]),
        ]);
    }

    #[test]
    fn a_pod_that_cannot_be_a_task_keeps_no_other_pod() {
        let a = "a=1.1.1.1:1";
        let b = "b=1.1.1.2:1";
        check(&[
            (0, &[(a, Ready), (b, Ready), ("?worker", Ready)], &[a, b]),
            (0, &[(b, Ready), ("?worker", Ready)], &[a, b]),
            (10, &[(b, Ready), ("?worker", Ready)], &[b]),
            (0, &[("?worker", Ready)], &[b]),
            (10, &[("?worker", Ready)], &[]),
        ]);
    }

    #[test]
    fn a_terminating_pod_that_serves_stays_while_no_other_is_ready() {
        let a = "a=1.1.1.1:1";
        let b = "b=1.1.1.2:1";
        check(&[
            (0, &[(a, Ready)], &[a]),
            (0, &[(a, Leaving), (b, Unready)], &[a]),
            (0, &[(a, Leaving), (b, Ready)], &[b]),
            (0, &[(a, Terminating), (b, Leaving)], &[b]),
            (0, &[], &[]),
        ]);
    }

    #[test]
    fn a_pod_is_a_task_once_it_is_ready_and_the_last_ready_one_stays() {
        let a = "a=1.1.1.1:1";
        let b = "b=1.1.1.2:1";
        let c = "c=1.1.1.3:1";
        check(&[
            (0, &[(a, Unready), (b, Unready)], &[]),
            (0, &[(a, Ready), (b, Ready), (c, Unready)], &[a, b]),
            (0, &[(a, Unready), (b, Ready), (c, Unready)], &[b]),
            (0, &[(a, Unready), (b, Unready), (c, Unready)], &[b]),
            // A new pod of the same name.
            (0, &[(a, Unready), ("b=1.1.1.4:1", Unready)], &[]),
        ]);
    }

    #[test]
    fn a_service_with_two_addresses_for_each_pod_has_one_task_for_each() {
        let v4 = "a=1.1.1.1:1";
        let v6 = "a=[::1]:1";
        check(&[
            (0, &[(v6, Ready), (v4, Ready)], &[v4]),
            (0, &[(v6, Ready)], &[v4]),
            (10, &[(v6, Ready)], &[v6]),
        ]);
        check(&[(0, &[(v6, Ready)], &[v6]), (0, &[(v6, Ready), (v4, Ready)], &[v6])]);
    }
}
