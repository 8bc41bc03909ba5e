//! Command lines, and the configurations that they result in.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use clap::Parser;
use mandoline_distributor::connect::Connector;

use super::*;
use crate::child::ServerEnd;
use crate::context::AgentContext;
use crate::server_list::ServerList;

#[derive(Debug, Parser)]
struct Line {
    #[command(flatten)]
    agent: AgentArgs,
}

fn parse(line: &str) -> Result<AgentArgs, String> {
    let words = format!("agent {line}");
    let parsed = Line::try_parse_from(words.split_whitespace());
    parsed.map(|line| line.agent).map_err(|error| error.to_string())
}

pub(crate) fn config(line: &str) -> Result<AgentConfig, String> {
    let args = parse(line)?;
    let config = args.read_service().and_then(|service| args.to_config(service.as_ref()));
    config.map_err(|error| error.to_string())
}

/// Returns the settings of an agent without assigners.
pub(crate) fn context(line: &str) -> AgentContext {
    let config = config(line).unwrap();
    AgentContext {
        job: config.job,
        assigners: Vec::new(),
        connector: Connector::default(),
        advertise: None,
        info: config.task,
        health: config.health,
        healthy_within: None,
        finish_answers: None,
        gate: None,
        started: OnceLock::new(),
        is_silent: AtomicBool::default(),
        server_end: ServerEnd::default(),
        cut_requests: AtomicU64::default(),
        listed: AtomicUsize::default(),
        serving: Mutex::default(),
    }
}

#[test]
fn one_kind_of_list_is_given() {
    let agent = parse("--job kv --for http://a:1 --name x -- ./server --port 1").unwrap();
    assert_eq!(agent.command, ["./server", "--port", "1"]);
    let agent = parse("--job kv --tasks a=b:1,c=d:2 --assigner x:1 --assigner y:2").unwrap();
    let list = agent.servers.to_list(&agent.kubernetes).unwrap();
    assert!(matches!(list, ServerList::Fixed(entries) if entries.len() == 2));
    assert_eq!(agent.assigners.unwrap().len(), 2);
    for (line, expected_error) in [
        ("--job kv", "--for <URL>"),
        ("--for http://a:1", "--job <JOB>"),
        ("--job kv --for http://a:1 --dns b:1", "cannot be used with"),
        ("--job kv --for http://a:1 --then-stop 1 -- ./server", "cannot be used with"),
        ("--job kv --tasks a", "expected NAME=HOST:PORT"),
        ("--job kv --for http://a:1 --unhealthy-after 0", "0 is not in"),
    ] {
        let error = parse(line).unwrap_err();
        assert!(error.contains(expected_error), "{line}: {error}");
    }
    for (line, what) in [
        ("--job kv --dns b:1 --name x", "--name"),
        ("--job kv --tasks a=b:1 --advertise b:2", "--advertise"),
        ("--job kv --file f --then-stop 1", "--then-stop"),
        ("--job kv --file f --finish-answers 1m", "--finish-answers"),
        ("--job kv --dns b:1 -- ./server", "a command"),
    ] {
        let error = config(line).err().unwrap();
        assert!(error.contains(&format!("{what} goes with one server")), "{error}");
    }
}

#[test]
fn a_service_file_gives_the_options_that_no_flag_sets() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "{job: a, key: host, command: run it, hook: /h, carry: true, idle_after: 1h, \
                pause_sockets: false, max_keys: 7}";
    std::fs::write(&file, text).unwrap();
    let read = |flags: &str| {
        let line = format!("--service {} --gate 127.0.0.1:1 {flags}", file.path().display());
        let AgentConfig { job, mode, .. } = config(&line).unwrap();
        let Mode::Gate(server) = mode else { panic!("{line}") };
        let GateConfig { key, state, limits, .. } = &server.gate;
        let limits = format!("{:?} {}", limits.idle_after, limits.max_keys);
        format!("{job} {key} {:?} {limits} {:?}", state.sockets(), server.command.words)
    };
    assert_eq!(read("--"), r#"a host Close 3600s 7 ["run", "it"]"#);
    let flags = "--job b --key path:0 --pause-sockets --idle-after 1s --max-keys 9 -- go";
    assert_eq!(read(flags), r#"b path:0 Pause 1s 9 ["go"]"#);
}

#[test]
fn an_only_copy_never_expires_by_default() {
    for (flags, expected) in [
        ("--hook /h --carry", Duration::MAX),
        ("--hook /h --carry --idle-after 1h", Duration::from_secs(3_600)),
        ("--hook /h --carry --store", Duration::from_secs(300)),
        ("--hook /h", Duration::from_secs(300)),
    ] {
        let line = format!("--job kv --gate 127.0.0.1:1 --key path:0 {flags} -- x");
        let Mode::Gate(server) = config(&line).unwrap().mode else { panic!("{line}") };
        assert_eq!(server.gate.limits.idle_after, expected, "{flags}");
    }
}

#[test]
fn a_service_file_is_checked_as_its_gate_would_check_it() {
    let check = |fields: &str| {
        let service = Service::parse(&format!("{{job: a, key: host, {fields}}}"), "a.yaml");
        check_gate_service(&service.unwrap()).map_err(|error| error.line())
    };
    assert_eq!(check("command: npm start"), Ok(()));
    assert_eq!(check("command: docker run a, linked: true"), Ok(()));
    assert!(check("command: docker run a").unwrap_err().contains("starts a container"));
}
