//! The stores of faca4e13 give each key its state, and take new writes.

use std::collections::BTreeMap;
use std::process::Output;

use mandoline_tests::command::{assert_success, text};
use mandoline_tests::http::ask;
use mandoline_tests::paths::{path_in, program};
use mandoline_tests::ports::free_address;
use mandoline_tests::postgres::{Postgres, USER};
use mandoline_tests::wait::until;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::data_copy::DataCopy;
use super::packs::{ASSIGNER, assigner_data, start_assigner};
use super::read_stored;
use crate::hooked_agents::AgentOptions;
use crate::hooked_server::Hook;

const COMMIT: &str = "faca4e13";

/// A job of the pack, and the database with its rows.
struct StoredJob<'a> {
    data: &'a DataCopy,
    name: &'static str,
    url: String,
}

impl<'a> StoredJob<'a> {
    /// Its gates were killed, so its rows are still in the write-ahead log.
    fn in_sqlite(data: &'a DataCopy) -> Self {
        let url = format!("sqlite:{}", path_in(&data.path("."), "store.sqlite"));
        Self { data, name: "carts", url }
    }

    /// Runs `mandoline store COMMAND JOB ARGUMENTS`.
    fn run(&self, command: &str, arguments: &str) -> Output {
        let flags = format!("--assigners {} --token-file tokens/ann", self.data.address(ASSIGNER));
        let line = format!("store {command} {} {arguments} {flags}", self.name);
        self.data.command(&line).env("MANDOLINE_STORE", &self.url).output().unwrap()
    }

    /// Returns the exit code of `store show`, and the state that it has printed.
    fn show(&self, key: &str) -> (Option<i32>, String) {
        let output = self.run("show", &format!("{key} --raw"));
        (output.status.code(), text(&output.stdout))
    }

    /// Loads all keys through a new gate. Then it changes one, and deletes it.
    async fn check_whole(&self) {
        assert_eq!(self.show("ann"), (Some(0), "apples apples ".to_owned()));
        assert_eq!(self.show("deleted"), (Some(1), String::new()));

        let job = self.name;
        let assigner = self.data.address(ASSIGNER);
        let token = path_in(&self.data.path("tokens"), "agents");
        let options = AgentOptions {
            program: program(),
            hook: Some(Hook::Handlers),
            flags: &format!("--job {job} --store --assigners {assigner} --token-file {token}"),
            store_url: Some(&self.url),
            log_folder: &self.data.path("."),
        };
        let (mut agent, server) = options.start("new").await;

        let states: BTreeMap<String, Value> =
            serde_json::from_str(&read_stored(&format!("{COMMIT}/states.json"))).unwrap();
        assert_eq!(states.len(), 28);
        for (key, then) in states {
            let path = format!("/{job}/{}", utf8_percent_encode(&key, NON_ALPHANUMERIC));
            until("the key to be served", || {
                assert!(agent.exit_status().is_none(), "{}", agent.log_tail());
                ask(server.address, "GET", &path, "").filter(|it| it.status == 200)
            });
            assert_eq!(summary(&server.memory.lock().unwrap()[&key].state), then, "{key}");
        }

        let written = ask(server.address, "POST", &format!("/{job}/ann"), "pears").unwrap();
        assert_eq!(written.status, 200, "{written:?}");
        assert_eq!(self.show("ann"), (Some(0), "apples apples pears".to_owned()));
        assert_success(&self.run("delete", "ann"));
        assert_eq!(self.show("ann"), (Some(1), String::new()));
    }
}

/// Describes a state as `states.json` does.
fn summary(state: &[u8]) -> Value {
    let hash = digest(&SHA256, state);
    let digits: Vec<String> = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    json!({ "bytes": state.len(), "sha256": digits.concat() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_sqlite_store_opens_whole_without_a_new_binding() {
    let data = assigner_data(COMMIT, false);
    let _assigner = start_assigner(&data, false);
    StoredJob::in_sqlite(&data).check_whole().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn a_postgres_store_opens_whole_without_a_new_binding() {
    let mut postgres = Postgres::create(free_address().port());
    postgres.start(&[]);
    let dump = postgres.write("dump", read_stored(&format!("{COMMIT}/store.pgdump")));
    postgres.run(&format!("\\include {}", dump.display()));
    let url = format!("postgres://{USER}@127.0.0.1:{}/postgres", postgres.port());

    let data = assigner_data(COMMIT, false);
    let _assigner = start_assigner(&data, false);
    StoredJob { data: &data, name: "notes", url }.check_whole().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_gets_all_rows_but_only_by_a_take_over() {
    let data = assigner_data(COMMIT, true);
    let _assigner = start_assigner(&data, true);
    let job = StoredJob::in_sqlite(&data);
    let refused = job.run("bind", "");
    assert_eq!(refused.status.code(), Some(2));
    assert!(text(&refused.stderr).contains("--take-over"), "{refused:?}");

    assert_success(&job.run("bind", "--take-over"));
    job.check_whole().await;
}
