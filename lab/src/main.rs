//! `mandoline bench`: measures the claims about Mandoline on this machine, with real processes.

pub mod processes;
mod raw_client;
mod interruptible;
mod metrics_page;
mod failover;
mod handoff;
mod rolling;
mod crash;
mod reaction;
mod route;
mod echo;
mod same_owner;
mod backhaul;
mod proxy;
mod caches;
mod flood;
mod overload;
mod fleet;
mod soak;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mandoline_cli_support::command_future::CommandFuture;
use mandoline_core::model::user_error::UserError;

/// Measures how Mandoline performs on this machine
#[derive(Debug, Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    Failover(failover::FailoverArgs),
    Handoff(handoff::HandoffArgs),
    Rolling(rolling::RollingArgs),
    Crash(crash::CrashArgs),
    Reaction(reaction::ReactionArgs),
    Route(route::RouteArgs),
    Same(same_owner::SameArgs),
    Backhaul(backhaul::BackhaulArgs),
    Proxy(proxy::ProxyBenchArgs),
    #[command(hide = true)]
    Origin(proxy::origin::OriginArgs),
    Caches(caches::CachesArgs),
    Flood(flood::FloodArgs),
    Overload(overload::OverloadArgs),
    Fleet(fleet::FleetArgs),
    Soak(soak::SoakArgs),
    #[command(hide = true)]
    Echo(echo::EchoArgs),
}

/// Runs a benchmark.
pub fn run(BenchArgs { command }: BenchArgs) -> CommandFuture {
    Box::pin(run_bench(command))
}

async fn run_bench(command: BenchCommand) -> Result<ExitCode, UserError> {
    match command {
        BenchCommand::Failover(args) => failover::run(args).await,
        BenchCommand::Handoff(args) => handoff::run(args).await,
        BenchCommand::Rolling(args) => rolling::run(args).await,
        BenchCommand::Crash(args) => crash::run(args).await,
        BenchCommand::Reaction(args) => reaction::run(args).await,
        BenchCommand::Route(args) => route::run(args).await,
        BenchCommand::Same(args) => same_owner::run(args).await,
        BenchCommand::Backhaul(args) => backhaul::run(args).await,
        BenchCommand::Proxy(args) => proxy::run(args).await,
        BenchCommand::Origin(args) => proxy::origin::run(args).await,
        BenchCommand::Caches(args) => caches::run(args).await,
        BenchCommand::Flood(args) => flood::run(args).await,
        BenchCommand::Overload(args) => overload::run(args).await,
        BenchCommand::Fleet(args) => fleet::run(args).await,
        BenchCommand::Soak(args) => soak::run(args).await,
        BenchCommand::Echo(args) => echo::run(args).await,
    }
}
