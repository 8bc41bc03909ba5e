//! The command `mandoline reload`.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::process::ExitCode;

use clap::Args;
use mandoline_config_values::text::printable;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::user_error::UserError;

use crate::reload::connect::connect;
use crate::reload::socket::{ReloadOrder, ReloadReport};

/// Replaces the server of a gate by a new version, key by key
///
/// The gate starts its command again, on a new port. Once the new server is healthy, each key
/// passes to it after its answers have ended: by the hook, or with its memory. Then the old server
/// stops. No key leaves the machine.
///
/// In an exclusive job a few active keys pass first, as a canary, for about 20 responses or 15 s.
///
/// If the new server does not become healthy, ends, refuses a key's memory or fails clearly more
/// often than the old one, the old one serves on. The command then prints the new server's last
/// lines, and exits with 1.
///
/// Run it on the gate's machine, as the gate's user or as root. Ctrl-C does not end the reload.
///
/// A program that links the library has no gate, so deploy it by a rolling restart.
///
/// Example: mandoline reload 127.0.0.1:9001
#[derive(Debug, Args)]
pub struct ReloadArgs {
    /// The gate's address, as in its --gate; several gates reload in turn, until one fails
    #[arg(env = "MANDOLINE_GATE", value_name = "IP:PORT", value_parser = parse_gate, required = true)]
    gates: Vec<SocketAddr>,
    /// Version of the new server, for `mandoline status` [default: that of the old one]
    #[arg(long, env = "MANDOLINE_REVISION")]
    revision: Option<String>,
    /// Fail if the new server is not healthy within this time [default: as for the gate, else 1m]
    #[arg(long, value_name = "DURATION")]
    healthy_within: Option<HumanDuration>,
    /// Pass all keys at once, and do not judge the new server's responses
    #[arg(long)]
    no_canary: bool,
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
