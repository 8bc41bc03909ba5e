//! The binary `mandoline`: the servers, the sample task and the commands of operators. A command is
//! a noun, then a verb.

mod shell_files;
mod command_groups;
mod key_selector;
mod logging;
mod drain;
mod admin_commands;
mod task_commands;
mod cluster_commands;
mod pause;
mod proxy;
mod config_commands;
mod purge;
mod assignment;
mod moves;
mod explain;
mod planning;
mod jobs;
mod store_upgrade;
mod store_commands;
mod access_commands;
mod snapshots;
mod check;
mod debug_bundle;
mod top;
mod hot_keys;
mod assigner_node;

use std::env::consts::{ARCH, OS};
use std::ffi::{OsStr, OsString};
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use mandoline_core::model::user_error::UserError;

use crate::admin_commands::AdminArgs;
use crate::logging::LogFormat;

/// Spreads the keys of a stateful service over its processes, and tells every caller which process
/// owns a key
///
/// A job is one sharded service, and its tasks are the processes that serve it. The assigners
/// divide a job's keys into ranges, called slices, and move slices between tasks to balance the
/// load.
///
/// Start with `mandoline dev`: it runs everything on this machine and suggests commands to try.
#[derive(Debug, Parser)]
#[command(name = "mandoline", version, long_version = long_version(), propagate_version = true)]
struct Cli {
    /// The format of the log. The environment variable MANDOLINE_LOG sets the level, such as info
    /// or mandoline_assigner=debug
    #[arg(long, global = true, value_enum, default_value_t, env = "MANDOLINE_LOG_FORMAT")]
    #[arg(help_heading = "Logging")]
    log_format: LogFormat,
    #[command(subcommand)]
    command: CliCommand,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    Dev(Box<mandoline_dev::dev::DevArgs>),
    Setup(mandoline_setup::SetupArgs),
    Install(mandoline_setup::InstallArgs),
    /// Shows the assigner nodes and their leader, and each job with its tasks and load
    ///
    /// STATE says whether a job's requests are served now. MAX/MEAN and MIN/MEAN are the load of
    /// its busiest and least busy task, divided by the mean load of the tasks that do not drain.
    /// KEYS% is a task's share of all keys. LATENCY is the median time of the task's recent
    /// responses, and FAILED% is the share of them that failed. A job's generation is the version
    /// of its assignment. MANDOLINE appears while a task runs another version than this command.
    ///
    /// Example: mandoline status --json | jq '.jobs[].generation'
    Status(AdminArgs),
    /// Checks the cluster for problems, and says what to do about each
    ///
    /// The command asks every node. It checks the nodes with their clocks, certificates, disks and
    /// versions, and the tasks, moves and callers of each job. It exits with 1 if there is an
    /// alarm.
    ///
    /// It also shows things that are not alarms: the crashes and expired leases of the last 15
    /// minutes, hints, and jobs that have never had a task. Finally, it lists the refused calls and
    /// the purges of each caller, which each node counts from its own start.
    ///
    /// Example: mandoline check || page-me
    Check(AdminArgs),
    #[command(subcommand)]
    Job(jobs::JobCommand),
    #[command(subcommand)]
    Task(task_commands::TaskCommand),
    #[command(subcommand)]
    Assignment(assignment::AssignmentCommand),
    Moves(moves::MovesArgs),
    Explain(explain::ExplainArgs),
    Hot(hot_keys::HotArgs),
    WhatIf(planning::WhatIfArgs),
    #[command(subcommand)]
    Store(store_commands::StoreCommand),
    #[command(subcommand)]
    Pause(pause::PauseCommand),
    #[command(subcommand)]
    Config(config_commands::ConfigCommand),
    Purge(purge::PurgeArgs),
    #[command(subcommand)]
    Shield(proxy::shield_command::ShieldCommand),
    #[command(subcommand)]
    Cluster(cluster_commands::ClusterCommand),
    Audit(moves::AuditArgs),
    #[command(subcommand)]
    Access(access_commands::AccessCommand),
    Top(top::TopArgs),
    #[command(subcommand)]
    Debug(debug_bundle::DebugCommand),
    #[command(subcommand)]
    Snapshot(snapshots::SnapshotCommand),
    Assigner(Box<assigner_node::AssignerArgs>),
    Proxy(Box<proxy::ProxyCommand>),
    Agent(Box<mandoline_agent::AgentArgs>),
    Reload(mandoline_agent::ReloadArgs),
    #[command(name = mandoline_agent::REAPER_COMMAND, hide = true)]
    Reaper(mandoline_agent::ReaperArgs),
    Distributor(Box<mandoline_distributor_process::DistributorArgs>),
    Picker(Box<mandoline_picker::PickerArgs>),
    #[command(subcommand)]
    Demo(DemoCommand),
    Sim(mandoline_dev::sim::SimArgs),
    Completions(shell_files::CompletionsArgs),
    #[command(hide = true)]
    Man(shell_files::ManArgs),
}

