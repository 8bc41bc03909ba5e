//! Open sockets, such as WebSockets: their load, and the moment at which their keys move.
//!
//! A request counts once, but a socket works for hours. So an open socket counts a tenth of a
//! request each second. Each of its messages counts as a request, and so do each 16 KiB.
//!
//! The first two seconds of a socket do not count. After a move all clients of a room come back
//! together and load its state. If that were load, the move would cause the next move.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::{KeyText, SliceKey};
use mandoline_core::model::sockets::{SOCKET_COUNTS_MAX, SocketCount, has_moved, session_at};
use mandoline_core::model::task::{SessionId, Task};
use mandoline_plumbing::lock::lock;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::counters::ONE_UNIT;

/// An open socket counts one unit in this time. It costs a server memory and a ping, and no more.
const IDLE_PER_UNIT: Duration = Duration::from_secs(10);
/// So many bytes count one unit: about as much work as a small request.
const BYTES_PER_UNIT: u64 = 16 << 10;
/// The time in which a new client loads the state of its room.
const WARM_UP: Duration = Duration::from_secs(2);

/// An open socket for a key. It counts as load until it is dropped.
///
/// Do not count the request that opened it. A socket that ends within two seconds counts as that
/// request, with all its traffic.
#[must_use = "the socket counts only while this lives"]
pub struct OpenSocket {
    table: SocketTable,
    id: u64,
    state: Arc<SocketState>,
    /// Counts the load that no report has taken, in thousandths.
    count_rest: Box<dyn Fn(u64) + Send + Sync>,
}

struct SocketState {
    key: SliceKey,
    text: OnceLock<KeyText>,
    /// The task at the other end, if the socket is a caller's.
    task: Option<Arc<Task>>,
    closes_on_move: bool,
    opened: Instant,
    /// Traffic in thousandths of a unit: during the warm-up, and since the last report.
    early_traffic: AtomicU64,
    traffic: AtomicU64,
    has_moved: AtomicBool,
    moved: Notify,
}

impl OpenSocket {
    /// Records the key's text, so that `mandoline hot` can show it while a task has this socket.
    pub fn name(&self, text: &[u8]) {
        if let Some(text) = KeyText::unless_drawn(text) {
            self.state.text.get_or_init(|| text);
        }
    }

    /// Counts traffic in either direction.
    pub fn count_traffic(&self, messages: u64, bytes: u64) {
        let SocketState { opened, early_traffic, traffic, .. } = &*self.state;
        let sum = if opened.elapsed() < WARM_UP { early_traffic } else { traffic };
        let load = messages.saturating_mul(ONE_UNIT);
        let load = load.saturating_add(bytes.saturating_mul(ONE_UNIT) / BYTES_PER_UNIT);
        sum.fetch_add(load, Ordering::Relaxed);
    }

    /// Waits until a caller has to close the socket, because its task has lost the key. A task
    /// learns that from [`crate::slicelet::Guard::leaving`] instead.
    pub async fn moved(&self) {
        let notified = self.state.moved.notified();
        if !self.state.has_moved.load(Ordering::Acquire) {
            notified.await;
        }
    }
}

impl Drop for OpenSocket {
    fn drop(&mut self) {
        let entry = lock(&self.table.0).open.remove(&self.id);
        let rest = if self.state.opened.elapsed() < WARM_UP {
            ONE_UNIT + self.state.early_traffic.load(Ordering::Relaxed)
        } else {
            entry.map_or(0, |mut entry| entry.take_load(Instant::now()))
        };
        (self.count_rest)(rest);
    }
}

impl fmt::Debug for OpenSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "socket for {}", self.state.key)
    }
}

/// The open sockets of a clerk or a slicelet. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct SocketTable(Arc<Mutex<Sockets>>);

#[derive(Default)]
struct Sockets {
    open: BTreeMap<u64, SocketEntry>,
    next_id: u64,
    /// The newest assignment of a clerk.
    assignment: Option<Arc<Assignment>>,
}

struct SocketEntry {
    state: Arc<SocketState>,
    counted_until: Instant,
}

impl SocketTable {
    /// Adds a socket. Its key may have moved during its handshake.
    pub(crate) fn open(
        &self,
        key: SliceKey,
        task: Option<Arc<Task>>,
        closes_on_move: bool,
        count_rest: impl Fn(u64) + Send + Sync + 'static,
    ) -> OpenSocket {
        let state = Arc::new(SocketState {
            key,
            text: OnceLock::new(),
            task,
            closes_on_move,
            opened: Instant::now(),
            early_traffic: AtomicU64::new(0),
            traffic: AtomicU64::new(0),
            has_moved: AtomicBool::new(false),
            moved: Notify::new(),
        });
        let mut sockets = lock(&self.0);
        if let Some(assignment) = &sockets.assignment {
            state.check(assignment);
        }
        let id = sockets.next_id;
        sockets.next_id += 1;
        let entry = SocketEntry { state: Arc::clone(&state), counted_until: state.opened };
        sockets.open.insert(id, entry);
        OpenSocket { table: self.clone(), id, state, count_rest: Box::new(count_rest) }
    }

