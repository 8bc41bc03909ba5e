//! The options for the user's own server, from flags and from a service file.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{ArgGroup, Args};
use mandoline::http::key::KeyFrom;
use mandoline_agent::AgentArgs;
use mandoline_agent::service::Service;
use mandoline_core::spec::{Consistency, JobSpec};
use mandoline_core::user_error::UserError;

use crate::dev::{DevArgs, parse_key, with_short_rounds};

/// The user's own server.
#[derive(Debug, Args)]
#[command(next_help_heading = "Your own server")]
#[command(group = ArgGroup::new("own_server").args(["command", "service"]).multiple(true)
    .conflicts_with_all(["load", "replay", "rate", "json", "add_task_at", "drain_task_at"]))]
pub(crate) struct OwnServerArgs {
    /// A YAML file with the job, key, command, hook and health check; flags override it
    #[arg(long, value_name = "FILE")]
    service: Option<PathBuf>,
    /// The server's path for a POST with the keys that it has to store and forget
    #[arg(long, value_name = "/PATH", requires = "own_server")]
    hook: Option<String>,
    /// A path at which a healthy server answers 2xx [default: it accepts connections]
    #[arg(long, value_name = "/PATH", requires = "own_server")]
    health: Option<String>,
    /// Move the server's memory along with its keys, by GET and PUT at the hook's path; a key is
    /// forgotten after an idle day
    #[arg(long, requires = "own_server")]
    carry: bool,
    /// Give a request without a key a random one, in the header Mandoline-New-Key
    #[arg(long, requires = "own_server")]
    new_key: bool,
    /// Keep moving all keys, so that a missing or wrong hook shows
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

    /// Returns the last arguments of each agent.
    fn agent_words(&self, spec: &JobSpec, key: &KeyFrom) -> Vec<OsString> {
        let mut options = vec![format!("--job={}", spec.name), format!("--key={key}")];
        options.extend(self.hook.iter().map(|path| format!("--hook={path}")));
        options.extend(self.health.iter().map(|path| format!("--health={path}")));
        if self.carry {
            options.extend(["--carry", "--idle-after=24h"].map(String::from));
        }
        let mut words: Vec<OsString> = options.into_iter().map(OsString::from).collect();
        if let Some(file) = &self.service {
            words.extend(["--service".into(), file.into()]);
        }
        words.push("--".into());
        words.extend_from_slice(&self.command);
        words
    }
}

/// The checked settings of the job, the proxy and the gates.
pub(super) struct OwnServer {
    pub(super) spec: JobSpec,
    pub(super) key: KeyFrom,
    pub(super) new_key: bool,
    pub(super) carries: bool,
    pub(super) agent_words: Vec<OsString>,
}

impl OwnServer {
    pub(super) fn new(args: &DevArgs) -> Result<Self, UserError> {
        let flags = &args.own_server;
        let service = flags.service.as_deref().map(Service::read).transpose()?;
        let key = match (&args.key, &service) {
            (Some(key), _) => parse_key(key)?,
            (None, Some(service)) => service.key.clone(),
            (None, None) => {
                return Err(UserError::new("--key is missing")
                    .because("it says which requests belong to the same server")
                    .try_this(
                        "--key path:0 for /KEY/.., --key query:room or --key header:x-user",
                    ));
            }
        };
        let new_key = flags.new_key || service.as_ref().is_some_and(|it| it.new_key);
        let carries = flags.carry || service.as_ref().is_some_and(|it| it.carry);
        let spec = args.job.spec(service.map_or_else(default_spec, |it| it.job))?;
        if flags.shuffle && (args.tasks < 2 || spec.local_disks.is_some()) {
            return Err(UserError::new("--shuffle cannot move any key")
                .because("it needs two tasks or more, and a job without local_disks"));
        }

        let agent_words = flags.agent_words(&spec, &key);
        // Otherwise each gate would print the same error.
        AgentArgs::check_words(&[&["--gate=127.0.0.1:0".into()], &agent_words[..]].concat())?;
        Ok(Self { spec, key, new_key, carries, agent_words })
    }
}

fn default_spec() -> JobSpec {
    let spec = JobSpec::new("app".parse().expect("app is a name"));
    with_short_rounds(JobSpec { consistency: Consistency::Exclusive, ..spec })
}
