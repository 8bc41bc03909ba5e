//! Small services, and the steps that most tests take.

use std::time::Duration;

use mandoline_core::model::slice::Slice;

use crate::keyed::{Builder, DrainError, Error, Keyed, Value};
use crate::testing::TestService;

pub(super) const SECOND: Duration = Duration::from_secs(1);

pub(super) async fn service() -> TestService {
    TestService::builder("kv").exclusive().start().await.unwrap()
}

/// Starts the task `old` with all keys, and the task `new` with none.
pub(super) async fn pair<A: Value, B: Value>() -> (TestService, Keyed<A>, Keyed<B>) {
    pair_with(|old| old).await
}

/// Does the same with settings for the task `old`.
pub(super) async fn pair_with<A: Value, B: Value>(
    describe: fn(Builder<A>) -> Builder<A>,
) -> (TestService, Keyed<A>, Keyed<B>) {
    let service = service().await;
    let old = service.add_keyed_with("old", describe).await.unwrap();
    service.set_and_freeze([(Slice::FULL, "old")]).await.unwrap();
    let new = service.add_keyed("new").await.unwrap();
    (service, old, new)
}

pub(super) async fn set<T: Value>(map: &Keyed<T>, key: &str, value: T) -> Result<(), Error> {
    map.entry(key).await?.update(|it| *it = value).await
}

pub(super) async fn get<T: Value + Clone>(map: &Keyed<T>, key: &str) -> Result<T, Error> {
    map.entry(key).await?.read(T::clone).await
}

/// Advances the service's clock until a condition holds.
pub(super) async fn until(service: &TestService, mut is_met: impl FnMut() -> bool) {
    for _ in 0..1_200 {
        if is_met() {
            return;
        }
        service.advance(SECOND / 20).await;
    }
    panic!("it did not happen within a minute of the service's time");
}

/// Drains the task `old`, and checks its lost keys and cut responses, and their cause.
pub(super) async fn assert_drain_loses<T: Value>(
    service: &TestService,
    old: &Keyed<T>,
    losses: (u64, u64),
    because: &str,
) {
    service.drain("old").await.unwrap();
    let Err(DrainError::WorkLost { keys, responses, cause }) = old.drain().await else {
        panic!("the drain reported no loss");
    };
    assert_eq!((keys, responses), losses, "{cause}");
    assert!(cause.contains(because), "{cause}");
}
