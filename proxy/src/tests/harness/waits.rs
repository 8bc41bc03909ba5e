//! Waits that fail at a deadline, with the name of their purpose.

use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;

/// Longer than any step takes, and short enough that a hang fails with its name.
pub(crate) const DEADLINE: Duration = Duration::from_secs(120);

/// Waits for a future until the deadline.
pub(crate) fn within<'a, T>(
    what: &'a str,
    future: impl Future<Output = T> + Send + 'a,
) -> impl Future<Output = T> {
    let future: BoxFuture<'a, T> = Box::pin(future);
    within_boxed(what, future)
}

async fn within_boxed<T>(what: &str, future: BoxFuture<'_, T>) -> T {
    match tokio::time::timeout(DEADLINE, future).await {
        Ok(output) => output,
        Err(_) => panic!("waited {DEADLINE:?} for {what}"),
    }
}

/// Polls until a condition is true.
pub(crate) fn until<'a>(
    what: &'a str,
    condition: impl FnMut() -> bool + Send + 'a,
) -> impl Future<Output = ()> {
    let condition: Condition<'a> = Box::new(condition);
    until_boxed(what, condition)
}

type Condition<'a> = Box<dyn FnMut() -> bool + Send + 'a>;

async fn until_boxed(what: &str, mut condition: Condition<'_>) {
    let mut interval = tokio::time::interval(Duration::from_millis(1));
    within(what, async {
        while !condition() {
            interval.tick().await;
        }
    })
    .await;
}

/// Waits until a proxy that stops has closed its port.
pub(crate) async fn port_closed(address: SocketAddr) {
    until("the port to be closed", || std::net::TcpStream::connect(address).is_err()).await;
}
