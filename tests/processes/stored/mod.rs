//! Checks that today's build still offers everything that released commits did.
//! `tests/released/README.md` explains why.

#[path = "../../released/8fcb333/library.rs"]
mod library_8fcb333;
#[path = "../../released/45b1b9f7/library.rs"]
mod library_45b1b9f7;
#[path = "../../released/a80eeecd/library.rs"]
mod library_a80eeecd;
#[path = "../../released/a80eeecd/server.rs"]
mod server_a80eeecd;
#[path = "../../released/8b30d465/library.rs"]
mod library_8b30d465;
#[path = "../../released/8b30d465/server.rs"]
mod server_8b30d465;
mod wire;
mod surface;
mod files;
mod headers;
mod agents;
mod data_copy;
mod data;
mod data_packs;
mod setup;
mod update;
mod carry;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use mandoline_tests::command::text;
use mandoline_tests::http::HttpResponse;
use mandoline_tests::paths::repository_path;
use mandoline_tests::wait::TEST_TIMEOUT;

/// The released commits, with the folder of `tests/released` for what each of them added.
const VERSIONS: [(&str, &str); 5] = [
    ("0e6fa17", "."),
    ("8fcb333", "8fcb333"),
    ("45b1b9f7", "45b1b9f7"),
    ("a80eeecd", "a80eeecd"),
    ("8b30d465", "8b30d465"),
];

/// Returns the path of a released file. These files never change.
fn released(name: &str) -> PathBuf {
    repository_path("tests/released").join(name)
}

/// Returns the content of a released file.
fn read_released(name: &str) -> String {
    let path = released(name);
    let bytes = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text(&bytes)
}

/// Returns the content of the file that each released commit has by this name.
fn read_from_all_releases(name: &str) -> String {
    VERSIONS.map(|(_, folder)| read_released(&format!("{folder}/{name}"))).concat()
}

/// Replaces placeholders such as `SERVER` by this run's addresses.
fn fill_placeholders(text: &str, placeholders: &[(&str, String)]) -> String {
    placeholders.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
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

/// Copies the files that configurations name, such as certificates and scripts, to the folder of a
/// process.
fn copy_config(folder: &Path) {
    for (_, version) in VERSIONS {
        copy(&released(version).join("config"), folder);
    }
    let documents = released("data/8fcb333/documents");
    std::fs::copy(documents, folder.join("documents")).unwrap();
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
