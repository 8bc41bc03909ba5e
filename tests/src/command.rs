//! Commands of the binary that run to their end, and their output.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::paths::program;

/// Returns the binary's command with these arguments, without our environment variables.
pub fn mandoline(args: &[&str]) -> Command {
    command_of(program(), args)
}

/// Does the same for another build of the program.
pub fn command_of(program: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    let ours = std::env::vars().map(|(name, _)| name).filter(|name| name.starts_with("MANDOLINE_"));
    ours.for_each(|name| {
        command.env_remove(name);
    });
    command.args(args).stdin(Stdio::null());
    command
}

/// Runs a command to its end.
pub fn run(args: &[&str]) -> Output {
    mandoline(args).output().expect("the binary starts")
}

/// Runs a command with this text on standard input.
pub fn run_with(args: &[&str], input: &str) -> Output {
    let mut command = mandoline(args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the binary starts");
    child.stdin.take().expect("it is piped").write_all(input.as_bytes()).expect("it is read");
    child.wait_with_output().expect("the binary ends")
}

/// Runs a command successfully, and returns its output as JSON.
pub fn json(args: &[&str]) -> Value {
    let output = run(args);
    assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{args:?}: {error}: {}", text(&output.stdout)))
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Asserts that a command has succeeded. A failure shows its standard error.
#[track_caller]
pub fn assert_success(output: &Output) {
    assert!(output.status.success(), "{}", text(&output.stderr));
}

/// Runs a command, and asserts its exit code and a part of its standard error.
#[track_caller]
pub fn assert_fails(args: &[&str], code: i32, expected: &str) {
    let output = run(args);
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{args:?}: {stderr}");
    assert!(stderr.contains(expected), "{args:?} does not say {expected:?}: {stderr}");
}

/// Returns the incarnation and the number in the field `generation` of a command's JSON output.
pub fn generation_of(output: &Value) -> (u64, u64) {
    let generation = output["generation"].as_str().expect("there is a generation");
    let (incarnation, number) = generation.split_once('.').expect("it has two parts");
    (incarnation.parse().unwrap(), number.parse().unwrap())
}
