//! The options for the user's own server, from flags and from a service file.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{ArgGroup, Args, ValueEnum as _};
use mandoline_agent::check_gate_words;
use mandoline_agent::service::{Service, check_ids_outlive_repeats, refuse_gate_options};
use mandoline_agent::state_policy::{ServerKind, StateSetting, StoreUse};
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::spec::{Consistency, JobSpec};
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::session_cookie::SessionCookie;

use crate::dev::own_server::store::DEFAULT_FILE;
use crate::dev::proxy::DevRoute;
use crate::dev::{DevArgs, parse_key, with_short_rounds};

/// The heading of these options in `--help`.
pub(in crate::dev) const OWN_SERVER_HEADING: &str = "Your own server";

/// The user's own server.
#[derive(Debug, Args)]
#[command(next_help_heading = OWN_SERVER_HEADING)]
#[command(group = ArgGroup::new("own_server").args(["command", "service"]).multiple(true)
    .conflicts_with_all(["load", "replay", "rate", "json", "add_task_at", "drain_task_at"]))]
pub(crate) struct OwnServerArgs {
    /// A service file: YAML with the job, key, command, hook and health check. Flags override the
    /// file
    #[arg(long, value_name = "FILE")]
    pub(crate) service: Option<PathBuf>,
    /// Shard browser sessions, in place of --key. The proxy gives each new visitor a cookie of this
    /// name, which your server must not use itself. Without --hook, a session stays on its server
    /// while it is in use
    #[arg(long, value_name = "NAME", requires = "own_server", conflicts_with_all = ["key", "new_key"])]
    pub(crate) session_cookie: Option<SessionCookie>,
    /// Run without gates, for a service that links the library and reads its settings from the
    /// environment. With --key, a proxy runs too
    #[arg(long, requires = "own_server")]
    linked: bool,
    /// The SQLite file or PostgreSQL URL in which the state of a `Keyed<T>` or of a hook's handlers
    /// is saved. With this option, a hook must have those handlers [default: mandoline-dev.sqlite]
    #[arg(long, value_name = "FILE|URL", requires = "own_server")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = DEFAULT_FILE)]
    store: Option<PathBuf>,
    /// The hook: a path on your server at which the gate fetches, installs and evicts keys. Without
    /// one, balancing leaves each key at its server until the key is idle
    #[arg(long, value_name = "/PATH", requires = "own_server")]
    hook: Option<String>,
    /// Say that the gates need not look after the servers' state, so that keys move freely
    #[arg(long, value_enum, value_name = "HOW", requires = "own_server")]
    state: Option<StateSetting>,
    /// A path at which a healthy server responds with 2xx [default: the server only has to accept
    /// connections]
    #[arg(long, value_name = "/PATH", requires = "own_server")]
    health: Option<String>,
    /// Keep state only in memory, and copy it to the next server when its key moves
    #[arg(long, requires = "own_server")]
    carry: bool,
    /// With --carry, copy a key's state before closing its WebSockets and event streams [default:
    /// true]
    #[arg(long, value_name = "BOOL", requires = "own_server", hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pause_sockets: Option<bool>,
    /// Delete a key's state once it has not changed for this long, such as 30d [default: never]
    #[arg(long, value_name = "DURATION", requires = "own_server")]
    expire_after: Option<HumanDuration>,
    /// Give each request that has no key a random one, in the header Mandoline-New-Key
    #[arg(long, requires = "own_server")]
    new_key: bool,
    /// Let the proxy repeat a request with an Idempotency-Key after a crash, because your server
    /// remembers those ids
    #[arg(long, requires = "own_server")]
    idempotency_keys: bool,
    /// Keep moving all keys between the servers, to test whether their state survives a move
    #[arg(long, requires = "own_server")]
    pub(super) shuffle: bool,
    /// The command that starts your server
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl OwnServerArgs {
    /// Returns true if the user has named a server.
    pub(crate) const fn is_given(&self) -> bool {
        self.service.is_some() || !self.command.is_empty()
    }

    /// Returns the proxy's route. `key` is the value of --key.
    fn route(
        &self,
        key: Option<&str>,
        service: Option<&Service>,
    ) -> Result<Option<DevRoute>, UserError> {
        let (key, session_cookie) = match (key, &self.session_cookie, service) {
            (Some(key), _, _) => (parse_key(key)?, None),
            (None, Some(cookie), _) => (cookie.key().clone(), Some(cookie.clone())),
            (None, None, Some(service)) => (service.key().clone(), service.session_cookie.clone()),
            (None, None, None) => return Ok(None),
        };
        let new_key = self.new_key || service.is_some_and(|it| it.new_key);
        let idempotency_keys =
            self.idempotency_keys || service.is_some_and(|it| it.idempotency_keys);
        if idempotency_keys {
            check_ids_outlive_repeats(self.expire_after)?;
        }
        Ok(Some(DevRoute { key, new_key, idempotency_keys, session_cookie }))
    }

    fn gated_launch(
        &self,
        spec: &JobSpec,
        route: Option<&DevRoute>,
    ) -> Result<(Launch, ServerKind), UserError> {
        let route = route.ok_or_else(|| {
            UserError::new("--key is missing")
                .because("it says which requests belong to the same server")
                .try_this("--key path:0 for /KEY/.., --key query:room or --key header:x-user. For browser sessions, give --session-cookie server. For a program that links the library, give --linked")
        })?;
        let agent_words = self.agent_words(spec, route);
        // Otherwise each gate would print the same error.
        let policy = check_gate_words(&agent_words)?;
        Ok((Launch::Gated { agent_words }, ServerKind::Gated(policy)))
    }

    fn linked_launch(&self, service: Option<&Service>) -> Result<(Launch, ServerKind), UserError> {
        refuse_gate_options(&[
            ("--hook", self.hook.is_some()),
            ("--health", self.health.is_some()),
            ("--state", self.state.is_some()),
            ("--pause-sockets", self.pause_sockets.is_some()),
            ("--expire-after", self.expire_after.is_some()),
        ])?;
        let (carry, store) = (self.carry, self.store.is_some());
        let kind = match service.zip(self.service.as_ref()) {
            Some((service, file)) => {
                service.as_linked(carry, store).map_err(|error| error.at(file.display()))?
            }
            None => ServerKind::linked(carry, store),
        };
        let command = match service {
            Some(service) if self.command.is_empty() => service.command(),
            _ => self.command.clone(),
        };
        Ok((Launch::Linked { command }, kind))
    }

    /// Returns the last arguments of each agent.
    fn agent_words(&self, spec: &JobSpec, route: &DevRoute) -> Vec<OsString> {
        let key = match &route.session_cookie {
            Some(cookie) => format!("--session-cookie={cookie}"),
            None => format!("--key={}", route.key),
        };
        let mut options = vec![format!("--job={}", spec.name), key];
        options.extend(self.hook.iter().map(|path| format!("--hook={path}")));
        options.extend(self.health.iter().map(|path| format!("--health={path}")));
        let state = self.state.and_then(|state| state.to_possible_value());
        options.extend(state.map(|state| format!("--state={}", state.get_name())));
        options.extend(self.carry.then(|| "--carry".to_owned()));
        options.extend(self.store.is_some().then(|| "--store".to_owned()));
        options.extend(self.pause_sockets.map(|pauses| format!("--pause-sockets={pauses}")));
        options.extend(self.expire_after.map(|lifetime| format!("--expire-after={lifetime}")));
        let mut words: Vec<OsString> = options.into_iter().map(OsString::from).collect();
        if let Some(file) = &self.service {
            words.extend(["--service".into(), file.into()]);
        }
        words.push("--".into());
        words.extend_from_slice(&self.command);
        words
    }
}

/// How each task starts.
#[derive(Clone)]
pub(super) enum Launch {
    /// An agent runs the server behind its gate.
    Gated { agent_words: Vec<OsString> },
    /// The server links the library, and registers itself.
    Linked { command: Vec<OsString> },
}

/// The checked settings of the job, the proxy and the tasks.
pub(super) struct OwnServer {
    pub(super) spec: JobSpec,
    /// Only a linked program may have none, because it finds the key in a request itself.
    pub(super) route: Option<DevRoute>,
    pub(super) launch: Launch,
    pub(super) kind: ServerKind,
    /// The SQLite file or the PostgreSQL URL, if the servers may use a store.
    pub(super) store: Option<PathBuf>,
}

impl OwnServer {
    pub(super) fn new(args: &DevArgs) -> Result<Self, UserError> {
        let flags = &args.own_server;
        let service = flags.service.as_deref().map(Service::read).transpose()?;
        let service = service.as_ref();
        if let Some(warning) =
            service.zip(flags.service.as_deref()).and_then(|(it, path)| it.warning(path))
        {
            eprintln!("warning: {warning}");
        }
        let route = flags.route(args.key.as_deref(), service)?;
        let spec = args.job.spec(service.map_or_else(default_spec, |it| it.job.clone()))?;
        if flags.shuffle && (args.tasks < 2 || spec.local_disks.is_some()) {
            return Err(UserError::new("--shuffle cannot move any key")
                .because("it needs two tasks or more, and a job without local_disks"));
        }

        let (launch, kind) = if flags.linked || service.is_some_and(|it| it.kind.is_linked()) {
            flags.linked_launch(service)?
        } else {
            flags.gated_launch(&spec, route.as_ref())?
        };
        kind.check_job(spec.consistency)?;
        let store_file = || flags.store.clone().unwrap_or_else(|| DEFAULT_FILE.into());
        let store = (kind.store_use() != StoreUse::No).then(store_file);
        if route.is_none() && (flags.new_key || flags.idempotency_keys || args.listen.is_some()) {
            return Err(UserError::new("--listen, --new-key and --idempotency-keys need --key")
                .because("they are options of the proxy, which runs only if it can find the key")
                .try_this("add the key that your program uses, such as --key path:1"));
        }
        Ok(Self { spec, route, launch, kind, store })
    }
}

fn default_spec() -> JobSpec {
    let spec = JobSpec::new("app".parse().expect("app is a name"));
    with_short_rounds(JobSpec { consistency: Consistency::Exclusive, ..spec })
}
