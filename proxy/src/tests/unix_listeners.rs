//! Unix sockets, and several listeners at once.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::clock::{Clock, LIMIT};
use super::harness::{Backend, Fixture, Owners, Setup, config, status, text, until, within};
use crate::config::listener::{ListenAddress, ListenerConfig, UNIX_MODE};
use crate::listeners::sockets::SocketsError;
use crate::proxy::{Proxy, ProxyStartError};

fn at(path: &Path) -> ListenerConfig {
    ListenerConfig::new(ListenAddress::Unix { path: path.to_owned(), mode: UNIX_MODE })
}

async fn ask(path: &Path) -> String {
    let mut stream = within("a connection", UnixStream::connect(path)).await.unwrap();
    let request = b"GET /k/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut response = String::new();
    within("an answer", stream.read_to_string(&mut response)).await.unwrap();
    response
}

#[tokio::test]
async fn clients_come_in_by_files_and_ports() {
    let folder = tempfile::tempdir().unwrap();
    let paths = ["one", "two"].map(|name| folder.path().join(name));
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config: &mut Setup| {
        config.listeners.extend(paths.iter().map(|path| at(path)));
        config.workers = 3.try_into().unwrap();
    });
    for path in &paths {
        for _ in 0..4 {
            let response = ask(path).await;
            assert!(response.contains("forwarded: for=unknown;proto=http;host=a"), "{response}");
        }
        let mode = std::fs::metadata(path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o660);
    }
    let response = fixture.talk("GET /k/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    let addresses: Vec<String> =
        fixture.proxy.addresses().iter().map(ListenAddress::to_string).collect();
    let wanted = [
        fixture.proxy.local_addr().to_string(),
        format!("unix:{}", paths[0].display()),
        format!("unix:{}", paths[1].display()),
    ];
    assert_eq!(addresses, wanted);
}

#[tokio::test]
async fn a_client_that_takes_nothing_is_given_up_there_too() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("proxy.sock");
    let backend = Backend::serve(|_| async { text(vec![0; 8 << 20]) }).await;
    let (fixture, clock) = Clock::fixture(Owners::all(backend.address).await, |config| {
        config.listeners.push(at(&path));
        config.timeouts.stall = LIMIT;
    })
    .await;
    let mut stream = within("a connection", UnixStream::connect(&path)).await.unwrap();
    stream.write_all(b"GET /k/a HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    within("the response to begin", stream.read_u8()).await.unwrap();
    clock.run_until(until("the client to be given up", || fixture.stats().abandoned == 1)).await;
    until("its connection to end", || fixture.stats().connections == 0).await;
}

#[tokio::test]
async fn a_queued_response_that_fills_the_socket_arrives_whole() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("proxy.sock");
    // Only a head is queued however long it is. A Unix socket holds some 200 KiB.
    const LONG: usize = 900 << 10;
    let backend = Backend::serve(|_| async { status(204, &[("long", &"x".repeat(LONG))]) }).await;
    let _stage = Fixture::with(Owners::all(backend.address).await, |config: &mut Setup| {
        config.listeners.push(at(&path));
        config.limits.header_bytes = 1 << 20;
        config.timeouts.client_idle = Duration::from_millis(300);
    });
    let mut stream = within("a connection", UnixStream::connect(&path)).await.unwrap();
    stream.write_all(b"GET /k/a HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    let mut response = String::new();
    within("an answer", stream.read_to_string(&mut response)).await.unwrap();
    assert!(response.len() > LONG && response.ends_with("\r\n\r\n"), "{} bytes", response.len());
}

#[tokio::test]
async fn only_a_socket_that_was_left_behind_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("proxy.sock");
    let start = || {
        let config = config(&Owners::none(), |config| config.listeners = vec![at(&path)]);
        config.start()
    };
    let refused = |started: Result<Proxy, ProxyStartError>| match started {
        Err(ProxyStartError::Sockets(SocketsError::BindUnix(named, _))) => named == path,
        _ => false,
    };
    std::fs::write(&path, "somebody's").unwrap();
    assert!(refused(start()));
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "somebody's");
    std::fs::remove_file(&path).unwrap();
    let listener = UnixListener::bind(&path).unwrap();
    assert!(refused(start()));
    // The file outlives its listener.
    drop(listener);
    let proxy = start().unwrap();
    assert!(ask(&path).await.starts_with("HTTP/1.1 503 "));
    assert!(refused(start()));
    within("the end", proxy.stop()).await;
}