/// Returns what `--version` prints: also the commit, if the build names one, and the platform.
fn long_version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let commit = option_env!("MANDOLINE_COMMIT").map(|commit| format!("{commit}, "));
        let version = env!("CARGO_PKG_VERSION");
        let commit = commit.unwrap_or_default();
        format!("{version} ({commit}{ARCH} {OS})")
    });
    &VERSION
}

/// Runs the sample service, an in-memory cache
#[derive(Debug, Subcommand)]
enum DemoCommand {
    Task(Box<mandoline_dev::demo_task::TaskArgs>),
}

impl CliCommand {
    /// Returns the default log level. Servers log their progress, commands only warnings.
    const fn default_log_level(&self) -> &'static str {
        match self {
            Self::Assigner(_)
            | Self::Proxy(_)
            | Self::Agent(_)
            | Self::Distributor(_)
            | Self::Picker(_)
            | Self::Demo(_) => "info",
            _ => "warn",
        }
    }
}

/// Makes a command and its subcommands ignore environment variables that are set but empty.
/// Deployment templates set a variable even if they have no value for it.
fn without_empty_variables(command: clap::Command, is_empty: fn(&OsStr) -> bool) -> clap::Command {
    let command = command.mut_args(|arg| {
        if arg.get_env().is_some_and(is_empty) { arg.env(Resettable::Reset) } else { arg }
    });
    command.mut_subcommands(|subcommand| without_empty_variables(subcommand, is_empty))
}

/// Other names that people try for a command. A group has them unless another of its commands has
/// that name.
const ALIASES: [(&str, &str); 3] = [("list", "ls"), ("get", "show"), ("show", "get")];

fn with_aliases(command: clap::Command) -> clap::Command {
    let names: Vec<String> =
        command.get_subcommands().map(|subcommand| subcommand.get_name().to_owned()).collect();
    names.iter().fold(command, |command, name| {
        let free = |alias: &&str| names.iter().all(|name| name != alias);
        let aliases = ALIASES.iter().filter(|(known, _)| known == name).map(|(_, alias)| *alias);
        command.mut_subcommand(name, |subcommand| {
            with_aliases(subcommand).aliases(aliases.filter(free))
        })
    })
}

/// Removes clap's tip to write `-- --option` if the command refuses that, too.
fn without_wrong_tip(
    mut error: clap::Error,
    command: clap::Command,
    args: &[OsString],
) -> clap::Error {
    let unknown = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(unknown)) => unknown.clone(),
        _ => return error,
    };
    let is_unknown = |arg: &OsString| arg.to_string_lossy().starts_with(&unknown);
    if unknown.starts_with('-')
        && let Some(at) = args.iter().position(is_unknown)
    {
        let mut tip = args.to_vec();
        tip.insert(at, "--".into());
        if command.try_get_matches_from(tip).is_err() {
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// Reads the command line. If it has an error, clap prints the error and exits with 2, as our own
/// errors do.
fn read_arguments() -> Cli {
    let is_empty = |name: &OsStr| std::env::var_os(name).is_some_and(|value| value.is_empty());
    let command = with_aliases(without_empty_variables(Cli::command(), is_empty));
    let command = command_groups::with_groups(command);
    let args: Vec<OsString> = std::env::args_os().collect();
    let matches = command
        .clone()
        .try_get_matches_from(&args)
        .unwrap_or_else(|error| without_wrong_tip(error, command, &args).exit());
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut Cli::command()).exit())
}

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        mandoline_native::name_service::use_only_built_in();
    }
    mandoline_proxy::free_memory::release_by(mandoline_native::allocator::release_free_memory);
    match start(read_arguments()) {
        Ok(code) => code,
        Err(failure) => {
            eprintln!("{}", mandoline_config_values::text::printable(&failure.to_string()));
            ExitCode::from(2)
        }
    }
}