    /// Tells all sockets whose keys have moved. Call this before any request is routed by the
    /// assignment, or a socket to a new owner would be judged by an older one.
    pub(crate) fn install(&self, assignment: &Arc<Assignment>) {
        let mut sockets = lock(&self.0);
        sockets.open.values().for_each(|entry| entry.state.check(assignment));
        sockets.assignment = Some(Arc::clone(assignment));
    }

    /// Returns the load of each key since the last call, in thousandths.
    pub(crate) fn take_loads(&self) -> BTreeMap<SliceKey, u64> {
        let now = Instant::now();
        let mut loads = BTreeMap::<SliceKey, u64>::new();
        for entry in lock(&self.0).open.values_mut() {
            *loads.entry(entry.state.key).or_default() += entry.take_load(now);
        }
        loads
    }

    /// Adds the texts that open sockets have for these keys, and sorts all texts by their keys.
    /// Sampling would rarely find them, because a socket is only one request.
    pub(crate) fn add_texts(
        &self,
        keys: impl Iterator<Item = SliceKey>,
        texts: &mut Vec<(SliceKey, KeyText)>,
    ) {
        let mut unnamed: BTreeSet<SliceKey> = keys.collect();
        for (key, _) in &*texts {
            unnamed.remove(key);
        }
        for SocketEntry { state, .. } in lock(&self.0).open.values() {
            if let Some(text) = state.text.get()
                && unnamed.remove(&state.key)
            {
                texts.push((state.key, text.clone()));
            }
        }
        texts.sort_by_key(|(key, _)| *key);
    }

    /// Counts the sockets for a report. `own` is the session of a task that reports.
    pub(crate) fn counts(
        &self,
        assignment: &Assignment,
        own: Option<SessionId>,
    ) -> Vec<SocketCount> {
        let mut counts = BTreeMap::<_, u32>::new();
        for SocketEntry { state, .. } in lock(&self.0).open.values() {
            let current = |task: &Task| session_at(assignment, state.key, task);
            let task = state.task.as_ref().map(|task| current(task).unwrap_or(task.session));
            if let Some(task) = task.or(own) {
                let (slice, _) = assignment.get(state.key);
                *counts.entry((slice, task, state.closes_on_move)).or_default() += 1;
            }
        }
        let counts = counts.into_iter().map(|((slice, task, closes_on_move), count)| SocketCount {
            slice,
            task,
            closes_on_move,
            count,
        });
        let mut counts: Vec<SocketCount> = counts.collect();
        counts.sort_by_key(|known| Reverse(known.count));
        counts.truncate(SOCKET_COUNTS_MAX);
        counts
    }
}

impl SocketState {
    fn check(&self, assignment: &Assignment) {
        if self.closes_on_move
            && let Some(task) = &self.task
            && has_moved(assignment, self.key, task)
        {
            self.has_moved.store(true, Ordering::Release);
            self.moved.notify_waiters();
        }
    }
}

impl SocketEntry {
    fn take_load(&mut self, now: Instant) -> u64 {
        let open = now.duration_since(std::mem::replace(&mut self.counted_until, now));
        let idle = (open * ONE_UNIT as u32).div_duration_f64(IDLE_PER_UNIT) as u64;
        idle + self.state.traffic.swap(0, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const KEY: SliceKey = SliceKey(7);

    /// Returns a socket, and the load that it counts at its end.
    fn open(table: &SocketTable) -> (OpenSocket, Arc<AtomicU64>) {
        let rest = Arc::<AtomicU64>::default();
        let sum = Arc::clone(&rest);
        (table.open(KEY, None, true, move |load| sum.store(load, Ordering::Relaxed)), rest)
    }

    #[tokio::test(start_paused = true)]
    async fn time_and_traffic_count_but_not_the_burst_of_a_client_that_comes_back() {
        let table = SocketTable::default();
        let (socket, rest) = open(&table);
        socket.count_traffic(500, 1 << 20);
        advance(Duration::from_secs(5)).await;
        assert_eq!(table.take_loads(), [(KEY, 500)].into());
        socket.count_traffic(3, 32 << 10);
        advance(Duration::from_secs(5)).await;
        assert_eq!(table.take_loads(), [(KEY, 5_500)].into());
        socket.count_traffic(1, 0);
        drop(socket);
        assert_eq!(rest.load(Ordering::Relaxed), 1_000);
        assert_eq!(table.take_loads(), [].into());
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_socket_counts_as_a_request_with_its_traffic() {
        let (socket, rest) = open(&SocketTable::default());
        socket.count_traffic(2, 0);
        drop(socket);
        assert_eq!(rest.load(Ordering::Relaxed), 3_000);
    }
}
