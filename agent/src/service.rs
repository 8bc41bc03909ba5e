//! The file that describes a service, for the agent, `dev` and `setup` (docs/service-file.md).

use std::ffi::OsString;
use std::num::{NonZeroU8, NonZeroU16, NonZeroUsize};
use std::path::{Path, PathBuf};

use http::uri::Authority;
use mandoline::http::key::KeyFrom;
use mandoline_cli_support::job_file::ServiceJob;
use mandoline_config_values::text::{Text, from_text};
use mandoline_config_values::units::HumanDuration;
use mandoline_config_values::yaml_file;
use mandoline_core::spec::{Consistency, JobSpec};
use mandoline_core::user_error::UserError;
use mandoline_upstream::health_check::HealthCheck;
use serde::Deserialize;
use serde::de::{Deserializer, Error as _};

use crate::command_words::CommandWords;
use crate::gate::hook::HookTarget;
use crate::gate::options::check_key;

/// A server with its job and its key.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// The job.
    #[serde(deserialize_with = "job_spec")]
    pub job: JobSpec,
    /// The place of the key in a request, for gates and proxies.
    #[serde(deserialize_with = "from_text")]
    pub key: KeyFrom,
    pub(crate) command: CommandWords,
    /// Whether the server links the library, and so runs without a gate.
    #[serde(default)]
    pub linked: bool,
    pub(crate) hook: Option<Text<HookTarget>>,
    pub(crate) health: Option<Text<HealthCheck>>,
    pub(crate) host_header: Option<Text<Authority>>,
    /// Whether memory moves along with its keys.
    #[serde(default)]
    pub carry: bool,
    #[serde(default)]
    pub(crate) pause_sockets: bool,
    /// Whether the state of keys is saved in a database.
    #[serde(default)]
    pub store: bool,
    pub(crate) idle_after: Option<HumanDuration>,
    pub(crate) max_keys: Option<NonZeroUsize>,
    /// Whether proxies draw a key for a request without one.
    #[serde(default)]
    pub new_key: bool,
    /// The settings that only `setup` reads.
    pub each_host: Option<HostSettings>,
}

/// How a service runs on each host.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostSettings {
    /// The working directory of the servers.
    pub directory: Option<PathBuf>,
    /// The number of servers.
    pub servers: Option<NonZeroU8>,
    /// The proxy's port.
    pub port: Option<NonZeroU16>,
}

impl Service {
    /// Reads a file, and checks that its fields fit each other.
    pub fn read(path: &Path) -> Result<Self, UserError> {
        Self::parse(&yaml_file::read_text(path)?, &path.display().to_string())
    }

    /// Reads the text of the file `name`.
    pub fn parse(text: &str, name: &str) -> Result<Self, UserError> {
        let service: Self = yaml_file::parse(text, name)?;
        service.check().map_err(|error| error.at(name))?;
        Ok(service)
    }

    /// Returns the program and its arguments.
    pub fn command(&self) -> Vec<OsString> {
        self.command.words.iter().map(OsString::from).collect()
    }

    /// Returns a line about what the file probably does not mean. `path` is that of the file.
    pub fn warning(&self, path: &Path) -> Option<String> {
        self.command.warning.map(|warning| format!("{}: command: {warning}", path.display()))
    }

    /// Returns the servers' working directory on hosts.
    pub fn directory(&self) -> PathBuf {
        let given = self.each_host.as_ref().and_then(|settings| settings.directory.clone());
        given.unwrap_or_else(|| format!("/opt/{}", self.job.name).into())
    }

    /// Refuses a linked service, for a subcommand that starts gates.
    pub fn check_gated(&self, subcommand: &str) -> Result<(), UserError> {
        if !self.linked {
            return Ok(());
        }
        Err(UserError::new(format!("`mandoline {subcommand}` cannot run a linked service"))
            .because("it puts each server behind a gate, but a linked program registers itself")
            .try_this("start the program directly, with the variables of docs/environment.md, or try it with `mandoline dev --service FILE`"))
    }