fn start(cli: Cli) -> Result<ExitCode, UserError> {
    if let CliCommand::Reaper(args) = cli.command {
        return args.run();
    }
    logging::start(
        cli.log_format,
        cli.command.default_log_level(),
        assigner_node::RAFT_LOG_TARGET,
    )?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| UserError::new("cannot start worker threads").because(error))?;
    let code = runtime.block_on(async {
        // These futures are large, and the stack of `main` is limited, so they are boxed.
        match cli.command {
            CliCommand::Dev(args) => mandoline_dev::dev::run(*args).await,
            CliCommand::Setup(args) => args.run(),
            CliCommand::Install(args) => Box::pin(args.run()).await,
            CliCommand::Status(args) => Box::pin(cluster_commands::status(args)).await,
            CliCommand::Job(command) => Box::pin(jobs::job(command)).await,
            CliCommand::Task(command) => Box::pin(task_commands::task(command)).await,
            CliCommand::Assignment(command) => Box::pin(assignment::assignment(command)).await,
            CliCommand::Moves(args) => Box::pin(moves::moves(args)).await,
            CliCommand::Explain(args) => Box::pin(explain::run(args)).await,
            CliCommand::Audit(args) => Box::pin(moves::audit(args)).await,
            CliCommand::Access(command) => access_commands::run(command),
            CliCommand::Check(args) => Box::pin(check::run(args)).await,
            CliCommand::Top(args) => Box::pin(top::run(args)).await,
            CliCommand::Debug(command) => Box::pin(debug_bundle::run(command)).await,
            CliCommand::Snapshot(command) => Box::pin(snapshots::run(command)).await,
            CliCommand::WhatIf(args) => Box::pin(planning::run(args)).await,
            CliCommand::Store(command) => Box::pin(store_commands::run(command)).await,
            CliCommand::Hot(args) => Box::pin(hot_keys::run(args)).await,
            CliCommand::Pause(command) => Box::pin(pause::pause(command)).await,
            CliCommand::Config(command) => Box::pin(config_commands::run(command)).await,
            CliCommand::Purge(args) => Box::pin(purge::run(args)).await,
            CliCommand::Shield(command) => proxy::shield_command::run(command),
            CliCommand::Cluster(command) => Box::pin(cluster_commands::cluster(command)).await,
            CliCommand::Assigner(args) => Box::pin(assigner_node::run(*args)).await,
            CliCommand::Proxy(args) => Box::pin(proxy::run(*args)).await,
            CliCommand::Reaper(_) => unreachable!("it has run without a runtime"),
            CliCommand::Agent(args) => Box::pin(mandoline_agent::run(*args)).await,
            CliCommand::Reload(args) => Box::pin(args.run()).await,
            CliCommand::Distributor(args) => {
                Box::pin(mandoline_distributor_process::run(*args)).await
            }
            CliCommand::Picker(args) => Box::pin(mandoline_picker::run(*args)).await,
            CliCommand::Demo(DemoCommand::Task(args)) => mandoline_dev::demo_task::run(*args).await,
            CliCommand::Sim(command) => mandoline_dev::sim::run(command).await,
            CliCommand::Completions(args) => Ok(shell_files::completions(args, Cli::command())),
            CliCommand::Man(args) => shell_files::man(&args, Cli::command()),
        }
    });
    // The command is done. Tasks that still run must not keep the process alive.
    runtime.shutdown_timeout(std::time::Duration::from_millis(500));
    code
}

#[cfg(test)]
mod tests {
    use clap_complete::Shell;

    use super::*;

    /// Counts the options of a command and its subcommands that have an environment variable.
    fn variables(command: &clap::Command) -> usize {
        let own = command.get_arguments().filter(|arg| arg.get_env().is_some()).count();
        own + command.get_subcommands().map(variables).sum::<usize>()
    }

    #[test]
    fn a_variable_that_is_empty_counts_as_not_set_for_every_command() {
        let all = variables(&Cli::command());
        assert!(all > 100, "{all}");
        assert_eq!(variables(&without_empty_variables(Cli::command(), |_| false)), all);
        assert_eq!(variables(&without_empty_variables(Cli::command(), |_| true)), 0);
    }

