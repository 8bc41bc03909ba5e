//! The list of servers: one server, a list, a file, the addresses of a DNS name, or the pods of a
//! Kubernetes service.
//!
//! The agent polls files and DNS names. A file may be half written, so a change counts only after
//! two equal reads. A DNS answer may hold only some of the addresses, so a missing server stays
//! while it is healthy (`ManagedServers::reconcile`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use mandoline_config_values::yaml_file;
use mandoline_core::model::name::TaskName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::health_check::HealthCheckSchedule;
use tracing::warn;

use crate::ip_family::FamilyChooser;
use crate::kubernetes::ServicePods;
use crate::kubernetes::service::{KubernetesService, api_server};
use crate::server_entry::{ServerEntry, name_from_address};

/// Where the agent finds its servers, if it may have several.
pub(crate) enum ServerList {
    Fixed(Vec<ServerEntry>),
    File(PathBuf),
    Dns(Address),
    EndpointSlices(KubernetesService),
}

/// The address of one server, and its protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerUrl {
    pub(crate) address: Address,
    pub(crate) grpc: bool,
    pub(crate) tls: bool,
}

impl FromStr for ServerUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("tcp", text));
        let grpc = match scheme {
            "http" | "https" | "tcp" => false,
            "grpc" => true,
            _ => return Err(format!("{scheme:?} is no scheme: give http, https, grpc or tcp")),
        };
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        if authority.contains(['/', '?']) {
            return Err("a task's address has no path: give that to --health".to_owned());
        }
        if !authority.is_empty() && (!authority.contains(':') || authority.ends_with(']')) {
            return Err(format!(
                "the address has no port: give one, such as {scheme}://{authority}:9000"
            ));
        }
        let address = authority.parse().map_err(|error| format!("{error}"))?;
        Ok(Self { address, grpc, tls: scheme == "https" })
    }
}

/// Returns the name of a single task without `--name`.
pub(crate) fn default_name(address: &Address) -> Result<TaskName, UserError> {
    name_from_address(address).map_err(|error| {
        UserError::new(format!("the task needs a name: {address} cannot be one"))
            .because(error)
            .try_this("--name kv-0")
    })
}

/// Checks that no two tasks share a name or an address. The assigner would refuse that.
pub(crate) fn check_distinct(entries: &[ServerEntry]) -> Result<(), String> {
    let mut used_names = BTreeMap::new();
    entries.iter().try_for_each(|entry| take_names(&mut used_names, entry))
}

/// Adds a task to the names and addresses in use, each with its task.
fn take_names(
    used_names: &mut BTreeMap<String, String>,
    entry: &ServerEntry,
) -> Result<(), String> {
    for (what, text) in [("name", entry.name.as_str()), ("address", entry.address.as_str())] {
        if let Some(other) = used_names.insert(text.to_owned(), entry.to_string()) {
            return Err(format!("{entry} has the {what} of {other}"));
        }
    }
    Ok(())
}

/// Reads a file with one task per line, each followed by its labels. Skips blank lines and comments
/// after `#`.
fn parse_file(text: &str, name: &str) -> Result<Vec<ServerEntry>, UserError> {
    let mut entries = Vec::new();
    let mut used_names = BTreeMap::new();
    for (index, line) in text.lines().flat_map(|line| line.split('\r')).enumerate() {
        let line = line.split_once('#').map_or(line, |(before, _)| before).trim();
        if line.is_empty() {
            continue;
        }
        let bad = |error: String| {
            UserError::new(format!("{name}:{}: {error}", index + 1)).try_this(
                "write one task per line, NAME=HOST:PORT and then its labels: kv-0=10.0.0.7:9000 zone=a",
            )
        };
        let entry = line.parse().map_err(bad)?;
        take_names(&mut used_names, &entry).map_err(bad)?;
        entries.push(entry);
    }
    if entries.is_empty() {
        // A file that was emptied by accident must not take down all tasks.
        return Err(UserError::new(format!("{name} names no task")).try_this(
            "write one task per line, NAME=HOST:PORT; to remove all tasks, stop the agent",
        ));
    }
    Ok(entries)
}

/// A list of servers that the agent follows.
pub(crate) enum ServerSource {
    Fixed,
    File(ServerFile),
    Dns(DnsServers),
    EndpointSlices(Box<ServicePods>),
}

