//! The caller of a request: a port identifies it, and the services check its rights. A *named*
//! caller is listed in the access file. The *shared token* is the cluster's token, which proves no
//! name.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::Extensions;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;
use tonic::{Request, Status};
use tracing::{debug, warn};

use crate::caller_list::NamedCaller;
use crate::rights::Need;

/// The caller of a request, in the request's extensions.
#[derive(Clone, Debug)]
pub struct Caller {
    /// `None`: the port has no names for its callers, or this one showed the shared token.
    named: Option<Arc<NamedCaller>>,
    is_node: bool,
    counts: Arc<CallCounts>,
    /// Lasts as long as the call of this caller.
    _shared_token: Option<Arc<SharedTokenUse>>,
}

impl Caller {
    /// Creates a caller with a proven name.
    pub fn named(caller: Arc<NamedCaller>, counts: Arc<CallCounts>) -> Self {
        let is_node = caller.allows(Need::Peer);
        Self { named: Some(caller), is_node, counts, _shared_token: None }
    }

    /// Creates a caller without a name. It may do all that its port offers.
    pub fn unnamed(is_node: bool, counts: Arc<CallCounts>) -> Self {
        Self { named: None, is_node, counts, _shared_token: None }
    }

    /// Notes that the caller showed the shared token, although the port has named callers.
    #[must_use]
    pub fn by_shared_token(self, client: Option<IpAddr>) -> Self {
        let call = SharedTokenUse::begin(&self.counts, client);
        Self { _shared_token: Some(Arc::new(call)), ..self }
    }

    /// Marks the caller as one whose address a node has added.
    #[must_use]
    pub fn by_node(self) -> Self {
        Self { is_node: true, ..self }
    }

    /// Marks the caller as one whose call a node relays. It cannot act as a node, whatever its
    /// rights.
    #[must_use]
    pub fn relayed(self) -> Self {
        Self { is_node: false, ..self }
    }

    /// Returns the caller of a request. Ports that check their callers add them; on others,
    /// everybody may do all.
    pub fn of(extensions: &Extensions) -> Self {
        let known: Option<&Self> = extensions.get();
        known.cloned().unwrap_or_else(|| Self::unnamed(true, Arc::default()))
    }

    /// Returns the proven name.
    pub fn name(&self) -> Option<&str> {
        self.named.as_ref().map(|caller| &*caller.name)
    }

    /// Returns true if both may do the same.
    pub fn has_rights_of(&self, other: &Self) -> bool {
        let rights = |caller: &Self| caller.named.as_ref().map(|named| named.may.clone());
        rights(self) == rights(other)
    }

    /// Returns true if the call came from a node that has proved to be one, or if no node can prove
    /// that here.
    pub const fn is_node(&self) -> bool {
        self.is_node
    }

    /// Returns true if the caller may do this.
    pub fn may(&self, need: Need<'_>) -> bool {
        self.named.as_ref().is_none_or(|caller| caller.allows(need))
    }

