//! `mandoline agent`: registers servers that do not use the library, for as long as they are
//! healthy.
//!
//! The agent runs a slicelet for each server. It registers the server, sends its heartbeats and
//! drains it. It measures no load, because requests do not pass through it. The balancer uses the
//! load reports of proxies and clerks instead.
//!
//! With a `gate`, requests do pass through it. It then holds the lease for its server, and counts
//! its load.

mod local_address;
mod ip_family;
mod server_entry;
mod kubernetes;
mod server_list;
mod child;
mod server_port;
mod server_socket;
mod task_config;
pub mod hook_target;
pub mod state_policy;
mod gate;
mod hangup;
mod signals;
mod command_words;
pub mod service;
mod context;
mod admin;
mod last_traffic;
mod registrar;
mod managed_servers;
mod last_answers;
mod supervisor;
mod started_servers;
mod reload;
mod config;
mod start;
mod args;

use std::future::pending;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock};

use futures_util::TryFutureExt as _;
use mandoline_cli_support::ports;
use mandoline_control_port::access_config::connector;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::descriptors;
use rustix::process::{Signal, kill_process};
use tracing::{error, info};

use crate::admin::serve_admin;
use crate::child::ServerEnd;
use crate::context::AgentContext;
use crate::last_answers::wait_for_last_requests;
use crate::managed_servers::{FollowedList, TasksAtEnd, register_all};
use crate::reload::serve_reloads;
use crate::signals::{StopNotice, exit_with_parent, signals};
use crate::start::{ChildServer, ExternalServers, OpenGate, OpenServers, Processes};

pub use crate::args::{AgentArgs, check_gate_service, check_gate_words};
pub use crate::child::is_ended_by;
pub use crate::child::linked::LinkedProgram;
pub use crate::child::reaper::{REAPER_COMMAND, ReaperArgs};
pub use crate::reload::command::ReloadArgs;
pub use crate::signals::on_signal_or_hangup;

/// Runs until a signal stops the process, or until the command has ended.
pub async fn run(args: AgentArgs) -> Result<ExitCode, UserError> {
    if let Some(parent) = args.child_of {
        drop(tokio::spawn(exit_with_parent(parent)));
    }
    let (config, access) = args.load()?;
    let OpenServers { list, advertise, processes } =
        OpenServers::open(&config.job, config.mode, &config.health, &config.assigners, &access)?;

    let agent = Arc::new(AgentContext {
        job: config.job,
        assigners: config.assigners,
        connector: connector(&access),
        advertise,
        info: config.task,
        health: config.health,
        healthy_within: config.healthy_within,
        finish_answers: config.finish_answers,
        gate: processes.gate().cloned(),
        started: OnceLock::new(),
        is_silent: AtomicBool::default(),
        server_end: ServerEnd::default(),
        cut_requests: AtomicU64::default(),
        listed: AtomicUsize::default(),
        serving: Mutex::default(),
    });
    let stop_notice = StopNotice::default();
    if let Some(address) = config.admin {
        let first = Arc::clone(&agent);
        let started = processes.child().map(|child| Arc::clone(&child.started));
        let current = move || {
            let oldest = started.iter().flat_map(|it| it.in_service()).next();
            Arc::clone(oldest.as_ref().map_or(&first, |server| &server.agent))
        };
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

    match processes {
        Processes::External(servers) => Box::pin(run_beside(agent, list, servers)).await,
        Processes::Child(server) => Box::pin(run_child(agent, list, server, &stop_notice)).await,
    }
}

/// Registers servers that another program starts, until a signal arrives.
async fn run_beside(
    agent: Arc<AgentContext>,
    list: FollowedList,
    ExternalServers { address, then_stop }: ExternalServers,
) -> Result<ExitCode, UserError> {
    let stop = on_signal_or_hangup()?;
    if register_all(Arc::clone(&agent), list, stop).await? == TasksAtEnd::Registered {
        info!("Agent stopped; the next agent takes the tasks over");
        std::process::exit(0);
    }
    let model_server = address.zip(agent.finish_answers);
    if then_stop.is_some() || model_server.is_some() {
        wait_for_last_requests(&agent, model_server).await;
    }
    if let Some(other) = then_stop {
        // An error means that it has already ended.
        kill_process(other, Signal::TERM).ok();
    }
    info!("Agent stopped");
    Ok(agent.exit_code(ExitCode::SUCCESS))
}

/// Starts the server, and runs its gate if it has one, until the last server has ended.
async fn run_child(
    agent: Arc<AgentContext>,
    list: FollowedList,
    ChildServer { address, started, gate }: ChildServer,
    stop_notice: &StopNotice,
) -> Result<ExitCode, UserError> {
    let signals = signals(stop_notice)?;
    let register = |stop| register_all(Arc::clone(&agent), list, stop).map_ok(drop);
    if started.start(Arc::clone(&agent), address, None, register).await?.is_none() {
        return Ok(ExitCode::from(2));
    }
    let gate = async {
        let Some(OpenGate { gate, listener, bound, task }) = gate else {
            return pending().await;
        };
        // Each proxied socket takes two file descriptors.
        descriptors::raise();
        tokio::select! {
            failure = gate.setup().serve(listener, bound) => failure,
            never = serve_reloads(bound, task, agent.healthy_within, Arc::clone(&started)) => match never {},
        }
    };
    tokio::select! {
        result = started.run(signals) => result,
        failure = gate => Err(failure),
    }
}
