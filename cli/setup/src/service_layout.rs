//! The user, units, ports and files of one service on a host.
//!
//! A cluster's first service has the short names, such as `/etc/mandoline/service.yaml`. Each
//! further one has a folder, a user and a range of ports of its own.

use std::num::NonZeroU8;
use std::path::{Path, PathBuf};

use mandoline_agent::service::Service;
use mandoline_core::model::user_error::UserError;
use serde::{Deserialize, Serialize};

use crate::files::digest;

/// What a host runs for one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceLayout {
    pub(crate) job: String,
    /// It chooses the ports, and never changes. Only the cluster's first service has 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) number: u16,
    pub(crate) directory: PathBuf,
    pub(crate) servers: u8,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_linked: bool,
}

/// One of a service's tasks on a host: a gate with its server, or a linked program.
pub(crate) struct TaskUnit {
    pub(crate) unit: String,
    pub(crate) options_file: String,
    pub(crate) port: u16,
    /// The port at which other tasks fetch the state of a linked program.
    pub(crate) peer_port: Option<u16>,
}

impl TaskUnit {
    pub(crate) fn ports(&self) -> impl Iterator<Item = u16> + use<> {
        [self.port].into_iter().chain(self.peer_port)
    }
}

impl ServiceLayout {
    pub(crate) fn of(service: &Service, number: u16) -> Result<Self, UserError> {
        let directory = service.directory();
        check_path("each_host.directory", &directory, "/opt/rooms")?;
        let servers = service.each_host.as_ref().and_then(|settings| settings.servers);
        Ok(Self {
            job: service.job.name.to_string(),
            number,
            directory,
            servers: servers.map_or(1, NonZeroU8::get),
            is_linked: service.kind.is_linked(),
        })
    }

    pub(crate) const fn is_first(&self) -> bool {
        self.number == 0
    }

    pub(crate) fn tasks(&self) -> impl Iterator<Item = TaskUnit> {
        (1..=u16::from(self.servers)).map(|server| {
            let port = FIRST_PORT_BASE + self.number * PORTS_PER_SERVICE + server;
            TaskUnit {
                unit: format!("mandoline-{}@{}-{server}.service", self.kind(), self.job),
                options_file: format!("/etc/mandoline/{}-{}-{server}.env", self.kind(), self.job),
                port,
                peer_port: self.is_linked.then_some(port + PORTS_PER_SERVICE / 2),
            }
        })
    }

    /// Returns the names of its units, as a word for a shell.
    pub(crate) fn units(&self) -> String {
        let servers = match self.servers {
            1 => "1".to_owned(),
            last => format!("{{1..{last}}}"),
        };
        format!("mandoline-{}@{}-{servers}", self.kind(), self.job)
    }

    /// Returns the name of its user and group.
    pub(crate) fn user(&self) -> String {
        if self.is_first() {
            return "mandoline-gate".to_owned();
        }
        format!("mandoline-job-{}", self.short_name())
    }

    /// Returns the name that its certificates prove to the assigners.
    pub(crate) fn uri(&self) -> String {
        if self.is_first() {
            return "spiffe://mandoline/gate".to_owned();
        }
        format!("spiffe://mandoline/job/{}", self.job)
    }

    /// Returns the name that its certificates prove to callers. Nobody looks this name up.
    pub(crate) fn host_name(&self) -> String {
        if self.is_first() {
            return "gate.mandoline.internal".to_owned();
        }
        format!("{}.job.mandoline.internal", self.short_name())
    }

    pub(crate) fn service_file(&self) -> String {
        self.file("service.yaml", "service.yaml")
    }

    pub(crate) fn job_file(&self) -> String {
        self.file("job.yaml", "job.yaml")
    }

    /// Returns the file for the operator's own variables.
    pub(crate) fn variables_file(&self) -> String {
        self.file("server.env", "server.env")
    }

    /// Returns the file with its certificate and key. Only its user may read that.
    pub(crate) fn credentials_file(&self) -> String {
        self.file("credentials/gate.pem", "credentials.pem")
    }

    /// Returns the file with the URL of its store. Only root may read it, and systemd passes it on.
    pub(crate) fn store_file(&self) -> String {
        self.file("credentials/store.env", "store.env")
    }

    fn file(&self, of_first: &str, of_others: &str) -> String {
        if self.is_first() {
            return format!("/etc/mandoline/{of_first}");
        }
        format!("/etc/mandoline/services/{}/{of_others}", self.job)
    }

    const fn kind(&self) -> &'static str {
        if self.is_linked { "task" } else { "gate" }
    }

    /// Returns the job's name if it fits into the names of users and hosts, or else a digest.
    fn short_name(&self) -> String {
        let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '-';
        let fits = self.job.len() <= SHORT_NAME_MAX_BYTES && !self.job.ends_with('-');
        if fits && self.job.chars().all(is_plain) {
            return self.job.clone();
        }
        digest(&self.job)[..SHORT_NAME_MAX_BYTES].to_owned()
    }
}

/// Checks a path on the hosts. A unit's file has no way to write the refused ones.
pub(crate) fn check_path(field: &str, path: &Path, example: &str) -> Result<(), UserError> {
    let text = path.to_string_lossy();
    let is_plain = !text.contains(char::is_control) && !text.ends_with([' ', '\\']);
    if path.is_absolute() && is_plain && text.split('/').all(|part| part != "..") {
        return Ok(());
    }
    Err(UserError::new(format!("{field} is {path:?}"))
        .try_this(format!("give a plain absolute path, such as {example}")))
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The ports of so many services end below 32768, from where Linux chooses ports by itself.
pub(crate) const SERVICES_MAX: u16 = 20;
const FIRST_PORT_BASE: u16 = 9_000;
const PORTS_PER_SERVICE: u16 = 1_000;
/// A user's name may have 31 bytes, of which the prefix takes 14.
const SHORT_NAME_MAX_BYTES: usize = 17;
