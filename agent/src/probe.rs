//! The chart's probes of a gate, as a command that asks the agent's admin port.
//!
//! A gate's image brings its own program, so the chart cannot know the version. An agent
//! before 0.1.1 may have no admin port, and would never pass a probe by HTTP. So the chart runs
//! `mandoline --version probe PATH`: that program prints its version and passes.

use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::health_check::HealthCheck;

/// Asks the agent of this container, and fails unless it answers with 200
#[derive(Debug, Args)]
pub struct ProbeArgs {
    /// /readyz or /livez
    path: HealthCheck,
    /// The agent's --admin
    #[arg(long, env = "MANDOLINE_AGENT_ADMIN", value_name = "IP:PORT")]
    admin: SocketAddr,
}

impl ProbeArgs {
    /// Removes the `--version` that is meant only for earlier programs from a command line.
    pub fn strip_version_flag(args: &mut Vec<OsString>) {
        if args.get(1..3).is_some_and(|words| words == ["--version", "probe"]) {
            args.remove(1);
        }
    }

    /// Asks once.
    pub async fn run(self) -> Result<ExitCode, UserError> {
        let Self { path, mut admin } = self;
        match &mut admin {
            SocketAddr::V4(any) if any.ip().is_unspecified() => any.set_ip(Ipv4Addr::LOCALHOST),
            SocketAddr::V6(any) if any.ip().is_unspecified() => any.set_ip(Ipv6Addr::LOCALHOST),
            _ => {}
        }
        let failed = || UserError::new(format!("the agent at {admin} fails the probe {path}"));
        let address = admin.to_string().parse().map_err(|error| failed().because(error))?;
        let outcome = path.probe(&address, TIMEOUT).await;
        outcome.map_err(|why| failed().because(why).try_this("read the agent's log"))?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Below the probes' `timeoutSeconds`, so that the pod's events show the cause.
const TIMEOUT: Duration = Duration::from_secs(4);
