//! The clients in other languages find the same owners as Rust.

use std::fmt::Write as _;

use mandoline::Clerk;
use mandoline_tests::nodes::Nodes;

use crate::autosharding::Client;
use crate::clients::driver::{Driver, other_drivers};

const KEYS: u64 = 1_000_000;

/// Returns a key of bytes that are no text. Every thousandth key is long, so that each method of
/// the hash has some.
fn key(nth: u64) -> Vec<u8> {
    let length = if nth.is_multiple_of(1_000) { nth / 400 } else { 3 + nth % 20 };
    let bytes = nth.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    bytes.into_iter().cycle().take(length as usize + 1).collect()
}

#[tokio::test]
#[ignore = "needs the drivers of other languages"]
async fn all_clients_find_the_same_owners() {
    let drivers = other_drivers();
    let nodes = Nodes::start(1, &["--autosharding"]);
    nodes.make_job_with_heartbeat("1s");
    let _tasks = nodes.settled_tasks(&["kv-0", "kv-1", "kv-2"]);
    let clerk = Clerk::builder("kv").sources([&nodes.list]).start().unwrap();
    clerk.ready().await;
    let table = Client::open(nodes.ports[0], "kv", 0).await.unwrap().next().await.unwrap();
    let mut questions = String::new();
    let mut owners = Vec::new();
    for key in (0..KEYS).map(key) {
        let owner = clerk.route(&key).unwrap().address().clone();
        assert_eq!(table.owner(&key), owner.as_str(), "the autosharding client, for {key:?}");
        questions.push_str("route ");
        key.iter().for_each(|byte| write!(questions, "{byte:02x}").unwrap());
        questions.push('\n');
        owners.push(owner);
    }
    let generation = clerk.assignment().unwrap().generation;
    for command in drivers {
        let mut driver = Driver::start(&command, &nodes.list);
        driver.ready();
        driver.tell(questions.trim_end());
        let differences = owners.iter().filter(|owner| driver.answer() != owner.as_str()).count();
        println!("{command}: {KEYS} keys, {differences} differences");
        assert_eq!(differences, 0, "{command}, by generation {generation}");
    }
}
