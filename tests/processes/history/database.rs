//! PostgreSQL, as a store and with the fence of `docs/fencing.md`.

use std::time::Duration;

use mandoline_tests::postgres::{Postgres, USER};
use mandoline_tests::process::Process;

use crate::hosts::{Hosts, port_of};

const PAGE: &str = include_str!("../../../docs/fencing.md");

/// A server on a host.
pub(super) struct Database {
    /// PgBouncer, if the variable `MANDOLINE_HISTORY_POOLER` is set.
    _pooler: Option<Process>,
    pub(super) server: Postgres,
    host: usize,
    /// The URL for a store.
    pub(super) url: String,
    /// The settings for a connection.
    pub(super) settings: String,
}

impl Database {
    pub(super) fn start(hosts: &Hosts, host: usize) -> Self {
        let mut server = Postgres::create(5432);
        hosts.within(host, || server.start(&["-h", "*"]));
        let settings = format!("host={} user={USER} dbname=postgres", port_of(host, 0).ip());
        let has_pooler = std::env::var_os("MANDOLINE_HISTORY_POOLER").is_some();
        let address = port_of(host, if has_pooler { 6432 } else { 5432 });
        let pooler = has_pooler.then(|| hosts.within(host, || server.start_pooler(address)));
        let url = format!("postgres://{USER}@{address}/postgres?sslmode=disable");
        let database = Self { _pooler: pooler, server, host, url, settings };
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

    /// Starts the server again after a crash.
    pub(super) fn restart(&mut self, hosts: &Hosts) {
        hosts.within(self.host, || self.server.start(&["-h", "*"]));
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
        self.server.run(sql);
    }
}

/// Returns a statement of the page, without its last semicolon.
fn statement(name: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("-- postgresql: {name}\n")).unwrap();
    rest.split_once(";\n```").unwrap().0
}
