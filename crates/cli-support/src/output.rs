//! Prints the result of a command, as text or as JSON.

use clap::{Args, ValueEnum};
use mandoline_config_values::text::{printable, printable_json};
use serde_json::Value;

/// The output format of a command: `--json`, or the option `-o` that it had before. The last one
/// wins.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct OutputArgs {
    /// Print JSON instead of tables and text
    #[arg(long, overrides_with = "output")]
    json: bool,
    #[arg(short, long, value_enum, hide = true, overrides_with = "json")]
    output: Option<OutputFormat>,
}

impl OutputArgs {
    /// Returns true if the output is for programs.
    pub fn is_json(self) -> bool {
        self.json || self.output == Some(OutputFormat::Json)
    }

    /// Prints to stdout: one JSON value for programs, or a text for people.
    pub fn print(self, json: &Value, text: impl std::fmt::Display) {
        if self.is_json() {
            print_text(&printable_json(&format!("{json:#}\n")));
        } else {
            print_text(&printable(&text.to_string()));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OutputFormat {
    Table,
    Json,
}

/// Prints to stdout.
pub fn print_text(text: &str) {
    // If the reader has closed the pipe, as `head` does, this is not an error.
    use std::io::Write as _;
    drop(std::io::stdout().write_all(text.as_bytes()));
}
