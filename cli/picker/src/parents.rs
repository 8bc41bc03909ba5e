//! The parents of recent sub-agents, for `--follow-parents`. A request names only its parent, so
//! the root of a grandchild is known only from the parent's own requests.

use std::iter::successors;

use mandoline_core::model::key_hash::SliceKey;
use quick_cache::sync::Cache;

/// The parent of each session that has named one.
#[derive(Debug)]
pub(crate) struct Parents(Cache<SliceKey, SliceKey>);

impl Parents {
    pub(crate) fn new() -> Self {
        Self(Cache::new(SESSIONS_MAX))
    }

    pub(crate) fn note(&self, child: SliceKey, parent: SliceKey) {
        self.0.insert(child, parent);
    }

    /// Returns the session's earliest known ancestor, or the session itself.
    pub(crate) fn root(&self, session: SliceKey) -> SliceKey {
        let line = successors(Some(session), |session| self.0.get(session));
        line.take(DEPTH_MAX).last().unwrap_or(session)
    }
}

/// A few megabytes, and far more sub-agents than the caches of a job's servers hold.
const SESSIONS_MAX: usize = 100_000;
/// Deeper than agents nest. It also ends the walk if clients name each other as parents.
const DEPTH_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_that_name_each_other_as_parents_have_a_root() {
        let parents = Parents::new();
        let [one, other] = [1, 2].map(SliceKey);
        parents.note(one, other);
        parents.note(other, one);
        assert!([one, other].contains(&parents.root(one)));
    }
}
