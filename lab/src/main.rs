//! The binary `mandoline-lab`: benches that measure the claims about Mandoline, with real
//! processes. It is not shipped.

mod programs;
mod quantile;
mod raw_client;
mod interruptible;
mod metrics_page;
mod failover;
mod handoff;
mod rolling;
mod crash;
mod reaction;
mod route;
mod proxy;
mod caches;
mod overload;
mod fleet;
mod soak;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use mandoline_core::model::user_error::UserError;
use tracing_subscriber::EnvFilter;

/// Measures how Mandoline performs on this machine
#[derive(Debug, Parser)]
#[command(name = "mandoline-lab", version)]
struct Cli {
    /// The `mandoline` binary to measure [default: the one beside this program]
    #[arg(long, global = true, value_name = "FILE")]
    program: Option<PathBuf>,
    #[command(subcommand)]
    bench: Bench,
}

#[derive(Debug, Subcommand)]
enum Bench {
    Failover(failover::FailoverArgs),
    Handoff(handoff::HandoffArgs),
    Rolling(rolling::RollingArgs),
    Crash(crash::CrashArgs),
    Reaction(reaction::ReactionArgs),
    Route(route::RouteArgs),
    Proxy(proxy::ProxyBenchArgs),
    #[command(hide = true)]
    Origin(proxy::origin::OriginArgs),
    Caches(caches::CachesArgs),
    Overload(overload::OverloadArgs),
    Fleet(fleet::FleetArgs),
    Soak(soak::SoakArgs),
}

/// The product's allocator, because some benches measure the library in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let cli = Cli::parse();
    let filter = EnvFilter::try_from_env("MANDOLINE_LOG").unwrap_or_else(|_| "warn".into());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();

    let runtime = tokio::runtime::Runtime::new().expect("worker threads can be started");
    let result = runtime.block_on(Box::pin(run(cli)));
    // The bench is done. Tasks that still run must not keep the process alive.
    runtime.shutdown_background();
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::from(2)
    })
}

async fn run(Cli { program, bench }: Cli) -> Result<ExitCode, UserError> {
    // Only the benches that start the binary fail without it.
    let program = programs::mandoline(program);
    match bench {
        Bench::Failover(args) => failover::run(args, &program?).await,
        Bench::Handoff(args) => handoff::run(args, &program?).await,
        Bench::Rolling(args) => rolling::run(args, &program?).await,
        Bench::Crash(args) => crash::run(args, &program?).await,
        Bench::Reaction(args) => reaction::run(args, &program?).await,
        Bench::Route(args) => route::run(args).await,
        Bench::Proxy(args) => proxy::run(args, &program?).await,
        Bench::Origin(args) => proxy::origin::run(args).await,
        Bench::Caches(args) => caches::run(args, &program?).await,
        Bench::Overload(args) => overload::run(args, &program?).await,
        Bench::Fleet(args) => fleet::run(args, &program?).await,
        Bench::Soak(args) => soak::run(args, &program?).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