    /// Refuses the fields that only a gate reads.
    pub fn check_linked(&self) -> Result<(), UserError> {
        refuse_gate_options(&[
            ("hook", self.hook.is_some()),
            ("health", self.health.is_some()),
            ("host_header", self.host_header.is_some()),
            ("carry", self.carry),
            ("pause_sockets", self.pause_sockets),
            ("idle_after", self.idle_after.is_some()),
            ("max_keys", self.max_keys.is_some()),
        ])
    }

    fn check(&self) -> Result<(), UserError> {
        if self.linked {
            self.check_linked()?;
        } else {
            check_key(&self.key, self.hook.is_some())?;
        }
        let (need, why) = if self.new_key && !self.key.is_whole() {
            ("new_key needs a key without a group", "the server takes the whole key as its id")
        } else if self.store && self.job.consistency != Consistency::Exclusive {
            ("store needs an exclusive job", "only one server may have a key's state")
        } else if self.store && !self.linked && self.hook.is_none() {
            ("store needs a hook", "the server gives and takes its memory at the hook's path")
        } else if self.store {
            // It includes `carry`, and an idle key is loaded again.
            return Ok(());
        } else if self.carry && self.hook.is_none() {
            ("carry needs a hook", "the server gives and takes its memory at the hook's path")
        } else if self.pause_sockets && !self.carry {
            ("pause_sockets needs carry", "sockets pause while their key's memory is copied")
        } else if self.carry && self.idle_after.is_none() {
            ("carry needs idle_after, such as 24h", "a server without a store loses an idle key")
        } else if self.carry && self.job.consistency != Consistency::Exclusive {
            ("carry needs an exclusive job", "the next server has to wait for a key's memory")
        } else {
            return Ok(());
        };
        Err(UserError::new(need).because(why))
    }
}

/// Fails if a linked program has one of these options. Each is a name, and whether it is given.
pub fn refuse_gate_options(options: &[(&str, bool)]) -> Result<(), UserError> {
    let Some((name, _)) = options.iter().find(|(_, is_given)| *is_given) else { return Ok(()) };
    Err(UserError::new(format!("{name} needs a gate, and a linked program has none"))
        .because("the library itself sends the program's heartbeats and moves its state")
        .try_this(format!("remove {name}")))
}

fn job_spec<'de, D: Deserializer<'de>>(from: D) -> Result<JobSpec, D::Error> {
    ServiceJob::deserialize(from)?.into_spec().map_err(|error| D::Error::custom(error.line()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(fields: &str) -> Result<Service, UserError> {
        Service::parse(&format!("{{command: run, {fields}}}"), "a.yaml")
    }

    #[test]
    fn the_job_is_exclusive_unless_the_file_says_otherwise() {
        for (job, expected) in [
            ("a", Consistency::Exclusive),
            ("{name: a, lease: 9s}", Consistency::Exclusive),
            ("{name: a, consistency: affinity}", Consistency::Affinity),
        ] {
            assert_eq!(parse(&format!("key: host, job: {job}")).unwrap().job.consistency, expected);
        }
    }

    #[test]
    fn a_mistake_is_named_with_its_file() {
        for (fields, expected) in [
            ("job: a", "\"key\" is missing"),
            ("job: a, key: host, hok: /h", "did you mean \"hook\""),
            ("job: {name: a, leese: 9s}, key: host", "did you mean \"lease\""),
            ("job: a, key: json(/id)", "it reads no bodies"),
            ("job: a, key: host, hook: h", "give a plain path"),
            ("job: a, key: host, carry: true", "needs a hook"),
            ("job: a, key: host, carry: true, hook: /h", "needs idle_after"),
            ("job: a, key: host, pause_sockets: true", "needs carry"),
            ("job: a, key: host, store: true", "store needs a hook"),
            ("job: {name: a, consistency: affinity}, key: host, store: true", "an exclusive job"),
            ("job: a, key: host, max_keys: 0", "max_keys"),
            ("job: a, key: host, each_host: {servers: 0}", "servers"),
        ] {
            let error = parse(fields).unwrap_err().line();
            assert!(error.starts_with("a.yaml") && error.contains(expected), "{error}");
        }
    }
}
