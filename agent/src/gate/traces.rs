//! The gate's part in a request's trace: it times the request's waits for the proxy, and gives the
//! request's context to the calls of the hook that it causes.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use http::{HeaderMap, HeaderValue};
use mandoline::http::headers::has_rare;
use mandoline_plumbing::lock::lock;
use mandoline_upstream::trace_context::{TRACEPARENT, TRACESTATE, TraceContext};
use mandoline_upstream::waits::{WAITS, Wait, WaitCause, write_waits};
use tokio::time::Instant;

/// The length that the standard asks everybody to pass on. With a longer one, a caller could make
/// the server refuse the hook's calls for a key.
const TRACESTATE_MAX_BYTES: usize = 512;

/// The waits of a request. It does nothing unless the request's trace is recorded. Clones share it.
#[derive(Clone)]
pub(super) struct WaitLog(Option<Arc<Waits>>);

struct Waits {
    arrival: Instant,
    list: Mutex<Vec<Wait>>,
}

/// A wait that ends when this is dropped, so that one that times out counts too.
struct OpenWait<'a> {
    waits: &'a Waits,
    cause: WaitCause,
    began: Instant,
}

/// The contexts of each key's requests in flight. One call of the hook may serve several requests,
/// but can have only one parent, so it gets the newest.
#[derive(Clone, Default)]
pub(super) struct KeyContexts(Arc<Mutex<HashMap<Arc<str>, ContextList>>>);

type ContextList = Vec<Arc<RequestContext>>;

struct RequestContext {
    parent: TraceContext,
    state: Option<HeaderValue>,
}

/// A request's entry in [`KeyContexts`].
pub(super) struct KeyContext {
    all: KeyContexts,
    key: Arc<str>,
    context: Arc<RequestContext>,
}

impl WaitLog {
    pub(super) fn of(request: &HeaderMap) -> Self {
        let new = || Arc::new(Waits { arrival: Instant::now(), list: Mutex::default() });
        Self(context_of(request).is_some_and(TraceContext::is_sampled).then(new))
    }

    /// Runs some work, and records a wait unless the work is done at once.
    pub(super) async fn time<T>(&self, cause: WaitCause, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut wait = None;
        poll_fn(|context| {
            let result = work.as_mut().poll(context);
            if let (Some(waits), true) = (&self.0, result.is_pending()) {
                wait.get_or_insert_with(|| OpenWait { waits, cause, began: Instant::now() });
            }
            result
        })
        .await
    }

    /// Adds the waits so far to the head of the request's response.
    pub(super) fn report(&self, response: &mut HeaderMap) {
        let Some(waits) = &self.0 else { return };
        let list = lock(&waits.list);
        if !list.is_empty() {
            response.append(WAITS, write_waits(&list));
        }
    }
}

impl Drop for OpenWait<'_> {
    fn drop(&mut self) {
        let Self { waits, cause, began } = *self;
        let mut list = lock(&waits.list);
        // A request polls for a key that passes between two servers, which is one wait.
        let before = list.pop_if(|last| last.cause == cause);
        let after = before.map_or_else(|| began - waits.arrival, |it| it.after);
        list.push(Wait { cause, after, lasted: waits.arrival.elapsed() - after });
    }
}

impl KeyContexts {
    /// Returns `None` if the request has no valid context.
    pub(super) fn enter(&self, key: &Arc<str>, request: &HeaderMap) -> Option<KeyContext> {
        let parent = context_of(request)?;
        let state = request.get(TRACESTATE).filter(|it| it.len() <= TRACESTATE_MAX_BYTES).cloned();
        let context = Arc::new(RequestContext { parent, state });
        lock(&self.0).entry(Arc::clone(key)).or_default().push(Arc::clone(&context));
        Some(KeyContext { all: self.clone(), key: Arc::clone(key), context })
    }

    /// Adds the context of a key's request to a call of the hook.
    pub(super) fn add_to(&self, key: &str, call: &mut HeaderMap) {
        if let Some(context) = lock(&self.0).get(key).and_then(|list| list.last()) {
            context.parent.put(call);
            call.extend(context.state.clone().map(|state| (TRACESTATE, state)));
        }
    }
}

impl Drop for KeyContext {
    fn drop(&mut self) {
        let mut all = lock(&self.all.0);
        let list = all.get_mut(&self.key).expect("a key is listed while it has a request");
        list.retain(|other| !Arc::ptr_eq(other, &self.context));
        if list.is_empty() {
            all.remove(&self.key);
        }
    }
}

fn context_of(request: &HeaderMap) -> Option<TraceContext> {
    has_rare(request, &TRACEPARENT).then(|| TraceContext::of(request))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_gets_the_newest_context_in_flight_and_nothing_long() {
        let [first, second] = [1, 2].map(|span| TraceContext { trace: 7, span, flags: 1 });
        let (contexts, key) = (KeyContexts::default(), Arc::from("ann"));
        let enter = |parent: TraceContext, state: &str| {
            let mut request = HeaderMap::from_iter([(TRACESTATE, state.parse().unwrap())]);
            parent.put(&mut request);
            contexts.enter(&key, &request)
        };
        let call = || {
            let mut call = HeaderMap::new();
            contexts.add_to(&key, &mut call);
            (TraceContext::of(&call), call.contains_key(TRACESTATE))
        };

        let older = enter(first, "a=b");
        let newer = enter(second, &"x".repeat(TRACESTATE_MAX_BYTES + 1));
        assert_eq!(call(), (Some(second), false));
        drop(newer);
        assert_eq!(call(), (Some(first), true));
        drop(older);
        assert_eq!(call(), (None, false));
    }
}
