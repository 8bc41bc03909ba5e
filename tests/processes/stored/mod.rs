//! The data that any version has written opens whole. `tests/stored/README.md` lists the formats.

mod data_copy;
mod early_data;
mod packs;
mod stores;
mod setup;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use mandoline_tests::command::text;
use mandoline_tests::http::HttpResponse;
use mandoline_tests::paths::repository_path;
use mandoline_tests::wait::TEST_TIMEOUT;

/// Returns the path of a stored file. These files never change.
fn stored(name: &str) -> PathBuf {
    repository_path("tests/stored").join(name)
}

/// Returns the content of a stored file.
fn read_stored(name: &str) -> String {
    let path = stored(name);
    let bytes = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text(&bytes)
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to),
            false => drop(std::fs::copy(entry.path(), to).unwrap()),
        }
    }
}

/// Sends a request such as `GET /` with these headers. The host is `address`, unless they name one.
fn send(address: SocketAddr, request: &str, headers: &[&str], body: &str) -> HttpResponse {
    let mut lines = vec![format!("{request} HTTP/1.1"), format!("content-length: {}", body.len())];
    if !headers.iter().any(|header| header.starts_with("host:")) {
        lines.push(format!("host: {address}"));
    }
    lines.extend(headers.iter().copied().map(str::to_owned));
    let message = format!("{}\r\nconnection: close\r\n\r\n{body}", lines.join("\r\n"));
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.write_all(message.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").expect("a head ends");
    let status = head.split(' ').nth(1).expect("a head has a status").parse().unwrap();
    HttpResponse { status, head: head.to_owned(), body: body.to_owned() }
}
