//! `mandoline sim`: runs the product's decisions on a virtual clock, with recorded or generated
//! load, and compares them with other algorithms.
//!
//! The simulator only computes, so it runs on a blocking thread. Ctrl-C can end it at any point,
//! because there is nothing to clean up.

mod recorded_load;
mod explained_table;
mod plot;
mod rounds;
mod balance;
mod dicer_chaos;
mod sensitivity;
mod advise;
mod changes;
mod queues;
mod llm;
mod cluster;
mod fleet;

use std::io::{ErrorKind, Write as _};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use mandoline_cli_support::command_future::CommandFuture;
use mandoline_core::model::user_error::UserError;
use serde::Serialize;

/// Compares balancers on recorded or generated load, without a cluster
#[derive(Debug, Args)]
pub struct SimArgs {
    #[command(subcommand)]
    command: SimCommand,
}

#[derive(Debug, Subcommand)]
enum SimCommand {
    Balance(Box<balance::BalanceArgs>),
    DicerChaos(dicer_chaos::ChaosArgs),
    Sensitivity(sensitivity::SensitivityArgs),
    Advise(advise::AdviseArgs),
    Changes(changes::ChangesArgs),
    Queues(queues::QueuesArgs),
    Llm(llm::LlmArgs),
    Cluster(cluster::ClusterArgs),
    Fleet(fleet::FleetArgs),
}

/// Runs a simulation.
pub fn run(SimArgs { command }: SimArgs) -> CommandFuture {
    Box::pin(run_command(command))
}

async fn run_command(command: SimCommand) -> Result<ExitCode, UserError> {
    // A sweep prints its results so far when it is interrupted.
    let is_sweep = matches!(command, SimCommand::Cluster(_));
    let mut work = tokio::task::spawn_blocking(|| match command {
        SimCommand::Balance(args) => balance::run(&args),
        SimCommand::DicerChaos(args) => dicer_chaos::run(&args),
        SimCommand::Sensitivity(args) => sensitivity::run(&args),
        SimCommand::Advise(args) => advise::run(&args),
        SimCommand::Changes(args) => changes::run(&args),
        SimCommand::Queues(args) => queues::run(&args),
        SimCommand::Llm(args) => llm::run(&args),
        SimCommand::Cluster(args) => cluster::run(&args),
        SimCommand::Fleet(args) => fleet::run(&args),
    });
    tokio::select! {
        done = &mut work => done.expect("the simulator does not panic"),
        interrupted = tokio::signal::ctrl_c() => {
            interrupted.map_err(|error| UserError::new("cannot listen for Ctrl-C").because(error))?;
            mandoline_cli_support::progress::clear();
            if is_sweep {
                cluster::stop();
                return work.await.expect("the simulator does not panic");
            }
            // 130 is a shell's exit code for Ctrl-C. Waiting for the computation could take long.
            std::process::exit(130);
        }
    }
}

/// Prints results. A closed pipe is not an error, since the reader may need only the first lines.
fn print(text: &str) -> Result<(), UserError> {
    match std::io::stdout().lock().write_all(text.as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(UserError::new("cannot write the results").because(error))
        }
        _ => Ok(()),
    }
}

/// Prints a result as JSON, on one line.
fn print_json(form: &impl Serialize) -> Result<(), UserError> {
    let json = serde_json::to_string(form).expect("numbers and names fit JSON");
    print(&format!("{json}\n"))
}

/// Converts an error of the simulator, with its source as the cause.
fn failure(error: &dyn std::error::Error) -> UserError {
    let failure = UserError::new(error);
    match error.source() {
        Some(source) => failure.caused_by(source),
        None => failure,
    }
}
