//! Updates that can refuse, and watchers.

use std::pin::pin;

use futures_util::{FutureExt as _, StreamExt as _};

use super::kit::{get, pair, service, set};
use crate::keyed::Error;

#[tokio::test]
async fn an_update_can_see_an_absent_key_refuse_or_delete() {
    const REFUSAL: Result<(), Error> = Err(Error::Busy);
    let service = service().await;
    let map = service.add_keyed_with::<u64>("old", |it| it.max_keys(1)).await.unwrap();
    let mut before = None;
    for (key, written, result, after) in [
        ("ann", Some(1), REFUSAL, None),
        ("bob", None, Ok(()), None),
        ("cy", Some(0), Ok(()), Some(0)),
        ("cy", Some(2), Ok(()), Some(2)),
        ("cy", Some(3), REFUSAL, Some(2)),
        ("cy", None, REFUSAL, Some(2)),
        ("cy", None, Ok(()), None),
        ("di", Some(4), Ok(()), Some(4)),
    ] {
        let change = |value: &mut Option<u64>| {
            assert_eq!(std::mem::replace(value, written), before);
            result.clone()
        };
        assert_eq!(map.entry(key).await.unwrap().try_update(change).await, result);
        assert_eq!((get(&map, key).await, map.len()), (Ok(after.unwrap_or(0)), after.iter().len()));
        before = after;
    }
}

#[tokio::test]
async fn a_watcher_sees_each_newest_value_and_ends_when_its_key_leaves() {
    let (service, old, new) = pair::<u64, u64>().await;
    let mut views = pin!(old.entry("ann").await.unwrap().watch(|count| count * 10));
    assert_eq!(views.next().await, Some(0));

    set(&old, "bob", 1).await.unwrap();
    let ann = old.entry("ann").await.unwrap();
    drop(ann.clone().watch(|_| ()));
    assert_eq!(views.next().now_or_never(), None);
    for count in [1, 2] {
        ann.update(|it| *it = count).await.unwrap();
    }
    assert_eq!(views.next().await, Some(20));
    ann.try_update(|_| Err::<(), _>(Error::Busy)).await.unwrap_err();
    assert_eq!(views.next().now_or_never(), None);
    ann.remove().await.unwrap();
    assert_eq!(views.next().await, Some(0));
    drop(ann);

    let (end, drained) = tokio::join!(views.next(), service.drain("old"));
    drained.unwrap();
    assert_eq!((end, old.drain().await, get(&new, "bob").await), (None, Ok(()), Ok(1)));
}