impl ServerSource {
    /// Returns the source, and the list at the start.
    pub(crate) fn open(
        list: ServerList,
        health: &HealthCheckSchedule,
    ) -> Result<(Self, Vec<ServerEntry>), UserError> {
        Ok(match list {
            ServerList::Fixed(entries) => (Self::Fixed, entries),
            ServerList::File(path) => {
                let (server_file, entries) = ServerFile::open(&path)?;
                (Self::File(server_file), entries)
            }
            ServerList::Dns(name) => {
                let choice = FamilyChooser::new(health.check.clone(), health.timeout);
                (Self::Dns(DnsServers { name, known: BTreeMap::new(), choice }), Vec::new())
            }
            ServerList::EndpointSlices(service) => {
                let pods = ServicePods::new(service, api_server()?);
                (Self::EndpointSlices(Box::new(pods)), Vec::new())
            }
        })
    }

    /// Reads the source again. Returns the list if it may have changed, or the reason why the tasks
    /// stay as they were.
    pub(crate) async fn poll(&mut self) -> Result<Option<Vec<ServerEntry>>, String> {
        match self {
            Self::Fixed => std::future::pending().await,
            Self::File(server_file) => server_file.poll().map_err(|failure| failure.line()),
            Self::Dns(dns_servers) => dns_servers.poll().await.map(Some),
            Self::EndpointSlices(pods) => Ok(Some(pods.poll().await)),
        }
    }
}

/// A file of tasks that the agent polls.
#[derive(Debug)]
pub(crate) struct ServerFile {
    path: PathBuf,
    last: String,
}

impl ServerFile {
    /// Reads the file for the first time. An error in the file is an error of the command.
    fn open(path: &Path) -> Result<(Self, Vec<ServerEntry>), UserError> {
        let text = yaml_file::read_text(path)?;
        let entries = parse_file(&text, &path.display().to_string())?;
        for label in entries.iter().filter_map(ServerEntry::label_like_a_task) {
            warn!(file = %path.display(), label, "A label looks like a second task: write one task per line");
        }
        Ok((Self { path: path.to_owned(), last: text }, entries))
    }

    /// Reads the file again. Returns the list if the text is the same as at the last read.
    fn poll(&mut self) -> Result<Option<Vec<ServerEntry>>, UserError> {
        let text = yaml_file::read_text(&self.path)?;
        let is_unchanged = text == self.last;
        self.last.clone_from(&text);
        let entries = parse_file(&text, &self.path.display().to_string())?;
        Ok(is_unchanged.then_some(entries))
    }
}

/// The addresses of a DNS name that the agent polls.
#[derive(Debug)]
pub(crate) struct DnsServers {
    name: Address,
    // For each address, the number of answers in a row without it.
    known: BTreeMap<SocketAddr, u32>,
    choice: FamilyChooser,
}

impl DnsServers {
    /// Resolves the name again.
    async fn poll(&mut self) -> Result<Vec<ServerEntry>, String> {
        let lookup = tokio::net::lookup_host(self.name.as_str()).await;
        let why = match lookup.map(Vec::from_iter) {
            Ok(found) if !found.is_empty() => {
                let known = self.update(&found);
                return Ok(self.choice.choose(known).await.iter().filter_map(entry_at).collect());
            }
            Ok(_) => "the name has no address".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(format!("cannot resolve {}: {why}", self.name))
    }

    fn update(&mut self, found: &[SocketAddr]) -> Vec<SocketAddr> {
        for address in found {
            self.known.insert(*address, 0);
        }
        for (address, missing) in &mut self.known {
            *missing += u32::from(!found.contains(address));
        }
        self.known.retain(|_, missing| *missing < FORGET_AFTER);
        self.known.keys().copied().collect()
    }
}

/// Returns the task at an address. IPv6 addresses with a scope have none, because the scope has no
/// meaning on other machines.
fn entry_at(address: &SocketAddr) -> Option<ServerEntry> {
    let address: Address = address.to_string().parse().ok()?;
    let name = name_from_address(&address).ok()?;
    Some(ServerEntry::new(name, address))
}

/// An address leaves the list after it is missing in this number of DNS answers in a row.
const FORGET_AFTER: u32 = 3;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mandoline_upstream::health_check::HealthCheck;

    use super::*;

    #[test]
    fn a_server_is_an_address_with_a_port() {
        for (text, address, grpc) in [
            ("http://127.0.0.1:9000", "127.0.0.1:9000", false),
            ("https://kv.internal:443/", "kv.internal:443", false),
            ("grpc://[::1]:9000", "[::1]:9000", true),
            ("127.0.0.1:9000", "127.0.0.1:9000", false),
        ] {
            let server: ServerUrl = text.parse().unwrap();
            assert_eq!((server.address.as_str(), server.grpc), (address, grpc));
        }
        for (text, expected_error) in [
            ("http://127.0.0.1", "has no port: give one, such as http://127.0.0.1:9000"),
            ("http://[::1]", "has no port: give one, such as http://[::1]:9000"),
            ("kv", "has no port"),
            ("http://a:1/livez", "has no path: give that to --health"),
            ("ftp://a:1", "\"ftp\" is no scheme: give http, https, grpc or tcp"),
            ("http://a:99999", "\"a:99999\" is no address"),
            ("http://", "\"\" is no address"),
        ] {
            let error = text.parse::<ServerUrl>().unwrap_err();
            assert!(error.contains(expected_error), "{text}: {error}");
        }
    }

