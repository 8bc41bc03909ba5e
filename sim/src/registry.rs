//! The registry of policies: the names for `--policy`, and the best settings for each.

use std::fmt;
use std::str::FromStr;

use mandoline_core::model::spec::Ratio;

use crate::callers::CallerModel;
use crate::contest::PolicyFactory;
use crate::policy::bounded_ring::BoundedRing;
use crate::policy::dicer::{Dicer, DicerConfig};
use crate::policy::mandoline::Mandoline;
use crate::policy::planned;
use crate::policy::ring::ConsistentHash;
use crate::policy::slicer::{Slicer, SlicerConfig};
use crate::policy::spill::SpillPolicy;
use crate::policy::static_split::StaticSplit;
use crate::scenario::advise;

/// The name of a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyName(&'static str);

/// All policies with a description, in the order of `--help`.
pub const ALL: [(PolicyName, &str); 10] = [
    (PolicyName("mandoline"), "Mandoline's planner, as the assigner runs it"),
    (
        PolicyName("mandoline+spill"),
        "the same, with four callers that pass over tasks above 1.15 times the mean",
    ),
    (PolicyName("slicer"), "Slicer's weighted moves as published, every interval"),
    (
        PolicyName("slicer+band"),
        "Slicer's moves, but none while the busiest task is within 10 % of the mean",
    ),
    (PolicyName("dicer"), "Dicer's published algorithm with its default tolerance of 10 %"),
    (PolicyName("ring"), "consistent hashing, 1,000 virtual nodes a task"),
    (PolicyName("ring-100"), "consistent hashing, 100 virtual nodes a task"),
    (PolicyName("bounded-ring"), "consistent hashing with bounded loads, 1.15, request by request"),
    (PolicyName("static"), "an even split by hand, whatever the load"),
    (
        PolicyName("clairvoyant"),
        "Mandoline's planner with knowledge of the coming load, for comparison",
    ),
];

/// The virtual nodes of `ring` for each task.
pub(crate) const RING_NODES: u32 = 1_000;
/// The band of `slicer+band`: how far above the mean a task may be. Most other measurements use the
/// same.
const SLICER_BAND: f64 = 0.10;
/// The bound of `bounded-ring` on a task's load, in relation to its share; then its virtual nodes
/// for each task.
const BOUND: f64 = 1.15;
const BOUNDED_NODES: u32 = 100;

/// `mandoline+spill` passes over a task above this load, in relation to the mean.
const SPILL_CAP: Ratio = Ratio::percent(115);

/// There is no policy with this name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no policy {name:?}: {advice}")]
pub struct PolicyNameError {
    name: String,
    advice: String,
}

impl FromStr for PolicyName {
    type Err = PolicyNameError;

    fn from_str(text: &str) -> Result<Self, PolicyNameError> {
        let found = ALL.iter().find(|(name, _)| name.0 == text).map(|(name, _)| *name);
        found.ok_or_else(|| {
            let advice = advise(text, &ALL.map(|(name, _)| name.0));
            PolicyNameError { name: text.to_owned(), advice }
        })
    }
}

impl fmt::Display for PolicyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.0)
    }
}

impl PolicyName {
    /// Returns the factory of the policy. At most `replicas_max` tasks may serve one key; all of
    /// them if unset.
    pub fn factory(self, replicas_max: Option<u32>) -> PolicyFactory<'static> {
        let slicer =
            move |band| Slicer::new(SlicerConfig { band, replicas_max, ..SlicerConfig::default() });
        Box::new(move |seed| match self.0 {
            "mandoline" => planned(Mandoline::new(replicas_max)),
            "mandoline+spill" => {
                let planner = Mandoline::new(replicas_max);
                let model = CallerModel::default();
                Box::new(SpillPolicy::new(planner, SPILL_CAP, model, seed))
            }
            "clairvoyant" => planned(Mandoline::clairvoyant(replicas_max)),
            "slicer" => planned(slicer(None)),
            "slicer+band" => planned(slicer(Some(SLICER_BAND))),
            "dicer" => planned(Dicer::new(DicerConfig { replicas_max, ..DicerConfig::default() })),
            "ring" => planned(ConsistentHash::new(RING_NODES)),
            "ring-100" => planned(ConsistentHash::new(100)),
            "bounded-ring" => Box::new(BoundedRing::new(BOUNDED_NODES, BOUND, seed)),
            "static" => planned(StaticSplit::default()),
            name => unreachable!("{name} is no name"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_makes_a_policy() {
        for (name, what) in ALL {
            assert_eq!(name.to_string().parse(), Ok(name));
            assert!(!what.is_empty());
            let policy_name = name.factory(None)(1).name();
            // The name of a ring also has its number of virtual nodes.
            assert!(policy_name.starts_with(&name.to_string()), "{name}: {policy_name}");
        }
    }

    #[test]
    fn what_was_probably_meant_is_suggested() {
        let error = "statik".parse::<PolicyName>().unwrap_err().to_string();
        assert_eq!(error, "there is no policy \"statik\": did you mean \"static\"?");
        let error = "roundrobin".parse::<PolicyName>().unwrap_err().to_string();
        assert!(error.starts_with("there is no policy \"roundrobin\": use "), "{error}");
    }
}
