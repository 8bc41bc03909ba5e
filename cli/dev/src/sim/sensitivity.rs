//! `mandoline sim sensitivity`: studies the constants of balancers, and prints a page of the
//! documentation.

use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::progress::ProgressLine;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::sensitivity::Study;

use crate::cpu_clock;
use crate::sim::{self, failure};

/// Studies how much the constants of Slicer's algorithm and of ours matter
///
/// Combines Slicer's number of slices for a task, its budgets, split factor and suppression of
/// moves at low load. Tries each of our constants at half and at twice its value. All of it runs on
/// six generated loads. Prints Markdown, and the same page each time. Takes some minutes, or some
/// seconds with --quick.
///
/// Of Slicer's constants, the suppression of moves at low load matters most, beside a band in which
/// moves stop, which is not in the paper. Its budgets for moves and merges hardly matter. Of ours,
/// `grow_to` matters most, and `error_widens` and the job's `band`, which trade evenness for churn.
///
/// Example: mandoline sim sensitivity > sensitivity.md
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct SensitivityArgs {
    /// Use few tasks and intervals, only to check that it works; the figures mean little
    #[arg(long)]
    quick: bool,
}

/// Runs the study, and prints the page.
pub(crate) fn run(args: &SensitivityArgs) -> Result<ExitCode, UserError> {
    let study = Study::new(args.quick).map_err(|error| failure(&error))?;
    let progress = ProgressLine::new("intervals", Some(study.intervals() as u64));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let page = study.markdown(threads, &cpu_clock::cpu_time, &|| progress.add(1));
    drop(progress);
    sim::print(&page)?;
    Ok(ExitCode::SUCCESS)
}
