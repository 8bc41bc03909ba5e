//! Sets up logging to stderr, as text for people or JSON for machines.
//!
//! `MANDOLINE_LOG` sets the level, such as `debug` or `mandoline_assigner=debug,info`. Libraries
//! log at `info` at most, unless the filter names them. The Raft library logs nothing by default,
//! because the assigner itself logs everything that an operator needs.

use std::borrow::Cow;
use std::io::{self, IsTerminal as _};

use clap::ValueEnum;
use mandoline_config_values::text::{printable_json, without_marks};
use mandoline_core::model::user_error::UserError;
use tracing_subscriber::EnvFilter;

/// Format of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Text on a terminal, otherwise JSON.
    #[default]
    Auto,
    /// One line of text per event.
    Text,
    /// One JSON object per event.
    Json,
}

/// Starts logging. `usual` is the filter if `MANDOLINE_LOG` is not set. The target `quiet` is off
/// unless the filter names it.
pub(crate) fn start(format: LogFormat, usual: &str, quiet: &str) -> Result<(), UserError> {
    let wanted = std::env::var("MANDOLINE_LOG").ok().filter(|text| !text.trim().is_empty());
    let filter = EnvFilter::builder()
        .parse(directives(wanted.as_deref().unwrap_or(usual), quiet))
        .map_err(|error| {
            UserError::new("MANDOLINE_LOG is not a valid filter").because(error).try_this(
                "set a level (error, warn, info, debug, trace), or a filter such as mandoline_assigner=debug,info",
            )
        })?;
    let terminal = io::stderr().is_terminal();
    let is_json = match format {
        LogFormat::Json => true,
        LogFormat::Text => false,
        LogFormat::Auto => !terminal,
    };
    // In text, tracing escapes control characters itself.
    let escape = if is_json { printable_json } else { without_marks };
    let base = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || EscapedLog(escape))
        // If the reader of stderr is gone, reporting a failed write to stderr would panic and end
        // the process.
        .log_internal_errors(false)
        .with_ansi(terminal);
    let done = if is_json { base.json().try_init() } else { base.try_init() };
    done.map_err(|error| UserError::new("logging was started twice").because(error))
}

/// Writes events to stderr. It escapes the users' text in them, which could turn the rest of a line
/// round.
struct EscapedLog(fn(&str) -> Cow<'_, str>);

impl io::Write for EscapedLog {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = self.0(&String::from_utf8_lossy(event)).into_owned();
        io::Write::write_all(&mut io::stderr(), text.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the filter for `wanted`. `debug` or `trace` alone applies only to our own crates.
fn directives(wanted: &str, quiet: &str) -> String {
    let mut directives: Vec<&str> = Vec::new();
    for directive in wanted.split(',').map(str::trim) {
        match directive.to_ascii_lowercase().as_str() {
            "debug" => directives.extend(["info", "mandoline=debug"]),
            "trace" => directives.extend(["info", "mandoline=trace"]),
            _ => directives.push(directive),
        }
    }
    let mut text = directives.join(",");
    if !wanted.contains(quiet) {
        text = format!("{text},{quiet}=off");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_for_our_own_crates_and_raft_speaks_only_when_asked() {
        let cases = [
            ("info", "info,RAFT=off"),
            ("debug", "info,mandoline=debug,RAFT=off"),
            ("TRACE", "info,mandoline=trace,RAFT=off"),
            ("mandoline_assigner=debug,warn", "mandoline_assigner=debug,warn,RAFT=off"),
            ("debug,RAFT=info", "info,mandoline=debug,RAFT=info"),
            ("hyper=debug", "hyper=debug,RAFT=off"),
        ];
        for (wanted, filter) in cases {
            assert_eq!(directives(wanted, "RAFT"), filter);
        }
    }
}
