//! Queries a table over connections. A few queries run at a time, each on its own connection, so
//! one that hangs does not block the others. Connections are reused.

use std::cell::RefCell;
use std::future::{Future, pending};
use std::rc::Rc;
use std::sync::Arc;

use mandoline_core::user_error::chain;
use mandoline_distributor::lock::lock;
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
    fn ask(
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

/// Answers the queued keys until no request can ask any more, over at most `most` connections.
pub(super) async fn serve<R: RemoteTable>(remote: R, most: usize, queue: LookupQueue) {
    let LookupQueue { mut asked, cache, within } = queue;
    let remote = Rc::new(remote);
    let kept: Rc<RefCell<Vec<R::Connection>>> = Rc::default();
    let places = Arc::new(Semaphore::new(most));
    // Dropping this set ends all tasks.
    let mut tasks = JoinSet::new();
    let watching = Rc::clone(&remote);
    let answers = Arc::clone(&cache);
    tasks.spawn_local(async move { watching.watch(&answers).await });
    loop {
        let place =
            Arc::clone(&places).acquire_owned().await.expect("the semaphore is never closed");
        let Some(key) = asked.recv().await else { return };
        while tasks.try_join_next().is_some() {}
        let remote = Rc::clone(&remote);
        let kept = Rc::clone(&kept);
        let cache = Arc::clone(&cache);
        tasks.spawn_local(async move {
            lock(&cache).mark_asked(&key, Instant::now());
            loop {
                let asking = timeout(within, ask(&*remote, &kept, &key));
                let found = asking.await.unwrap_or(Err(LookupError::TimedOut));
                let is_complete = lock(&cache).answer(&key, found, Instant::now());
                if is_complete {
                    break;
                }
            }
            drop(place);
        });
    }
}

/// Runs one query. If a reused connection turns out to be closed, it repeats the query on a new
/// one.
async fn ask<R: RemoteTable>(
    remote: &R,
    kept: &RefCell<Vec<R::Connection>>,
    key: &[u8],
) -> TableAnswer {
    let known = kept.borrow_mut().pop();
    if let Some(mut connection) = known {
        let found = remote.ask(&mut connection, key).await;
        if R::is_usable(&connection) {
            kept.borrow_mut().push(connection);
            return found;
        }
        if !matches!(found, Err(LookupError::Unavailable(_))) {
            return found;
        }
        // The other idle connections are as old.
        kept.borrow_mut().clear();
    }
    let mut connection = remote.connect().await?;
    let found = remote.ask(&mut connection, key).await;
    if R::is_usable(&connection) {
        kept.borrow_mut().push(connection);
    }
    found
}

/// Returns an error with all its causes.
pub(super) fn down(error: &dyn std::error::Error) -> LookupError {
    LookupError::Unavailable(chain(error))
}