    /// Refuses the request if the caller may not do this.
    pub fn require(&self, need: Need<'_>) -> Result<(), Status> {
        match &self.named {
            Some(caller) if !caller.allows(need) => {
                let name = &caller.name;
                self.counts.refuse(name, &format!("may not `{need}`"));
                Err(Status::permission_denied(format!(
                    "{name} may not do this: it needs the permission `{need}` in the access file of this server"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Counts a call that was refused for another reason.
    pub fn count_refusal(&self, why: &str) {
        self.counts.refuse(self.name().unwrap_or_default(), why);
    }

    /// Counts a purge.
    pub fn count_purge(&self) {
        self.counts.add(self.name().unwrap_or_default(), "purged a cache");
    }

    /// Returns a request by this caller.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.clone());
        request
    }
}

/// Counts the refusals and purges, which the record of changes omits, by caller and kind.
#[derive(Debug, Default)]
pub struct CallCounts {
    refused: AtomicU64,
    kinds: Mutex<BTreeMap<(String, String), CallCount>>,
    shared_token: Mutex<SharedTokenUses>,
    logged: Mutex<Option<LoggedRefusals>>,
}

/// The uses of the shared token, although the port has named callers.
#[derive(Debug, Default)]
struct SharedTokenUses {
    latest: Option<(Instant, Option<IpAddr>)>,
    /// The number of calls in progress of each client. A task shows its token only when it
    /// connects.
    open: BTreeMap<Option<IpAddr>, usize>,
}

/// A call in progress that was admitted by the shared token.
#[derive(Debug)]
struct SharedTokenUse {
    counts: Arc<CallCounts>,
    client: Option<IpAddr>,
}

impl SharedTokenUse {
    fn begin(counts: &Arc<CallCounts>, client: Option<IpAddr>) -> Self {
        let mut uses = lock(&counts.shared_token);
        uses.latest = Some((Instant::now(), client));
        *uses.open.entry(client).or_default() += 1;
        Self { counts: Arc::clone(counts), client }
    }
}

impl Drop for SharedTokenUse {
    fn drop(&mut self) {
        let mut uses = lock(&self.counts.shared_token);
        uses.latest = Some((Instant::now(), self.client));
        if let Some(calls) = uses.open.get_mut(&self.client) {
            *calls -= 1;
            if *calls == 0 {
                uses.open.remove(&self.client);
            }
        }
    }
}

/// How often a caller did something.
#[derive(Clone, Copy, Debug)]
pub struct CallCount {
    /// How often since the start of the process.
    pub count: u64,
    /// The latest time.
    pub latest: Instant,
}

/// The latest line in the log.
#[derive(Clone, Copy, Debug)]
struct LoggedRefusals {
    at: Instant,
    refused: u64,
}

/// Drops the oldest kind of the caller with the most kinds, so that no caller hides the refusals of
/// others.
fn drop_oldest(kinds: &mut BTreeMap<(String, String), CallCount>) {
    let mut callers: BTreeMap<&str, usize> = BTreeMap::new();
    for (caller, _) in kinds.keys() {
        *callers.entry(caller).or_default() += 1;
    }
    let busiest = callers.into_iter().max_by_key(|(_, kinds)| *kinds).map(|(caller, _)| caller);
    let of_busiest = kinds.iter().filter(|((caller, _), _)| Some(&**caller) == busiest);
    let oldest = of_busiest.min_by_key(|(_, count)| count.latest).map(|(key, _)| key.clone());
    if let Some(key) = oldest {
        kinds.remove(&key);
    }
}

/// The most kinds to count. A caller may try a thousand jobs.
const KINDS_MAX: usize = 200;
/// The shortest time between two lines. A caller with a wrong token tries many times a second.
const LOG_EVERY: Duration = Duration::from_secs(30);

impl CallCounts {
    /// Returns the number of refused calls.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns the counts of each caller and kind. A caller without a name has an empty one.
    pub fn all(&self) -> BTreeMap<(String, String), CallCount> {
        lock(&self.kinds).clone()
    }

    /// Returns the latest time of a call by the shared token, and the address of its client. A call
    /// in progress counts as one of this moment.
    pub fn latest_shared_token(&self) -> Option<(Instant, Option<IpAddr>)> {
        let uses = lock(&self.shared_token);
        let latest = uses.latest.filter(|(_, client)| uses.open.contains_key(client));
        let open = latest.map(|(_, client)| client).or_else(|| uses.open.keys().next().copied());
        open.map(|client| (Instant::now(), client)).or(uses.latest)
    }

    /// Counts a refused call, and logs it now and then.
    pub fn refuse(&self, caller: &str, why: &str) {
        debug!(caller, why, "Call refused");
        let refused = self.refused.fetch_add(1, Ordering::Relaxed) + 1;
        self.add(caller, why);
        let mut logged = lock(&self.logged);
        if logged.is_some_and(|logged| logged.at.elapsed() < LOG_EVERY) {
            return;
        }
        let calls = refused - logged.map_or(0, |logged| logged.refused);
        *logged = Some(LoggedRefusals { at: Instant::now(), refused });
        warn!(
            calls,
            caller,
            why,
            "Refused calls: compare the callers' tokens and permissions with those of this process"
        );
    }

    fn add(&self, caller: &str, kind: &str) {
        let mut kinds = lock(&self.kinds);
        let key = (caller.to_owned(), kind.to_owned());
        if kinds.len() >= KINDS_MAX && !kinds.contains_key(&key) {
            drop_oldest(&mut kinds);
        }
        let count =
            kinds.entry(key).or_insert_with(|| CallCount { count: 0, latest: Instant::now() });
        *count = CallCount { count: count.count + 1, latest: Instant::now() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_caller_with_many_refusals_hides_no_other() {
        let counts = CallCounts::default();
        counts.refuse("carts", "may not `call sessions`");
        for job in 0..220 {
            tokio::time::advance(Duration::from_secs(1)).await;
            counts.refuse("ann", &format!("may not `call {job}`"));
        }
        counts.refuse("bob", "may not `admin`");
        let all = counts.all();
        let has = |caller: &str, why: &str| all.contains_key(&(caller.to_owned(), why.to_owned()));
        assert_eq!(all.len(), KINDS_MAX);
        assert!(has("carts", "may not `call sessions`") && has("bob", "may not `admin`"));
        assert!(has("ann", "may not `call 219`") && !has("ann", "may not `call 0`"));
    }
}
