//! The clients in other languages find the same owners as Rust. `bindings/README.md` describes their drivers.

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use mandoline::Clerk;

use crate::autosharding::Client;
use crate::harness::until;
use crate::nodes::Nodes;

const KEYS: u64 = 1_000_000;

/// Returns a key of bytes that are no text. Every thousandth key is long, so that each method of the hash has some.
fn key(nth: u64) -> Vec<u8> {
    let length = if nth.is_multiple_of(1_000) { nth / 400 } else { nth % 20 };
    let bytes = nth.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    bytes.into_iter().cycle().take(length as usize + 1).collect()
}

#[tokio::test]
async fn all_clients_find_the_same_owners() {
    let Ok(drivers) = std::env::var("MANDOLINE_DRIVERS") else {
        assert!(
            std::env::var_os("MANDOLINE_REQUIRE_ALL").is_none(),
            "MANDOLINE_DRIVERS is missing"
        );
        return println!("skipped: MANDOLINE_DRIVERS names no drivers");
    };
    let nodes = Nodes::start(1, &["--autosharding"]);
    nodes.make_patient_job();
    let _tasks = nodes.settled_tasks(&["kv-0", "kv-1", "kv-2"]);
    let clerk = Clerk::builder("kv").sources([&nodes.list]).start().unwrap();
    clerk.ready().await;
    let table = Client::open(nodes.ports[0], "kv", 0).await.unwrap().next().await.unwrap();
    let (mut questions, mut owners) = (String::new(), Vec::new());
    for key in (0..KEYS).map(key) {
        let owner = clerk.route(&key).unwrap().address().clone();
        assert_eq!(table.owner(&key), owner.as_str(), "the autosharding client, for {key:?}");
        questions.push_str("route ");
        key.iter().for_each(|byte| write!(questions, "{byte:02x}").unwrap());
        questions.push('\n');
        owners.push(owner);
    }
    for driver in drivers.split(',') {
        let mut words = driver.split_whitespace();
        let mut command = Command::new(words.next().unwrap());
        command.args(words).args(["kv", &nodes.list]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{driver}: {error}"));
        let mut input = child.stdin.take().unwrap();
        let mut answers = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        until("the first assignment", || {
            input.write_all(b"generation\n").unwrap();
            (answers.next().unwrap() != "none").then_some(())
        });
        let questions = questions.as_bytes();
        let answers: Vec<String> = std::thread::scope(|scope| {
            scope.spawn(move || input.write_all(questions).unwrap());
            answers.collect()
        });
        assert!(child.wait().unwrap().success(), "{driver}");
        let differences = answers.iter().zip(&owners).filter(|(a, b)| *a != b.as_str()).count();
        println!("{driver}: {} keys, {differences} differences", answers.len());
        assert_eq!((answers.len(), differences), (owners.len(), 0), "{driver}");
    }
}
