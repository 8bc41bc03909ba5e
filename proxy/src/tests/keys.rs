//! Keys in any part of a request, and in combinations of them.

use std::net::SocketAddr;

use mandoline_core::model::key_hash::SliceKey;

use super::clock::{Clock, LIMIT};
use super::harness::{Backend, Fixture, Owners, key_at, talk};
use crate::stages::compression::Encoder;

/// Creates two tasks. The first owns the lower half of the key space.
pub(super) async fn halves() -> (Owners, [Backend; 2]) {
    let tasks = [Backend::echo("low").await, Backend::echo("high").await];
    let [low, high]: [SocketAddr; 2] = tasks.each_ref().map(|task| task.address);
    let owners = Owners::none();
    owners.assign(1, &[(0, 1, low), (1 << 63, 2, high)]).await;
    (owners, tasks)
}

pub(super) fn owner(key: &[u8]) -> &'static str {
    if SliceKey::of(key).0 < 1 << 63 { "low" } else { "high" }
}

/// Sends the request from `request` for several keys. Each must reach the owner of the key from
/// `key`.
async fn check(from: &str, request: impl Fn(&str) -> String, key: impl Fn(&str) -> Vec<u8>) {
    check_dyn(from, &request, &key).await;
}

async fn check_dyn(from: &str, request: &dyn Fn(&str) -> String, key: &dyn Fn(&str) -> Vec<u8>) {
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| key_at(config, from));
    for name in ["ann", "ben", "cho", "dee", "eve", "fay", "gus", "hal"] {
        let response = fixture.talk(&request(name)).await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{from}: {response}");
        let served_by = response.split("\r\n\r\n").nth(1).unwrap();
        assert!(served_by.starts_with(owner(&key(name))), "{from} of {name}: {response}");
    }
}

fn get(target: &str, lines: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nhost: h\r\n{lines}connection: close\r\n\r\n")
}

fn post(target: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "POST {target} HTTP/1.1\r\nhost: h\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
    )
}

fn plain(name: &str) -> Vec<u8> {
    name.into()
}

#[tokio::test]
async fn a_request_is_sharded_by_its_host() {
    let request = |name: &str| get("/", "").replace("host: h", &format!("host: {name}.org:80"));
    check("host", request, |name| format!("{name}.org").into()).await;
}

#[tokio::test]
async fn a_request_is_sharded_by_its_uri() {
    check("path(/shops/{key}/*)", |name| get(&format!("/shops/{name}/carts/7"), ""), plain).await;
    check("query:shop", |name| get(&format!("/?shop={name}"), ""), plain).await;
}

#[tokio::test]
async fn a_request_is_sharded_by_its_clients_address() {
    check("client", |_| get("/", ""), |_| b"127.0.0.1".to_vec()).await;
    check("client:8", |_| get("/", ""), |_| b"127.0.0.0".to_vec()).await;
}

#[tokio::test]
async fn a_request_is_sharded_by_a_combination_of_its_parts() {
    let joined = |name: &str| {
        let mut key = vec![0, 1];
        key.extend_from_slice(b"h");
        key.extend_from_slice(&[0, name.len() as u8]);
        key.extend_from_slice(name.as_bytes());
        key
    };
    check("join(host, path:0)", |name| get(&format!("/{name}"), ""), joined).await;
    let either = "first(cookie:shop, lower(path(/shops/{key})))";
    check(either, |name| get("/", &format!("cookie: a=b; shop={name}\r\n")), plain).await;
    check(either, |name| get(&format!("/shops/{}", name.to_uppercase()), ""), plain).await;
}

#[tokio::test]
async fn a_request_is_sharded_by_a_field_of_its_body_which_the_task_gets_whole() {
    let body = |name: &str| format!("{{\"cart\": [1, 2], \"user\": {{\"id\": \"{name}\"}}}}");
    check("json(/user/id)", |name| post("/", &body(name)), plain).await;

    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| key_at(config, "json(/user/id)"));
    let response = fixture.talk(&post("/x", &body("ann"))).await;
    assert!(response.ends_with(&format!("[{}]", body("ann"))), "{response}");
    // A chunked body whose pieces end at arbitrary positions.
    let chunked =
        "POST / HTTP/1.1\r\nhost: h\r\ntransfer-encoding: chunked\r\nconnection: close\r\n\r\n";
    let pieces = "9\r\n{\"user\": \r\nd\r\n{\"id\": \"ann\"}\r\n1\r\n}\r\n0\r\n\r\n";
    let response = fixture.talk(&format!("{chunked}{pieces}")).await;
    assert!(response.ends_with("[{\"user\": {\"id\": \"ann\"}}]"), "{response}");

    let long = format!("{{\"pad\": \"{}\", \"user\": {{\"id\": \"x\"}}}}", "x".repeat(1 << 20));
    for (body, why) in [
        ("", "a token or a body that cannot be read"),
        ("{\"user\": {}}", "the request has no key"),
        ("{\"user\": {\"id\": \"a\", \"id\": \"b\"}}", "more than one key"),
        ("{\"user\": {\"id\": \"a\"}", "cannot be read"),
        (&long, "a body of more than 1048576 bytes"),
    ] {
        let response = fixture.talk(&post("/", body)).await;
        assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
        assert!(response.contains(why), "{why}: {response}");
    }
    let response = fixture.talk(&format!("{chunked}zz\r\n")).await;
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
}

