//! Starts processes in a copy of stored data, on free ports.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use mandoline::SliceKey;
use mandoline_tests::command::{mandoline, text};
use mandoline_tests::http::ask;
use mandoline_tests::paths::needed_path;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use regex::bytes::{Captures, Regex};

use super::{copy, stored};

/// A copy of `tests/stored/COMMIT`. Its configurations and caches have this run's addresses.
pub(super) struct DataCopy {
    folder: tempfile::TempDir,
    ports: BTreeMap<u16, u16>,
    silent: TcpListener,
    clock: Option<&'static str>,
}

impl DataCopy {
    /// Replaces each of `ports` by a free one. All other ports lead to a server that stays silent.
    pub(super) fn new(commit: &str, ports: &[u16]) -> Self {
        let data = Self {
            folder: tempfile::tempdir().unwrap(),
            ports: ports.iter().copied().zip(free_ports(ports.len())).collect(),
            silent: TcpListener::bind("127.0.0.1:0").unwrap(),
            clock: None,
        };
        copy(&stored(commit), data.folder.path());
        data.relocate(data.folder.path());
        data
    }

    /// Starts the clock of each process at this time in UTC.
    pub(super) fn with_clock(self, time: &'static str) -> Self {
        Self { clock: Some(time), ..self }
    }

    /// Returns this run's address for a port in the stored files.
    pub(super) fn address(&self, port: u16) -> SocketAddr {
        self.ports.get(&port).map_or_else(|| self.silent.local_addr().unwrap(), |port| local(*port))
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = mandoline(&line.split_whitespace().collect::<Vec<_>>());
        command.env("MANDOLINE_ASSIGNERS", self.silent.local_addr().unwrap().to_string());
        command.current_dir(self.folder.path());
        if let Some(time) = self.clock {
            command.env("LD_PRELOAD", needed_path("MANDOLINE_FAKETIME")).env("TZ", "UTC");
            command.env("FAKETIME", format!("@{time}")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        command
    }

    /// Starts a process, and waits for a line that begins with `ready`.
    pub(super) fn start(&self, line: &str, ready: &str) -> Process {
        let mut process = Process::spawn(self.command(line));
        process.line(ready);
        process
    }

    pub(super) fn start_proxy(&self) -> Process {
        self.start("proxy --config proxy.yaml", "proxy: requests for ")
    }

    pub(super) fn start_task(&self, name: &str, port: u16, flags: &str) -> Process {
        let listen = self.address(port);
        self.start(
            &format!("demo task --name {name} --listen {listen} --cache {name}.task-cache {flags}"),
            &format!("task {name} of job kv serves at "),
        )
    }

    fn relocate(&self, folder: &Path) {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            match path.extension().and_then(|extension| extension.to_str()) {
                Some("yaml") => std::fs::write(&path, self.read_relocated(&path)).unwrap(),
                Some("assignment" | "task-cache") => {
                    // In format 1, bytes 20 to 27 are the checksum of all later bytes.
                    let mut bytes = self.read_relocated(&path);
                    let checksum = SliceKey::of(&bytes[28..]).0;
                    bytes[20..28].copy_from_slice(&checksum.to_be_bytes());
                    std::fs::write(&path, bytes).unwrap();
                }
                _ if path.is_dir() => self.relocate(&path),
                _ => {}
            }
        }
    }

    fn read_relocated(&self, file: &Path) -> Vec<u8> {
        let old = std::fs::read(file).unwrap();
        let address = Regex::new(r"127\.0\.0\.1:([0-9]{5})").unwrap();
        let new = address.replace_all(&old, |found: &Captures<'_>| {
            self.address(text(&found[1]).parse().unwrap()).to_string()
        });
        assert_eq!(new.len(), old.len(), "each new port must have five digits");
        new.into_owned()
    }
}

/// Waits until the metrics of a proxy have these lines, after `mandoline_proxy_`.
pub(super) fn assert_metrics(admin: SocketAddr, lines: &[&str]) {
    for line in lines {
        until(line, || {
            let page = ask(admin, "GET", "/metrics", "")?.body;
            page.contains(&format!("\nmandoline_proxy_{line}\n")).then_some(())
        });
    }
}

/// Sends a request for `HOST/PATH`, and waits until the proxy counts it in this metric.
pub(super) fn assert_held(proxy: SocketAddr, admin: SocketAddr, target: &str, metric: &str) {
    let (host, path) = target.split_once('/').expect("a path follows the host");
    let mut client = TcpStream::connect(proxy).unwrap();
    write!(client, "GET /{path} HTTP/1.1\r\nhost: {host}\r\n\r\n").unwrap();
    assert_metrics(admin, &[&format!("{metric} 1")]);
}
