//! Proxy, stub and application find the same owner for a key. Checks some of the keys of `mandoline bench same`. The
//! tests of the Python package check the full million, and then Python.

use crate::callers::{my_turn, number};
use crate::harness::json;

#[tokio::test]
async fn everyone_who_routes_gives_the_same_owner() {
    let _turn = my_turn().await;
    let keys = number("MANDOLINE_SAME_KEYS", 20_000).to_string();
    let found = json(&["bench", "same", "--keys", &keys, "--calls", "200", "--json"]);
    assert_eq!(found["differ_total"], 0, "{found}");
    assert!(found["slices"].as_u64() >= Some(1_000), "{found}");
    assert!(found["tasks"].as_u64() >= Some(20), "{found}");
}
