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
    // Of two directives for one target, the later one wins. So a crate comes before its modules.
    let mut by_depth = directives.clone();
    by_depth.sort_by_key(|directive| directive.matches("::").count());
    let mut text: String = by_depth.iter().flat_map(|it| for_moved_targets(it, wanted)).collect();
    text += &directives.join(",");
    if !wanted.contains(quiet) {
        text = format!("{text},{quiet}=off");
    }
    text
}

/// Returns directives, each with a comma, for the moved modules that this one matched in released
/// versions. A directive matches each target that begins with its name.
fn for_moved_targets(directive: &str, filter: &str) -> impl Iterator<Item = String> {
    let (name, rest) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
    // A filter that names today's crate was written for today's targets.
    let names_crate_of = move |target: &str| match target.split("::").next() {
        // The library's name is the beginning of all others.
        Some("mandoline") => filter.contains("mandoline::"),
        name => name.is_some_and(|name| filter.contains(name)),
    };
    let moved = MOVED_TARGETS.iter().filter(move |(_, new)| !names_crate_of(new));
    moved.filter_map(move |(old, new)| match name.strip_prefix(old) {
        Some(module) => Some(format!("{new}{module}{rest},")),
        None => (old.starts_with(name) && !new.starts_with(name)).then(|| format!("{new}{rest},")),
    })
}

/// The targets of released versions whose modules have moved, with their targets of today.
const MOVED_TARGETS: [(&str, &str); 6] = [
    ("mandoline_agent::gate", "mandoline::key_engine"),
    ("mandoline_server", "mandoline_control_port"),
    ("mandoline_input", "mandoline_config_values"),
    ("mandoline_terminal", "mandoline_cli_support"),
    ("mandoline_proxy::llm", "mandoline_upstream::llm"),
    ("mandoline_proxy::upstreams::pool::dial", "mandoline_upstream::dial"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_targets_of_released_versions_keep_matching() {
        for (wanted, added) in [
            ("mandoline_server::guard=off", "mandoline_control_port::guard=off,"),
            ("mandoline_input", "mandoline_config_values,"),
            ("mandoline_proxy=warn", "mandoline_upstream::llm=warn,mandoline_upstream::dial=warn,"),
            ("mandoline_proxy::stages=warn", ""),
            ("mandoline_agent=debug", "mandoline::key_engine=debug,"),
            ("mandoline=warn", ""),
            ("mandoline_proxy=warn,mandoline_upstream=debug", ""),
        ] {
            assert_eq!(directives(wanted, "RAFT"), format!("{added}{wanted},RAFT=off"));
        }
    }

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
