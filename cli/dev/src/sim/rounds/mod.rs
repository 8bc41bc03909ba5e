//! `mandoline sim balance --rounds` and `--html`: shows Mandoline's planner at work, beside a ring.
//!
//! Rounds are printed as they are computed, and the report keeps a bounded number of frames, so a
//! long run needs little memory.

pub(crate) mod words;
mod summary;
mod listing;
mod report;

use std::fs::{self, OpenOptions};
use std::path::Path;

use mandoline_cli_support::progress::ProgressLine;
use mandoline_config_values::text::printable;
use mandoline_core::model::text::counted;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::rebalancing::Rebalancing;
use mandoline_sim::scenario::Scenario;

use crate::sim;
use crate::sim::rounds::report::Report;
use crate::sim::rounds::summary::Summary;
use crate::sim::rounds::words::KeyNames;

/// The run to show, and where to show it.
#[derive(Debug)]
pub(crate) struct RoundOptions<'a> {
    pub(crate) seed: u64,
    /// The number of tasks at the start.
    pub(crate) tasks: u32,
    pub(crate) replicas_max: Option<u32>,
    pub(crate) listing: Listing,
    pub(crate) html: Option<&'a Path>,
}

/// What goes to standard output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    /// Each round for people, and then the summary.
    Text,
    /// Each round as a JSON object on a line.
    Json,
    /// Only the summary, because the rounds go to the report.
    SummaryOnly,
}

/// Runs the scenario, prints its rounds, and writes the report.
pub(crate) fn run(
    scenario: &Scenario,
    mut names: KeyNames,
    options: &RoundOptions<'_>,
) -> Result<(), UserError> {
    // A wrong path should not cost a whole run. An earlier report stays until the new one is ready.
    if let Some(path) = options.html {
        let opened = OpenOptions::new().create(true).append(true).open(path);
        opened.map_err(|error| cannot_write(path, error))?;
    }
    let mut report = options.html.map(|path| (path, Report::new(scenario.count())));
    let title = format!("{} on {}", scenario.name(), counted(options.tasks.into(), "task"));
    if options.listing == Listing::Text {
        sim::print(&format!("{}\n\n{}\n", printable(&title), listing::INTRODUCTION))?;
    }

    // Printed rounds are their own progress, and a progress line would garble them.
    let is_quiet = options.listing == Listing::SummaryOnly;
    let progress = is_quiet.then(|| ProgressLine::new("rounds", Some(scenario.count() as u64)));
    let mut summary = Summary::new(scenario.warmup());
    for round in Rebalancing::new(scenario, options.seed, options.replicas_max) {
        names.name_keys_of(&round);
        summary.add(&round);
        match options.listing {
            Listing::Text => sim::print(&listing::text(&round, &names))?,
            Listing::Json => sim::print_json(&listing::json(&round, &names))?,
            Listing::SummaryOnly => progress.iter().for_each(|progress| progress.add(1)),
        }
        if let Some((_, report)) = &mut report {
            report.add(&round, &names);
        }
    }
    drop(progress);

    let summary = summary.sentences();
    if options.listing != Listing::Json {
        sim::print(&format!("{}\n", summary.join("\n")))?;
    }
    if let Some((path, report)) = report {
        let page = report.into_html(&title, &summary);
        fs::write(path, page).map_err(|error| cannot_write(path, error))?;
        eprintln!("wrote {}: open it in a browser", path.display());
    }
    Ok(())
}

fn cannot_write(path: &Path, error: std::io::Error) -> UserError {
    UserError::new(format!("cannot write {}", path.display())).because(error)
}
