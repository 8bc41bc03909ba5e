//! `mandoline agent`: registers servers that do not use the library, for as long as they are
//! healthy.
//!
//! The agent runs a slicelet for each server. It registers the server, sends its heartbeats and
//! drains it. It measures no load, because requests do not pass through it. The balancer uses the
//! load reports of proxies and clerks instead.
//!
//! With a `gate`, requests do pass through it. It then holds the lease for its server, and counts
//! its load.

mod problems;
mod ip_family;
mod server_entry;
mod kubernetes;
mod server_list;
mod child;
mod gate;
mod hangup;
mod signals;
mod task_args;
mod context;
mod args;
mod admin;
mod probe;
mod last_traffic;
mod registrar;
mod managed_servers;
mod last_answers;
mod supervisor;

use std::future::pending;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::TryFutureExt as _;
use mandoline_cli_support::server_defaults::{LINGER, default_assigners};
use mandoline_cli_support::{ports, shutdown_signal};
use mandoline_config_values::units::HumanDuration;
use mandoline_control_port::access_config::connector;
use mandoline_core::user_error::UserError;
use mandoline_upstream::descriptors;
use rustix::process::{Signal, kill_process};
use tracing::{error, info};

use crate::admin::serve_admin;
use crate::args::GateSetup;
use crate::child::port::with_port;
use crate::child::{Child, ServerEnd, find_process};
use crate::context::{AgentContext, StartedServer};
use crate::hangup::Hangups;
use crate::last_answers::wait_for_responses;
use crate::managed_servers::{TasksAtEnd, register_all};
use crate::server_list::ServerSource;
use crate::signals::signals;
use crate::supervisor::Supervisor;
use crate::task_args::MIN_INTERVAL;

pub use crate::args::AgentArgs;
pub use crate::child::reaper::{REAPER_COMMAND, ReaperArgs};
pub use crate::probe::ProbeArgs;

/// Runs until a signal stops the process, or until the command has ended.
pub async fn run(mut args: AgentArgs) -> Result<ExitCode, UserError> {
    args.check_combination()?;
    let access = args.access.load()?;
    let gate = args.open_gate(&access)?;
    let is_grpc = args.servers.server.as_ref().is_some_and(|server| server.grpc);
    let server = args.servers.server.as_ref().map(|server| server.address.clone());
    let model_server = server.clone().zip(args.finish_answers);
    let is_waiting = model_server.is_some();
    let gate_to_close = gate.as_ref().map(|it| it.gate.clone());
    let server_end = ServerEnd::default();

    // Callers may send requests until they learn of the drain.
    let last_requests = async {
        tokio::time::sleep(LINGER).await;
        if let Some(gate) = gate_to_close {
            gate.close_connections().await;
        }
        if let Some((server, HumanDuration(within))) = model_server {
            server_end.ended.run_until_cancelled(wait_for_responses(&server, within)).await;
        }
    };

    let agent = Arc::new(AgentContext {
        job: args.job,
        assigners: args.assigners.unwrap_or_else(default_assigners),
        connector: connector(&access),
        advertise: args.advertise,
        info: args.task,
        health: args.health.schedule(is_grpc),
        healthy_within: args.health.healthy_within.map(|HumanDuration(limit)| limit),
        gate: gate.as_ref().map(|it| it.gate.clone()),
        started: OnceLock::new(),
        is_silent: AtomicBool::default(),
        server_end: server_end.clone(),
        cut_requests: AtomicU64::default(),
        listed: AtomicUsize::default(),
        serving: Mutex::default(),
    });
    if let Some(address) = args.admin {
        let admin_server =
            serve_admin(ports::bind(address, "metrics", "--admin")?, Arc::clone(&agent));
        // It ends with the process.
        drop(tokio::spawn(
            admin_server.inspect_err(|error| error!(%error, "Port for metrics failed")),
        ));
    }

    let then_stop = args.then_stop.map(find_process).transpose()?;
    let (servers, entries) =
        ServerSource::open(args.servers, args.kubernetes, args.name, &agent.health)?;
    let every = match servers {
        // It waits for changes itself.
        ServerSource::EndpointSlices(_) => MIN_INTERVAL,
        _ => args.list_every.0.max(MIN_INTERVAL),
    };

    if args.command.is_empty() {
        let stop = shutdown_signal::on_signal()?;
        if let Some(mut hangups) = Hangups::listen()? {
            let stop = stop.clone();
            drop(tokio::spawn(async move { hangups.next().await.inspect(|_| stop.cancel()) }));
        }
        if register_all(Arc::clone(&agent), servers, entries, every, stop).await?
            == TasksAtEnd::Registered
        {
            info!("Agent stopped; the next agent takes the tasks over");
            std::process::exit(0);
        }
        if then_stop.is_some() || is_waiting {
            last_requests.await;
        }
        if let Some(other) = then_stop {
            // An error means that it has already ended.
            kill_process(other, Signal::TERM).ok();
        }
        info!("Agent stopped");
        return Ok(exit_code(&agent, ExitCode::SUCCESS));
    }

    let server = server.expect("a command goes with one server");
    let signals = signals()?;
    let chosen = gate.as_ref().and_then(|gate| gate.chosen.as_ref());
    let command = with_port(&args.command, &server);
    let Some(child) = Child::spawn(&command, chosen, gate.is_some()).await? else {
        return Ok(ExitCode::from(2));
    };
    let tree = child.tree;
    agent.started.get_or_init(|| StartedServer { tree, has_chosen_port: chosen.is_some() });
    let gate = async {
        let Some(GateSetup { gate, listener, .. }) = gate else { return pending().await };
        // Each proxied socket takes two file descriptors. The limit rises only after the server's
        // start, so the server does not inherit it.
        descriptors::raise();
        gate.run(listener, tree, agent.server_end.ended.clone()).await
    };

    let stop = agent.server_end.ended.child_token();
    let registration =
        register_all(Arc::clone(&agent), servers, entries, every, stop.clone()).map_ok(drop);
    let stop_within = args.stop_within.0;
    let finish_answers = args.finish_answers.map_or(Duration::ZERO, |within| within.0);
    let supervisor =
        Supervisor { agent: &agent, child, server, signals, stop, stop_within, finish_answers };
    let code = tokio::select! {
        result = supervisor.run(registration, last_requests) => result?,
        failure = gate => return Err(failure),
    };
    Ok(exit_code(&agent, code))
}

/// Returns the agent's exit code: that of its server, or 1 if the stop has lost work.
fn exit_code(agent: &AgentContext, of_server: ExitCode) -> ExitCode {
    let mut losses = agent.cut_requests.load(Ordering::Relaxed);
    if let Some(gate) = &agent.gate {
        // A second signal skips the last release.
        gate.note_server_end();
        losses += gate.counts().losses_in_stop.load(Ordering::Relaxed);
    }
    if losses > 0 {
        error!(losses, "Agent ends with keys that were not stored, or answers that were cut");
    }
    if losses > 0 && of_server == ExitCode::SUCCESS { ExitCode::from(1) } else { of_server }
}