#[tokio::test]
async fn a_body_that_does_not_come_is_not_waited_for_for_ever() {
    let (owners, _tasks) = halves().await;
    let (fixture, clock) = Clock::fixture(owners, |config| {
        key_at(config, "json(/id)");
        config.timeouts.header = LIMIT;
    })
    .await;
    let mut connection = fixture.connect().await;
    connection.send("POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 9\r\n\r\n{\"id\"").await;
    let response = clock.run_until(connection.rest()).await;
    assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
}

#[tokio::test]
async fn a_request_is_sharded_by_a_claim_of_its_token() {
    // The payload is {"sub":"ann"}, without a signature.
    let token = "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhbm4ifQ.";
    let request = |_: &str| get("/", &format!("authorization: Bearer {token}\r\n"));
    check("jwt(sub)", request, |_| b"ann".to_vec()).await;
    let request = |_: &str| get("/", &format!("cookie: t={token}\r\n"));
    check("jwt(sub, cookie:t)", request, |_| b"ann".to_vec()).await;
}

/// Shops have domains, and a database maps each domain to a shard.
#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_shard_is_looked_up_in_a_database() {
    use super::harness::within;
    use crate::lookup::LookupLimits;
    use crate::tables::LookupTable;
    use crate::tables::sqlite::SqliteTable;

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shops.db");
    let db = rusqlite::Connection::open(&path).unwrap();
    db.execute_batch("create table shops (domain text, shard)").unwrap();
    for n in 0..20 {
        let row = (format!("{n}.org"), n % 4);
        db.execute("insert into shops values (?1, ?2)", row).unwrap();
    }
    db.execute_batch("insert into shops values ('two.org', 1), ('two.org', 2), ('e.org', '')")
        .unwrap();

    let query = "select shard from shops where domain = ?1".to_owned();
    let table = LookupTable::Sqlite(SqliteTable { file: path, query });
    let lookup = table.start("shops", LookupLimits::default()).unwrap();
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| {
        key_at(config, "host");
        config.translate(lookup);
    });
    let ask = |host: &str| get("/", "").replace("host: h", &format!("host: {host}"));
    for n in 0..20 {
        let response = fixture.talk(&ask(&format!("{n}.org"))).await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{n}: {response}");
        let served_by = response.split("\r\n\r\n").nth(1).unwrap();
        assert!(served_by.starts_with(owner((n % 4).to_string().as_bytes())), "{n}: {response}");
    }
    // A change of the row changes the shard.
    for n in 0..20 {
        let shard = (n + 1) % 4;
        db.execute("update shops set shard = ?2 where domain = ?1", (format!("{n}.org"), shard))
            .unwrap();
        let moved = owner(shard.to_string().as_bytes());
        within("requests to go to the other shard", async {
            while !fixture
                .talk(&ask(&format!("{n}.org")))
                .await
                .split("\r\n\r\n")
                .nth(1)
                .unwrap()
                .starts_with(moved)
            {}
        })
        .await;
    }
    for (host, status) in [("none.org", "404"), ("two.org", "502"), ("e.org", "502")] {
        let response = fixture.talk(&ask(host)).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{host}: {response}");
    }
    // A broken database affects only the requests without a cached answer.
    let file = folder.path().join("none.db");
    let query = "select 1".to_owned();
    let table = LookupTable::Sqlite(SqliteTable { file, query });
    let lookup = table.start("shops", LookupLimits::default()).unwrap();
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| config.translate(lookup));
    let response = fixture.talk(&get("/kv/a", "")).await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
}

#[tokio::test]
async fn a_compressed_body_has_its_key() {
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| {
        key_at(config, "first(header:x-user, json(/id))");
        config.limits.key_body_bytes = 10_000;
    });
    let ask = async |coding: &str, more: &str, text: &str| {
        let body = Encoder::encode("gzip".parse().unwrap(), text.as_bytes());
        let head = format!(
            "POST / HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\ncontent-encoding: {coding}\r\n{more}content-length: {}\r\n\r\n",
            body.len()
        );
        talk(fixture.proxy.local_addr(), &[head.as_bytes(), &body].concat()).await
    };
    for name in ["ann", "ben", "cho", "dee"] {
        let response = ask("gzip", "", &format!("{{\"id\": \"{name}\"}}")).await;
        assert!(response.contains(&format!("\r\n\r\n{}", owner(name.as_bytes()))), "{response}");
    }
    assert_eq!(fixture.stats().encoded_bodies, 0);
    let bomb = format!("{{\"id\": \"ann\", \"x\": \"{}\"}}", "a".repeat(1 << 20));
    for (coding, text, expected) in [
        ("gzip", &*bomb, "more than 10000 bytes after decompression"),
        ("br", "{}", "cannot be decompressed"),
        ("compress", "{}", "encoded with \"compress\""),
    ] {
        let response = ask(coding, "", text).await;
        assert!(response.starts_with("HTTP/1.1 400 ") && response.contains(expected), "{response}");
        // The key is elsewhere, so the body does not matter.
        let response = ask(coding, "x-user: ann\r\n", text).await;
        assert!(response.contains(&format!("\r\n\r\n{}", owner(b"ann"))), "{response}");
    }
    assert_eq!(fixture.stats().encoded_bodies, 6);
}