    #[test]
    fn the_help_lists_each_command_in_one_group() {
        let command = Cli::command();
        let shown = command.get_subcommands().filter(|it| !it.is_hide_set());
        let mut shown: Vec<&str> = shown.map(clap::Command::get_name).collect();
        let mut grouped = command_groups::GROUPS.map(|(_, names)| names).concat();
        shown.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, shown);
        let help = command_groups::with_groups(command.clone()).render_help().to_string();
        assert!(help.contains("First steps:\n  dev      Runs your own"), "{help}");
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    /// Returns the commands that do something and for which `has` is true, each by its words.
    fn commands(has: impl Fn(&clap::Command) -> bool) -> Vec<String> {
        fn add(
            command: &clap::Command,
            words: &str,
            has: &dyn Fn(&clap::Command) -> bool,
            to: &mut Vec<String>,
        ) {
            if !command.is_subcommand_required_set() && has(command) {
                to.push(words.trim().to_owned());
            }
            for subcommand in command
                .get_subcommands()
                .filter(|it| it.get_name() != mandoline_agent::REAPER_COMMAND)
            {
                add(subcommand, &format!("{words} {}", subcommand.get_name()), has, to);
            }
        }
        let mut found = vec![];
        add(&Cli::command(), "", &has, &mut found);
        found
    }

    fn shows(command: &clap::Command, option: &str) -> bool {
        command.get_arguments().any(|arg| arg.get_long() == Some(option) && !arg.is_hide_set())
    }

    #[test]
    fn every_command_is_completed_and_has_a_man_page() {
        let dir = tempfile::tempdir().unwrap();
        let mut script = Vec::new();
        clap_complete::generate(Shell::Bash, &mut Cli::command(), "mandoline", &mut script);
        let script = String::from_utf8(script).unwrap();
        clap_mangen::generate_to(Cli::command(), dir.path()).unwrap();
        for command in commands(|command| !command.is_hide_set()) {
            let page = format!("mandoline-{}.1", command.replace(' ', "-"));
            assert!(dir.path().join(&page).exists(), "{page}");
            let last = command.rsplit(' ').next().unwrap_or_default();
            assert!(script.contains(&format!(",{last})")), "{command}");
        }
    }

    #[test]
    fn every_command_with_output_for_programs_takes_json() {
        // Servers, files and schemas, and pages for people.
        let others = [
            "setup",
            "install",
            "job validate",
            "job schema",
            "store export",
            "shield rules",
            "access init",
            "access token",
            "top",
            "debug bundle",
            "snapshot restore",
            "assigner",
            "proxy",
            "proxy check",
            "proxy test",
            "proxy schema",
            "agent",
            "reload",
            "distributor",
            "picker",
            "demo task",
            "sim sensitivity",
            "completions",
            "man",
        ];
        assert_eq!(commands(|command| !shows(command, "json")), others);
        // It has more formats.
        assert_eq!(commands(|command| shows(command, "output")), ["sim balance"]);
    }

    #[test]
    fn a_command_about_one_job_takes_it_as_a_word() {
        // Servers, commands about a task whose name may exist in several jobs, a filter, several
        // jobs, and the name in a new spec.
        let others = [
            "task drain",
            "task may-restart",
            "task undrain",
            "pause add",
            "access init",
            "proxy",
            "agent",
            "distributor",
            "picker",
            "demo task",
            "sim advise",
        ];
        assert_eq!(commands(|command| shows(command, "job")), others);
    }

    #[test]
    fn commands_have_the_names_that_people_try() {
        let reads = |line: &str| {
            let args = line.split(' ').map(OsString::from);
            with_aliases(Cli::command()).try_get_matches_from(args).map(drop)
        };
        for line in ["job ls", "job show kv", "config ls", "assignment get kv", "task ls kv"] {
            assert!(reads(&format!("mandoline {line}")).is_ok(), "{line}");
        }
        with_aliases(Cli::command()).debug_assert();
    }

    #[test]
    fn a_tip_is_given_only_if_it_works() {
        let error = |line: &str| {
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let error = Cli::command().try_get_matches_from(&args).unwrap_err();
            without_wrong_tip(error, Cli::command(), &args).to_string()
        };
        assert!(!error("mandoline job get kv --xyz").contains("-- --xyz"));
        assert!(error("mandoline explain kv --xyz").contains("-- --xyz"));
        assert!(error("mandoline job get kv --jsn").contains("'--json'"));
    }

    #[test]
    fn every_command_says_what_it_is_for() {
        fn check(command: &clap::Command) {
            for subcommand in
                command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help")
            {
                assert!(subcommand.get_about().is_some(), "{}", subcommand.get_name());
                check(subcommand);
            }
        }
        check(&Cli::command());
    }
}
