//! Broken links cause no outage that the cluster could avoid. Once the links are steady and one
//! leader holds, a clerk gets each key served, if it reaches all live tasks, and it and these tasks
//! each reach the leader or a node that does.

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::time::Time;

use crate::check::{CheckResult, Observation};

/// The name of the check in violations.
pub(crate) const NAME: &str = "service";
/// The longest time for which a key may then be unserved. A clerk takes ten seconds to notice a
/// silent node, and up to six for each other node that is of no use. The longest lease of a lost
/// task is shorter.
pub(crate) const BOUND: Duration = Duration::from_secs(40);

/// The check that clerks are served.
#[derive(Debug, Default)]
pub(crate) struct Service {
    leader: Option<(usize, u64)>,
    /// For each clerk that must be served: when each key was last served, or since when the clerk
    /// must be served.
    clerks: BTreeMap<usize, SliceMap<Time>>,
}

impl Service {
    /// Checks the keys of the clerks that must be served.
    pub(crate) fn observe(&mut self, at: Time, observation: &Observation<'_>) -> CheckResult {
        let view = match observation {
            Observation::Service(view) => view,
            Observation::Disturbed => {
                self.clerks.clear();
                return Ok(());
            }
            _ => return Ok(()),
        };
        let holds = std::mem::replace(&mut self.leader, view.leader) == view.leader;
        self.clerks.retain(|process, _| {
            holds && view.clerks.iter().any(|clerk| clerk.process == *process)
        });
        for clerk in &view.clerks {
            let last = self.clerks.entry(clerk.process).or_insert_with(|| SliceMap::uniform(at));
            clerk.served.iter().for_each(|slice| last.set(*slice, at));
            if let Some((slice, since)) = last.iter().find(|(_, since)| at.since(**since) > BOUND) {
                let process = clerk.process;
                let message =
                    format!("process {process} could be served, but {slice} is not since {since}");
                return Err((message, Some(slice)));
            }
        }
        Ok(())
    }
}
