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
use mandoline_core::model::name::JobName;
use mandoline_core::model::spec::JobSpec;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_core::owner::remembered::REMEMBER_MIN;
use mandoline_upstream::health_check::HealthCheck;
use mandoline_upstream::session_cookie::SessionCookie;
use serde::de::{Deserializer, Error as _};
use serde::{Deserialize, Serialize};

use crate::child::port::with_endpoint;
use crate::command_words::CommandWords;
use crate::gate::config::{
    LimitOptions, check_can_expire, check_finish_within, check_key, read_lifetime,
};
use crate::hook_target::HookTarget;
use crate::state_policy::{ServerKind, Spelling, StateOptions, StateSetting};

/// A server with its job and its key.
#[derive(Debug)]
pub struct Service {
    /// The job.
    pub job: JobSpec,
    key: KeyFrom,
    /// The cookie that proxies give to new visitors, and that is the key.
    pub session_cookie: Option<SessionCookie>,
    /// Whether proxies draw a key for a request without one.
    pub new_key: bool,
    /// Whether proxies repeat the requests that have an `Idempotency-Key`.
    pub idempotency_keys: bool,
    /// The other services whose tasks it may call. Only `setup` reads this.
    pub calls: Vec<JobName>,
    command: CommandWords,
    /// Whether the servers have gates, and what happens to their state.
    pub kind: ServerKind,
    pub(crate) gate: GateSettings,
    /// The requests that are for this service, if it shares its hosts. Only `setup` reads this.
    pub route: Option<ServiceRoute>,
    /// The other settings that only `setup` reads.
    pub each_host: Option<HostSettings>,
}

/// The fields that configure a gate, as the file has them, because flags may override each one.
#[derive(Debug)]
pub(crate) struct GateSettings {
    pub(crate) health: Option<HealthCheck>,
    pub(crate) host_header: Option<Authority>,
    state: StateOptions,
    limits: LimitOptions,
}

/// The settings of a gate that a service file has. Flags override them.
#[derive(Debug, Default)]
pub(crate) struct GateFields {
    pub(crate) key: Option<KeyFrom>,
    pub(crate) session_cookie: Option<SessionCookie>,
    pub(crate) state: StateOptions,
    pub(crate) limits: LimitOptions,
    pub(crate) idempotency_keys: bool,
}

/// The file, before its fields are checked against each other.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServiceFile {
    #[serde(deserialize_with = "job_spec")]
    job: JobSpec,
    key: Option<Text<KeyFrom>>,
    session_cookie: Option<SessionCookie>,
    command: CommandWords,
    #[serde(default)]
    linked: bool,
    hook: Option<Text<HookTarget>>,
    health: Option<Text<HealthCheck>>,
    host_header: Option<Text<Authority>>,
    #[serde(default)]
    carry: bool,
    pause_sockets: Option<bool>,
    #[serde(default)]
    store: bool,
    state: Option<StateSetting>,
    idle_after: Option<HumanDuration>,
    expire_after: Option<HumanDuration>,
    finish_within: Option<HumanDuration>,
    max_keys: Option<NonZeroUsize>,
    #[serde(default)]
    new_key: bool,
    #[serde(default)]
    idempotency_keys: bool,
    #[serde(default)]
    calls: Vec<Text<JobName>>,
    route: Option<ServiceRoute>,
    each_host: Option<HostSettings>,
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
        let file: ServiceFile = yaml_file::parse(text, name)?;
        file.into_service().map_err(|error| error.at(name))
    }

    /// Fails if the service would lose state in its job. Reading a file does not check that,
    /// because flags may complete the file, and a stored folder of `setup` has to open.
    pub fn check_job(&self) -> Result<(), UserError> {
        self.kind.check_job(self.job.consistency)
    }

    /// Returns the place of the key in a request, for gates and proxies.
    pub const fn key(&self) -> &KeyFrom {
        &self.key
    }

    /// Returns the command for a server at this address, with its port in place of `{port}`.
    pub fn command_at(&self, address: &Address) -> Vec<OsString> {
        with_endpoint(&self.command(), &address.clone().into())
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

    /// Fails for a linked service, which the agent cannot run.
    pub(crate) fn check_is_gated(&self) -> Result<(), UserError> {
        if self.kind.is_linked() {
            return Err(UserError::new("`mandoline agent` cannot run a linked service")
                .because("it puts each server behind a gate, but a linked program registers itself")
                .try_this("start the program directly, with the environment variables in docs/configuration.md, or try it with `mandoline dev --service FILE`"));
        }
        Ok(())
    }

    /// Returns the settings for a gate.
    pub(crate) fn gate_fields(&self) -> GateFields {
        GateFields {
            key: Some(self.key.clone()),
            session_cookie: self.session_cookie.clone(),
            state: self.gate.state.clone(),
            limits: self.gate.limits,
            idempotency_keys: self.idempotency_keys,
        }
    }

    /// Returns the kind of the service if it runs without gates, given --carry and --store.
    /// Refuses the fields that only a gate reads.
    pub fn as_linked(&self, carry: bool, store: bool) -> Result<ServerKind, UserError> {
        self.gate.refuse_all()?;
        let fields = &self.gate.state;
        Ok(ServerKind::linked(carry || fields.carry, store || fields.store))
    }
}

