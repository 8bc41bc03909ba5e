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
pub mod hook_target;
pub mod state_policy;
mod gate;
mod hangup;
mod signals;
mod command_words;
pub mod service;
mod context;
mod args;
mod config;
mod start;
mod admin;
mod last_traffic;
mod registrar;
mod managed_servers;
mod last_answers;
mod supervisor;
mod started_servers;
mod reload;

use std::future::pending;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock};

use futures_util::TryFutureExt as _;
use mandoline_cli_support::ports;
use mandoline_config_values::units::HumanDuration;
use mandoline_control_port::access_config::connector;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::descriptors;
use rustix::process::{Signal, kill_process};
use tracing::{error, info};

use crate::admin::serve_admin;
use crate::child::directory::WorkingDirectory;
use crate::child::{ServerEnd, find_process};
use crate::config::{AgentConfig, ProcessConfig};
use crate::context::AgentContext;
use crate::last_answers::wait_for_last_requests;
use crate::managed_servers::{TasksAtEnd, register_all};
use crate::reload::serve_reloads;
use crate::signals::{StopNotice, exit_with_parent, signals};
use crate::start::{OpenGate, OpenServers};
use crate::started_servers::{Launch, StartedServers};

pub use crate::args::AgentArgs;
pub use crate::child::is_ended_by;
pub use crate::child::linked::LinkedProgram;
pub use crate::child::reaper::{REAPER_COMMAND, ReaperArgs};
pub use crate::config::check_gate_words;
pub use crate::reload::command::ReloadArgs;
pub use crate::signals::on_signal_or_hangup;

/// Runs until a signal stops the process, or until the command has ended.
pub async fn run(args: AgentArgs) -> Result<ExitCode, UserError> {
    if let Some(parent) = args.child_of {
        drop(tokio::spawn(exit_with_parent(parent)));
    }
    let config = AgentConfig::try_from(args)?;
    if let Some(why) = &config.warning {
        tracing::warn!(why, "The service file may not mean what it says");
    }
    let access = config.access.load()?;
    let OpenServers { source, entries, every, server, advertise, gate } =
        OpenServers::open(&config.job, config.mode, config.identity, &config.health, &access)
            .await?;
    let is_grpc = server.as_ref().is_some_and(|server| server.grpc);
    let server = server.map(|server| server.address);
    let ProcessConfig { command, directory, stop_within, finish_answers, then_stop } =
        config.process;
    let directory = WorkingDirectory::find(directory);
    let chooses_port = gate.as_ref().is_some_and(|gate| gate.has_chosen_port);
    let launch = Launch { command, directory, chooses_port, stop_within };
    let started = Arc::new(StartedServers::new(launch));

    let agent = Arc::new(AgentContext {
        job: config.job,
        assigners: config.assigners,
        connector: connector(&access),
        advertise,
        info: config.task,
        health: config.health.schedule(is_grpc),
        healthy_within: config.health.healthy_within.map(|HumanDuration(limit)| limit),
        finish_answers,
        gate: gate.as_ref().map(|it| it.gate.clone()),
        started: OnceLock::new(),
        is_silent: AtomicBool::default(),
        server_end: ServerEnd::default(),
        cut_requests: AtomicU64::default(),
        listed: AtomicUsize::default(),
        serving: Mutex::default(),
    });
    let stop_notice = StopNotice::default();
    if let Some(address) = config.admin {
        let (first, started) = (Arc::clone(&agent), Arc::clone(&started));
        let current =
            move || Arc::clone(started.in_service().first().map_or(&first, |it| &it.agent));
        let admin_server = serve_admin(
            ports::bind(address, "metrics", "--admin")?,
            Arc::new(current),
            stop_notice.clone(),
        );
        // It ends with the process.
        drop(tokio::spawn(
            admin_server.inspect_err(|error| error!(%error, "Port for metrics failed")),
        ));
    }

    let then_stop = then_stop.map(find_process).transpose()?;
    if started.launch.command.is_empty() {
        let stop = on_signal_or_hangup()?;
        if register_all(Arc::clone(&agent), source, entries, every, stop).await?
            == TasksAtEnd::Registered
        {
            info!("Agent stopped; the next agent takes the tasks over");
            std::process::exit(0);
        }
        let model_server = server.zip(agent.finish_answers);
        if then_stop.is_some() || model_server.is_some() {
            wait_for_last_requests(&agent, model_server).await;
        }
        if let Some(other) = then_stop {
            // An error means that it has already ended.
            kill_process(other, Signal::TERM).ok();
        }
        info!("Agent stopped");
        return Ok(agent.exit_code(ExitCode::SUCCESS));
    }

    let server = server.expect("a command goes with one server");
    let signals = signals(&stop_notice)?;
    let register =
        |stop| register_all(Arc::clone(&agent), source, entries, every, stop).map_ok(drop);
    if started.start(Arc::clone(&agent), server, None, register).await?.is_none() {
        return Ok(ExitCode::from(2));
    }
    let gate = async {
        let Some(OpenGate { gate, listener, bound, task, .. }) = gate else {
            return pending().await;
        };
        // Each proxied socket takes two file descriptors.
        descriptors::raise();
        tokio::select! {
            failure = gate.setup().serve(listener) => failure,
            never = serve_reloads(bound, task, agent.healthy_within, Arc::clone(&started)) => match never {},
        }
    };
    tokio::select! {
        result = started.run(signals) => result,
        failure = gate => Err(failure),
    }
}
