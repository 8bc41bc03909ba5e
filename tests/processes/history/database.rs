//! PostgreSQL with the fence of `docs/fencing.md`.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Output};
use std::time::Duration;

use mandoline_tests::command::assert_success;
use mandoline_tests::paths::needed_path;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::hosts::{Hosts, port_of};

/// The user `nobody`. PostgreSQL does not run as root, and namespaces need root.
const NOBODY: u32 = 65_534;
const PAGE: &str = include_str!("../../../docs/fencing.md");

/// A server on a host.
pub(super) struct Database {
    server: Process,
    dir: TempDir,
    /// The settings for a connection.
    pub(super) settings: String,
}

impl Database {
    pub(super) fn start(hosts: &Hosts, host: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        chown(dir.path(), Some(NOBODY), Some(NOBODY)).unwrap();
        let creation = program(&dir, "initdb")
            .args(["--no-sync", "--no-locale", "-U", "counters", "data"])
            .output()
            .unwrap();
        assert_success(&creation);
        let rules = "local all all trust\nhost all all all trust\n";
        std::fs::write(dir.path().join("data/pg_hba.conf"), rules).unwrap();
        let mut server = program(&dir, "postgres");
        server.args(["-D", "data", "-F", "-h", "*", "-k"]).arg(dir.path());
        let server = hosts.within(host, || Process::spawn(server));
        let settings = format!("host={} user=counters dbname=postgres", port_of(host, 0).ip());
        let database = Self { server, dir, settings };
        until("the database", || database.psql("SELECT 1").status.success().then_some(()));
        database.run(statement("schema"));
        database.run("CREATE TABLE item (key text PRIMARY KEY, value bigint)");
        let example = include_str!("../../../examples/fenced_counter.rs");
        assert!(example.contains(statement("write")), "the example writes as the page says");
        database.run(statement("items"));
        let gated = include_str!("../../rooms/counter.mjs");
        let uses = |name| gated.contains(statement(name));
        assert!(uses("load item") && uses("store item"), "the server does as the page says");
        database
    }

    /// Makes the fence accept every token.
    pub(super) fn remove_fence(&self) {
        self.run(
            "DROP FUNCTION fence_advance; \
             CREATE FUNCTION fence_advance(bytea, bytea, bytea, bytea, bytea) RETURNS void LANGUAGE sql AS ''",
        );
    }

    /// Locks the counters for half a second, and runs a function when some requests wait.
    pub(super) fn while_reads_wait(&self, what: impl FnOnce()) {
        std::thread::scope(|scope| {
            scope.spawn(|| self.run("LOCK item; SELECT pg_sleep(0.5)"));
            std::thread::sleep(Duration::from_millis(300));
            what();
        });
    }

    fn run(&self, sql: &str) {
        assert_success(&self.psql(sql));
    }

    fn psql(&self, sql: &str) -> Output {
        let mut psql = program(&self.dir, "psql");
        psql.arg("-h")
            .arg(self.dir.path())
            .args(["-c", sql, "postgres", "counters"])
            .output()
            .unwrap()
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // This signal ends the server's children, too.
        self.server.signal(Signal::QUIT);
        self.server.ended();
    }
}

fn program(dir: &TempDir, name: &str) -> Command {
    let mut command = Command::new(needed_path("MANDOLINE_POSTGRES").join(name));
    command.current_dir(dir.path()).uid(NOBODY).gid(NOBODY);
    command
}

/// Returns a statement of the page, without its last semicolon.
fn statement(name: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("-- postgresql: {name}\n")).unwrap();
    rest.split_once(";\n```").unwrap().0
}
