//! A user never gets more tokens than flow into the bucket, even when its owner changes.

use std::collections::BTreeMap;

use mandoline_tests::http::ask;
use rustix::process::Signal;
use tokio::time::Instant;

use super::{Scene, stop};

/// The example's burst, and its tokens per second.
const BURST: f64 = 10.0;
const PER_SECOND: f64 = 0.5;

#[test]
fn a_bucket_gives_no_token_twice_while_its_task_is_drained() {
    let scene = Scene::start("name: limits\nconsistency: exclusive\n");
    let folder = tempfile::tempdir().unwrap();
    let database = folder.path().join("buckets.db");
    let database = database.to_str().unwrap();
    let start = |name| scene.task("rate_limiter", &[name, "127.0.0.1:0", database], name);
    let [(leaves, _), (_stays, address)] = ["limits-0", "limits-1"].map(start);
    scene.settle("limits", 2);

    let began = Instant::now();
    let mut given: BTreeMap<String, f64> = BTreeMap::new();
    let mut take = |user: usize| {
        let user = format!("user-{user}");
        let response = ask(address, "POST", &format!("/take/{user}"), "").unwrap();
        match response.status {
            200 => *given.entry(user).or_default() += 1.0,
            // Requests to the leaving task may break off. Then no token counts as given.
            429 | 502 | 503 => (),
            _ => panic!("{response:?}"),
        }
    };
    let mut all = |rounds: usize| (0..rounds * USERS).for_each(|turn| take(turn % USERS));
    // One owner gives half of each bucket. The rest is given while a task leaves, and afterwards.
    all(5);
    let leaving = std::thread::spawn(|| stop(leaves, Signal::TERM));
    while !leaving.is_finished() {
        all(1);
    }
    leaving.join().unwrap();
    all(12);

    assert_eq!(given.len(), USERS);
    for (user, tokens) in given {
        let max_tokens = BURST + began.elapsed().as_secs_f64() * PER_SECOND;
        assert!(tokens <= max_tokens, "{user} was given {tokens} of {max_tokens}");
        assert!(tokens >= BURST, "{user} was given {tokens} only");
    }
}

/// Enough users for each task to own some.
const USERS: usize = 8;
