//! Queries a table over connections. A few queries run at a time, each on its own connection, so
//! one that hangs does not block the others. Connections are reused.

use std::cell::RefCell;
use std::future::{Future, pending};
use std::rc::Rc;
use std::sync::Arc;

use mandoline_core::model::user_error::chain;
use mandoline_plumbing::lock::lock;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::lookup::cache::SharedCache;
use crate::lookup::{LookupError, LookupQueue, TableAnswer};

/// A table behind connections.
pub(super) trait RemoteTable: 'static {
    /// A connection for one query at a time.
    type Connection: 'static;

    /// Connects to the table.
    fn connect(&self) -> impl Future<Output = Result<Self::Connection, LookupError>>;

    /// Queries the table for a key.
    fn query(
        &self,
        connection: &mut Self::Connection,
        key: &[u8],
    ) -> impl Future<Output = TableAnswer>;

    /// Returns true if the connection can run another query.
    fn is_usable(connection: &Self::Connection) -> bool;

    /// Watches for changes until it is dropped.
    fn watch(&self, _cache: &SharedCache) -> impl Future<Output = ()> {
        pending()
    }
}

/// Answers the queued keys until the queue closes, over at most `max_connections` connections.
pub(super) async fn serve<R: RemoteTable>(remote: R, max_connections: usize, queue: LookupQueue) {
    let LookupQueue { mut keys, cache, within } = queue;
    let remote = Rc::new(remote);
    let idle: Rc<RefCell<Vec<R::Connection>>> = Rc::default();
    let permits = Arc::new(Semaphore::new(max_connections));
    // Dropping this set ends all tasks.
    let mut tasks = JoinSet::new();
    let watcher = Rc::clone(&remote);
    let watched_cache = Arc::clone(&cache);
    tasks.spawn_local(async move { watcher.watch(&watched_cache).await });
    loop {
        let permit =
            Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        let Some(key) = keys.recv().await else { return };
        while tasks.try_join_next().is_some() {}
        let remote = Rc::clone(&remote);
        let idle = Rc::clone(&idle);
        let cache = Arc::clone(&cache);
        tasks.spawn_local(async move {
            lock(&cache).begin_query(&key, Instant::now());
            loop {
                let attempt = timeout(within, query(&*remote, &idle, &key));
                let answer = attempt.await.unwrap_or(Err(LookupError::TimedOut));
                let is_complete = lock(&cache).answer(&key, answer, Instant::now());
                if is_complete {
                    break;
                }
            }
            drop(permit);
        });
    }
}

/// Runs one query. If a reused connection turns out to be closed, it repeats the query on a new
/// one.
async fn query<R: RemoteTable>(
    remote: &R,
    idle: &RefCell<Vec<R::Connection>>,
    key: &[u8],
) -> TableAnswer {
    let idle_connection = idle.borrow_mut().pop();
    if let Some(mut connection) = idle_connection {
        let answer = remote.query(&mut connection, key).await;
        if R::is_usable(&connection) {
            idle.borrow_mut().push(connection);
            return answer;
        }
        if !matches!(answer, Err(LookupError::Unavailable(_))) {
            return answer;
        }
        // The other idle connections are as old.
        idle.borrow_mut().clear();
    }
    let mut connection = remote.connect().await?;
    let answer = remote.query(&mut connection, key).await;
    if R::is_usable(&connection) {
        idle.borrow_mut().push(connection);
    }
    answer
}

/// Returns an error with all its causes.
pub(super) fn unavailable(error: &dyn std::error::Error) -> LookupError {
    LookupError::Unavailable(chain(error))
}
