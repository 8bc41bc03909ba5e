//! `mandoline proxy`: runs the proxy, and checks and explains its configuration.

mod check_command;
mod explain_command;
mod test_command;
pub(crate) mod shield_command;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mandoline_core::model::user_error::UserError;
use mandoline_proxy::file::SCHEMA;
use mandoline_proxy::file::options::ProxyArgs;
use mandoline_proxy::process;

/// Runs a reverse proxy that sends each request to the task that owns its key
///
/// Examples:
///   mandoline proxy --job kv --key path:1
///   mandoline proxy --job carts --key header:x-user --listen 0.0.0.0:8080 --assigners a:7400,b:7400,c:7400
///
/// Every option can also be set in the environment or in a YAML file (--config). In the file, write
/// `_` in place of `-`:
///
///   listen: 127.0.0.1:8080
///   job: kv
///   key: path:1
///   assigners: ['10.0.0.1:7400', '10.0.0.2:7400']
///   cache: /var/lib/mandoline/kv.assignment
///   region: eu
///
/// Instead of job and key, a file can have routes to several jobs (see docs/proxy.md and
/// `mandoline proxy schema`):
///
///   routes:
///     - {host: shop.example.com, path: /carts/*, job: carts, key: header:x-user}
///     - {job: kv, key: path:1}
///
/// The proxy applies a changed file within seconds, without a restart. SIGHUP reloads the file too.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, args_conflicts_with_subcommands = true)]
pub(crate) struct ProxyCommand {
    #[command(subcommand)]
    verb: Option<ProxySubcommand>,
    #[command(flatten)]
    args: Box<ProxyArgs>,
}

/// The commands below `proxy`.
#[derive(Debug, Subcommand)]
enum ProxySubcommand {
    Check(check_command::CheckArgs),
    Explain(Box<explain_command::ExplainArgs>),
    Test(test_command::TestArgs),
    /// Prints the JSON Schema of the configuration file, for editors
    Schema,
}

/// Runs `proxy` or one of its subcommands.
pub(crate) async fn run(command: ProxyCommand) -> Result<ExitCode, UserError> {
    match command.verb {
        None => Box::pin(process::run(*command.args)).await,
        Some(ProxySubcommand::Check(args)) => check_command::run(&args),
        Some(ProxySubcommand::Explain(args)) => explain_command::run(*args).await,
        Some(ProxySubcommand::Test(args)) => test_command::run(&args),
        Some(ProxySubcommand::Schema) => {
            print!("{SCHEMA}");
            Ok(ExitCode::SUCCESS)
        }
    }
}
