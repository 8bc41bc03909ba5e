//! The file that describes a service, for the agent, `dev` and `setup` (docs/configuration.md).

use std::ffi::OsString;
use std::num::{NonZeroU8, NonZeroU16, NonZeroUsize};
use std::path::{Path, PathBuf};

use http::uri::Authority;
use mandoline::http::key::KeyFrom;
use mandoline_cli_support::job_file::ServiceJob;
use mandoline_config_values::text::Text;
use mandoline_config_values::units::HumanDuration;
use mandoline_config_values::yaml_file;
use mandoline_core::spec::{Consistency, JobSpec};
use mandoline_core::task::Address;
use mandoline_core::user_error::UserError;
use mandoline_upstream::health_check::HealthCheck;
use mandoline_upstream::session_cookie::SessionCookie;
use serde::de::{Deserializer, Error as _};
use serde::{Deserialize, Serialize};

use crate::child::port::with_port;
use crate::command_words::CommandWords;
use crate::gate::options::{check_finish_within, check_key};
use crate::hook_target::HookTarget;

/// A server with its job and its key.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// The job.
    #[serde(deserialize_with = "job_spec")]
    pub job: JobSpec,
    key: Option<Text<KeyFrom>>,
    /// The cookie that proxies give to new visitors, and that is the key.
    pub session_cookie: Option<SessionCookie>,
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
    pub(crate) finish_within: Option<HumanDuration>,
    pub(crate) max_keys: Option<NonZeroUsize>,
    /// Whether proxies draw a key for a request without one.
    #[serde(default)]
    pub new_key: bool,
    /// The requests that are for this service, if it shares its hosts. Only `setup` reads this.
    pub route: Option<ServiceRoute>,
    /// The other settings that only `setup` reads.
    pub each_host: Option<HostSettings>,
}

/// The host names and paths of a service, as in the proxy's routes. An empty list matches all.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServiceRoute {
    /// The host names.
    pub host: Vec<String>,
    /// The paths.
    pub path: Vec<String>,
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
    /// The certificate with which the proxy serves HTTPS.
    pub certificate: Option<PublicCertificate>,
    /// The networks of the load balancers whose forwarding headers the proxy trusts.
    #[serde(default)]
    pub load_balancer: Vec<String>,
}

/// The files of a certificate on a host, which another program renews.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublicCertificate {
    /// The certificate with its intermediates.
    pub chain: PathBuf,
    /// Its private key.
    pub key: PathBuf,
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

    /// Returns the place of the key in a request, for gates and proxies.
    pub fn key(&self) -> &KeyFrom {
        let own = self.key.as_ref().map(|Text(key)| key);
        let cookie = self.session_cookie.as_ref().map(SessionCookie::key);
        own.or(cookie).expect("the file was checked")
    }

    /// Returns true if the server has a hook.
    pub const fn has_hook(&self) -> bool {
        self.hook.is_some()
    }

    /// Returns true if the keys are browser sessions that cannot move.
    pub const fn keeps_sessions(&self) -> bool {
        self.session_cookie.is_some() && !self.has_hook() && !self.linked
    }

    /// Returns true if only the servers' memory has the state of keys.
    pub const fn has_only_copy(&self) -> bool {
        (self.carry || self.linked || self.keeps_sessions()) && !self.store
    }

    /// Returns true if the file has a field that 0.1.0 would refuse.
    pub fn has_fields_of_0_1_1(&self) -> bool {
        let is_for_hosts =
            |it: &HostSettings| it.certificate.is_some() || !it.load_balancer.is_empty();
        self.session_cookie.is_some()
            || self.linked
            || self.pause_sockets
            || self.store
            || self.finish_within.is_some()
            || self.max_keys.is_some()
            || self.route.is_some()
            || self.each_host.as_ref().is_some_and(is_for_hosts)
    }

    /// Returns the command for a server at this address, with its port in place of `{port}`.
    pub fn command_at(&self, address: &Address) -> Vec<OsString> {
        with_port(&self.command(), address)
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

    /// Refuses a linked service, for the agent.
    pub(crate) fn check_gated(&self) -> Result<(), UserError> {
        if !self.linked {
            return Ok(());
        }
        Err(UserError::new("`mandoline agent` cannot run a linked service")
            .because("it puts each server behind a gate, but a linked program registers itself")
            .try_this("start the program directly, with the environment variables in docs/configuration.md, or try it with `mandoline dev --service FILE`"))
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
            ("finish_within", self.finish_within.is_some()),
            ("max_keys", self.max_keys.is_some()),
        ])
    }

    fn check(&self) -> Result<(), UserError> {
        if self.key.is_none() && self.session_cookie.is_none() {
            return Err(UserError::new("the field \"key\" is missing")
                .try_this("key: path:0, or for browser sessions session_cookie: server"));
        }
        if self.linked {
            self.check_linked()?;
        } else {
            check_key(self.key(), self.hook.is_some())?;
        }
        check_finish_within("finish_within", self.finish_within)?;

        let (need, why) = if self.session_cookie.is_some() && (self.key.is_some() || self.new_key) {
            ("session_cookie goes without key and new_key", "the cookie is the key")
        } else if self.keeps_sessions() && self.job.consistency != Consistency::Exclusive {
            (
                "session_cookie needs an exclusive job, or a hook",
                "a move waits for a live session only in an exclusive job",
            )
        } else if self.new_key && !self.key().is_whole() {
            ("new_key needs a key without a group", "the server takes the whole key as its id")
        } else if self.store && self.job.consistency != Consistency::Exclusive {
            ("store needs an exclusive job", "only one server may have a key's state")
        } else if self.store && !self.linked && self.hook.is_none() {
            ("store needs a hook", "the gate reads and writes each key's state at the hook's path")
        } else if self.store {
            // It includes `carry`, and an idle key is loaded again.
            return Ok(());
        } else if self.carry && self.hook.is_none() {
            ("carry needs a hook", "the gate reads and writes each key's state at the hook's path")
        } else if self.pause_sockets && !self.carry {
            ("pause_sockets needs carry", "sockets pause while their key's state is copied")
        } else if self.carry && self.idle_after.is_none() {
            (
                "carry needs idle_after, such as 24h",
                "without a store, evicting an idle key loses its state",
            )
        } else if self.carry && self.job.consistency != Consistency::Exclusive {
            ("carry needs an exclusive job", "the next server has to wait for a key's state")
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
            ("job: a, key: host, session_cookie: s", "the cookie is the key"),
            ("job: {name: a, consistency: affinity}, session_cookie: s", "an exclusive job"),
            ("job: a, session_cookie: s, finish_within: 2d", "give 1s to 24h"),
            ("job: a, key: host, each_host: {certificate: {chain: /a}}", "\"key\" is missing"),
            ("job: a, key: host, max_keys: 0", "max_keys"),
            ("job: a, key: host, each_host: {servers: 0}", "servers"),
        ] {
            let error = parse(fields).unwrap_err().line();
            assert!(error.starts_with("a.yaml") && error.contains(expected), "{error}");
        }
    }
}
