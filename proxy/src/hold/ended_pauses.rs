//! The times at which pauses ended, with their scopes. The translation of a key may have changed
//! during a pause, perhaps that was its purpose. So a lookup from before the end of a pause is
//! repeated.

use std::cell::RefCell;
use std::collections::VecDeque;

use mandoline_core::proxies::pause_flags::{PauseId, PauseScope, RequestAttributes};
use tokio::time::Instant;

use crate::hold::in_flight::RequestFacts;

/// The number of finished pauses to remember with their scopes. Each request with a lookup is
/// compared with all of them.
const REMEMBERED: usize = 64;

/// The times at which pauses ended.
#[derive(Debug, Default)]
pub(crate) struct EndedPauses(RefCell<EndedPauseList>);

#[derive(Debug, Default)]
struct EndedPauseList {
    // In the order in which this worker learned of them.
    ended: VecDeque<EndedPause>,
    // The latest end among the forgotten pauses. Their scopes are unknown, so they may have covered
    // any request.
    others: Option<Instant>,
}

#[derive(Debug)]
struct EndedPause {
    pause: PauseId,
    scope: PauseScope,
    at: Instant,
}

impl EndedPauses {
    /// Records the end of a pause once.
    pub(crate) fn note(&self, pause: PauseId, scope: &PauseScope, at: Instant) {
        let EndedPauseList { ended, others } = &mut *self.0.borrow_mut();
        if ended.iter().any(|end| end.pause == pause) {
            return;
        }
        ended.push_back(EndedPause { pause, scope: scope.clone(), at });
        if ended.len() > REMEMBERED {
            let forgotten = ended.pop_front().map(|end| end.at);
            *others = forgotten.max(*others);
        }
    }

    /// Returns the end of the last pause that covered a request, or may have.
    pub(crate) fn last_covering(&self, facts: &RequestFacts) -> Option<Instant> {
        self.last_of(facts, |scope, attributes| scope.covers(attributes))
    }

    /// Returns the end of the last pause that may have covered a request whose key is unknown, and
    /// so may belong to any slice.
    pub(crate) fn last_covering_any_key(&self, facts: &RequestFacts) -> Option<Instant> {
        self.last_of(facts, |scope, attributes| match scope.slice {
            None => scope.covers(attributes),
            Some(_) => PauseScope { slice: None, ..scope.clone() }.covers(attributes),
        })
    }

    fn last_of(
        &self,
        facts: &RequestFacts,
        covers: impl Fn(&PauseScope, &RequestAttributes<'_>) -> bool,
    ) -> Option<Instant> {
        let EndedPauseList { ended, others } = &*self.0.borrow();
        if ended.is_empty() {
            return None;
        }
        let covering = facts.with_scope_view(|attributes| {
            let covering = ended.iter().filter(|end| covers(&end.scope, attributes));
            covering.map(|end| end.at).max()
        });
        covering.max(*others)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::Method;
    use http::header::HeaderValue;
    use mandoline_core::model::slice::Slice;

    use super::*;

    fn facts(host: &'static str) -> RequestFacts {
        let host = HeaderValue::from_static(host);
        RequestFacts { job: None, key: None, host, path: None, method: Method::GET }
    }

    fn of(host: &str) -> PauseScope {
        PauseScope { host: Some(host.into()), ..PauseScope::default() }
    }

    #[test]
    fn the_last_end_that_concerns_a_request_is_told() {
        let ends = EndedPauses::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(ends.last_covering(&facts("a.org")), None);
        for (host, second) in [("a.org", 1), ("b.org", 2), ("a.org", 3), ("b.org", 4)] {
            ends.note(PauseId(second), &of(host), at(second));
        }
        // Repeated updates of the same pause do not count as another end.
        ends.note(PauseId(1), &of("a.org"), at(5));
        assert_eq!(ends.last_covering(&facts("a.org")), Some(at(3)));
        assert_eq!(ends.last_covering(&facts("c.org")), None);
    }

    #[test]
    fn whose_key_is_not_known_may_be_in_any_slice_but_not_at_any_host() {
        let ends = EndedPauses::default();
        let at = Instant::now();
        ends.note(PauseId(1), &PauseScope { slice: Some(Slice::FULL), ..of("a.org") }, at);
        assert_eq!(ends.last_covering(&facts("a.org")), None);
        assert_eq!(ends.last_covering_any_key(&facts("a.org")), Some(at));
        assert_eq!(ends.last_covering_any_key(&facts("b.org")), None);
    }

    #[test]
    fn one_whose_scope_is_forgotten_may_have_concerned_anything() {
        let ends = EndedPauses::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        ends.note(PauseId(0), &of("a.org"), at(0));
        for second in 1..=REMEMBERED as u64 {
            assert_eq!(ends.last_covering(&facts("c.org")), None);
            ends.note(PauseId(second), &of("b.org"), at(second));
        }
        assert_eq!(ends.last_covering(&facts("c.org")), Some(at(0)));
        assert_eq!(ends.last_covering(&facts("b.org")), Some(at(REMEMBERED as u64)));
    }
}