    #[test]
    fn a_file_names_a_task_a_line() {
        let text = "# all of them\nkv-0=10.0.0.7:9000 zone=a,region=eu x=y,z\r\n\n kv-1=[::1]:9001 # spare\n";
        let entries = parse_file(text, "tasks.txt").unwrap();
        let shown: Vec<String> = entries.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["kv-0=10.0.0.7:9000", "kv-1=[::1]:9001"]);
        let labels: Vec<&str> = entries[0].labels.iter().map(|label| &*label.value).collect();
        assert_eq!(labels, ["eu", "y,z", "a"], "in the order of their keys");
        assert_eq!(parse_file(&text.replace('\n', "\r"), "tasks.txt").unwrap(), entries);
    }

    #[test]
    fn a_bad_line_is_named_with_what_is_expected() {
        for (text, expected_error) in [
            (
                "a=b:1\n\nkv-1 10.0.0.7:9000\n",
                "tasks.txt:3: \"kv-1 10.0.0.7:9000\" is no task: expected NAME=HOST:PORT",
            ),
            ("a=10.0.0.7\n", "tasks.txt:1: \"10.0.0.7\" is no address: give host:port"),
            ("a b=c:1\n", "tasks.txt:1: \"a b=c:1\" is no task"),
            ("ä=c:1\n", "tasks.txt:1: the name \"ä\""),
            ("a=c:1 zone\n", "tasks.txt:1: \"zone\" is no label"),
            ("a=c:1\na=c:2\n", "tasks.txt:2: a=c:2 has the name of a=c:1"),
            ("a=c:1\nb=c:1\n", "tasks.txt:2: b=c:1 has the address of a=c:1"),
            ("# none\n", "tasks.txt names no task"),
        ] {
            let failure = parse_file(text, "tasks.txt").unwrap_err().to_string();
            assert!(failure.contains(expected_error), "{failure}");
            assert!(failure.contains("try: write one task per line"), "{failure}");
        }
    }

    #[test]
    fn a_file_is_believed_once_it_reads_the_same_twice() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tasks.txt");
        let write = |text: &str| std::fs::write(&path, text).unwrap();
        write("a=c:1\n");
        let (mut server_file, first) = ServerFile::open(&path).unwrap();
        assert_eq!(first.len(), 1);
        write("a=c:1\nb=c:2");
        assert_eq!(server_file.poll().unwrap(), None, "it may be half written");
        write("a=c:1\nb=c:22\n");
        assert_eq!(server_file.poll().unwrap(), None);
        let entries = server_file.poll().unwrap().unwrap();
        assert_eq!(entries[1].address.as_str(), "c:22");
        for text in ["", "a=c:1\nb"] {
            write(text);
            assert!(
                server_file.poll().is_err() && server_file.poll().is_err(),
                "{text:?} changes nothing"
            );
        }
        std::fs::remove_file(&path).unwrap();
        assert!(server_file.poll().is_err());
    }

    fn dns_servers(name: &str) -> DnsServers {
        let choice = FamilyChooser::new(HealthCheck::Connect, Duration::from_secs(5));
        DnsServers { name: name.parse().unwrap(), known: BTreeMap::new(), choice }
    }

    #[test]
    fn an_address_is_listed_until_it_was_missing_three_times() {
        let mut dns_servers = dns_servers("kv:9000");
        let [a, b] = ["10.0.0.1:9000", "10.0.0.2:9000"].map(|text| text.parse().unwrap());
        assert_eq!(dns_servers.update(&[a, b, a]), [a, b]);
        assert_eq!(dns_servers.update(&[b]), [a, b]);
        assert_eq!(dns_servers.update(&[b]), [a, b]);
        assert_eq!(dns_servers.update(&[a, b]), [a, b], "it is back");
        assert_eq!((dns_servers.update(&[b]), dns_servers.update(&[b])).1, [a, b]);
        assert_eq!(dns_servers.update(&[b]), [b]);
    }

    #[tokio::test]
    async fn a_name_that_does_not_resolve_changes_nothing() {
        // A part of a name has at most 63 bytes, so the resolver asks nobody.
        let nobody = dns_servers(&format!("{}:9000", "x".repeat(64))).poll().await.unwrap_err();
        assert!(nobody.starts_with("cannot resolve x"), "{nobody}");
        let mut local = dns_servers("localhost:9000");
        let names = local.poll().await.unwrap();
        assert_eq!(names.len(), 1, "{names:?}");
    }
}