impl GateSettings {
    fn refuse_all(&self) -> Result<(), UserError> {
        let Self { health, host_header, state, limits } = self;
        refuse_gate_options(&[
            ("hook", state.hook.is_some()),
            ("health", health.is_some()),
            ("host_header", host_header.is_some()),
            ("state", state.state.is_some()),
            ("pause_sockets", state.pause_sockets == Some(true)),
            ("idle_after", limits.idle_after.is_some()),
            ("expire_after", limits.lifetime.is_some()),
            ("finish_within", limits.finish_within.is_some()),
            ("max_keys", limits.max_keys.is_some()),
        ])
    }
}

impl ServiceFile {
    fn into_service(self) -> Result<Service, UserError> {
        let key = self.find_key()?;
        let Self { carry, pause_sockets, store, finish_within, idle_after, max_keys, .. } = self;
        let lifetime = read_lifetime("expire_after", self.expire_after)?;
        if self.idempotency_keys {
            check_ids_outlive_repeats(self.expire_after)?;
        }
        let gate = GateSettings {
            health: self.health.map(|Text(check)| check),
            host_header: self.host_header.map(|Text(host)| host),
            state: StateOptions {
                hook: self.hook.map(|it| it.0),
                carry,
                pause_sockets,
                store,
                state: self.state,
            },
            limits: LimitOptions { finish_within, idle_after, max_keys, lifetime },
        };

        let kind = if self.linked {
            gate.refuse_all()?;
            ServerKind::linked(carry, store)
        } else {
            check_key(&key, gate.state.hook.is_some())?;
            check_finish_within("finish_within", finish_within)?;
            let has_cookie = self.session_cookie.is_some();
            let policy = gate.state.clone().into_policy(has_cookie, Spelling::Fields)?;
            if lifetime.is_some() {
                check_can_expire("expire_after", &policy)?;
            }
            ServerKind::Gated(policy)
        };

        Ok(Service {
            job: self.job,
            key,
            session_cookie: self.session_cookie,
            new_key: self.new_key,
            idempotency_keys: self.idempotency_keys,
            calls: self.calls.into_iter().map(|Text(job)| job).collect(),
            command: self.command,
            kind,
            gate,
            route: self.route,
            each_host: self.each_host,
        })
    }

    fn find_key(&self) -> Result<KeyFrom, UserError> {
        match (&self.key, &self.session_cookie) {
            (None, None) => Err(UserError::new("the field \"key\" is missing")
                .try_this("key: path:0, or for browser sessions session_cookie: server")),
            (None, Some(cookie)) if !self.new_key => Ok(cookie.key().clone()),
            (_, Some(_)) => Err(UserError::new("session_cookie goes without key and new_key")
                .because("the cookie is the key")),
            (Some(Text(key)), None) if self.new_key && !key.is_whole() => {
                Err(UserError::new("new_key needs a key without a group")
                    .because("the server takes the whole key as its id"))
            }
            (Some(Text(key)), None) => Ok(key.clone()),
        }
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

/// Checks the lifetime of a service whose proxy repeats the requests that have an id.
pub fn check_ids_outlive_repeats(expire_after: Option<HumanDuration>) -> Result<(), UserError> {
    let Some(lifetime) = expire_after.filter(|it| it.0 < REMEMBER_MIN) else { return Ok(()) };
    Err(UserError::new(format!("state expires after {lifetime}, and the proxy repeats requests"))
        .because("a state takes its request ids along, so a repeated request could count twice")
        .try_this(format!("let state last for at least {}", HumanDuration(REMEMBER_MIN))))
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::spec::Consistency;

    use super::*;

    fn parse(fields: &str) -> Result<Service, UserError> {
        let service = Service::parse(&format!("{{command: run, {fields}}}"), "a.yaml")?;
        service.check_job().map_err(|error| error.at("a.yaml"))?;
        Ok(service)
    }

    #[test]
    fn the_job_is_exclusive_unless_the_file_says_otherwise() {
        for (job, expected) in [
            ("a", Consistency::Exclusive),
            ("{name: a, lease: 9s}", Consistency::Exclusive),
            ("{name: a, consistency: affinity}, state: rebuild", Consistency::Affinity),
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
            ("job: a, key: host, hook: /h, expire_after: 0s", "1 second to 100 years"),
            (
                "job: a, key: host, hook: /h, expire_after: 2s, idempotency_keys: true",
                "at least 5m",
            ),
            ("job: a, key: host, expire_after: 30d", "expire_after needs a hook"),
            ("job: a, key: host, linked: true, expire_after: 30d", "expire_after"),
            ("job: a, key: host, pause_sockets: true", "needs carry"),
            ("job: a, key: host, store: true", "store needs a hook"),
            (
                "job: {name: a, consistency: affinity}, key: host, hook: /h, store: true",
                "an exclusive job",
            ),
            (
                "job: {name: a, consistency: affinity}, key: host, linked: true, store: true",
                "an exclusive job",
            ),
            ("job: a, key: host, session_cookie: s", "the cookie is the key"),
            ("job: {name: a, consistency: affinity}, session_cookie: s", "an exclusive job"),
            ("job: a, session_cookie: s, finish_within: 2d", "give 1s to 24h"),
            ("job: a, key: host, each_host: {certificate: {chain: /a}}", "\"key\" is missing"),
            ("job: {name: a, consistency: affinity}, key: host", "`state: rebuild`"),
            ("job: a, key: host, state: cache", "rebuild"),
            ("job: a, key: host, max_keys: 0", "max_keys"),
            ("job: a, key: host, each_host: {servers: 0}", "servers"),
        ] {
            let error = parse(fields).unwrap_err().line();
            assert!(error.starts_with("a.yaml") && error.contains(expected), "{error}");
        }
    }
}
