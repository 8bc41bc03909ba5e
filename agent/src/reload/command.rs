//! The command `mandoline reload`.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::process::ExitCode;

use clap::Args;
use mandoline_config_values::text::printable;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::user_error::UserError;

use crate::reload::connect::connect;
use crate::reload::socket::{ReloadOrder, ReloadReport};

/// Deploys a new version of the server behind a gate, and moves its keys over
///
/// The gate runs its command again, so that the new server starts on a new port beside the old one.
/// Once the new server is healthy, each key moves to it when the key's requests in flight have
/// finished. The old server saves the key's state in its hook, or, with --carry, the gate copies
/// the state across. Then the old server stops. No key leaves the machine.
///
/// In an exclusive job, a few active keys move first as a canary, for about 20 responses or 15 s.
/// Errors, broken bodies, dropped sockets and requests that hang count against the new server. With
/// a store, it also has to read a sample of the saved rows.
///
/// The old server keeps serving if the new one does not become healthy, exits, rejects a key's
/// state, or fails clearly more requests than the old one. The command then prints the last lines
/// of the new server's output, and exits with 1.
///
/// Run this command on the gate's machine, as the gate's user or as root. Ctrl-C does not cancel
/// the reload.
///
/// A service that links the library has no gate, so deploy it by a rolling restart.
///
/// Example: mandoline reload 127.0.0.1:9001
#[derive(Debug, Args)]
pub struct ReloadArgs {
    /// The gate's address, as given to its --gate. If you name several gates, they reload one after
    /// another, and the first failure stops the command
    #[arg(env = "MANDOLINE_GATE", value_name = "IP:PORT", value_parser = parse_gate, required = true)]
    gates: Vec<SocketAddr>,
    /// The version of the new server, which `mandoline status` shows [default: the old server's
    /// version]
    #[arg(long, env = "MANDOLINE_REVISION")]
    revision: Option<String>,
    /// Fail if the new server is not healthy within this time [default: the gate's
    /// --healthy-within, or else 1m]
    #[arg(long, value_name = "DURATION")]
    healthy_within: Option<HumanDuration>,
    /// Skip the canary: move all keys at once, however many of the new server's responses fail
    #[arg(long)]
    no_canary: bool,
    /// Reset the live sessions of the old version after this time, as for a security fix. It counts
    /// from the end of the canary, and also for the old servers of earlier reloads [default: the
    /// gate's --finish-within, which is also the most]
    #[arg(long, value_name = "DURATION")]
    finish_within: Option<HumanDuration>,
}

impl ReloadArgs {
    /// Reloads the gates.
    pub async fn run(self) -> Result<ExitCode, UserError> {
        for gate in &self.gates {
            let code = self.reload(*gate).await?;
            if code != ExitCode::SUCCESS {
                return Ok(code);
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Orders a reload, and prints the gate's reports until it has ended.
    async fn reload(&self, gate: SocketAddr) -> Result<ExitCode, UserError> {
        let prefix = if self.gates.len() > 1 { format!("{gate}: ") } else { String::new() };
        let mut connection = connect(gate).await?;
        let healthy_within = self.healthy_within.map(|it| it.0);
        let order = ReloadOrder {
            revision: self.revision.clone(),
            healthy_within,
            skips_canary: self.no_canary,
            finish_within: self.finish_within.map(|it| it.0),
        };
        // A gate that refuses this user closes early, and its report says why.
        connection.send(&order).await.ok();
        loop {
            let Ok(ReloadReport { text, exit_code }) = connection.receive().await else {
                let failure = UserError::new("the gate has ended during the reload");
                eprintln!("{}", failure.try_this("read its log"));
                return Ok(ExitCode::FAILURE);
            };
            let text = printable(&text);
            match exit_code {
                // A reader that has left is no reason for another exit code.
                None | Some(0) => drop(writeln!(io::stdout(), "{prefix}{text}")),
                Some(_) => eprintln!("{prefix}{text}"),
            }
            if let Some(code) = exit_code {
                return Ok(code.into());
            }
        }
    }
}

fn parse_gate(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse().map_err(|_| "give the IP address and port of --gate, such as 127.0.0.1:9001")
}
