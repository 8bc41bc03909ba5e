//! `mandoline sim dicer-chaos`: runs our planner on recorded rounds of Dicer's own test.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::progress::ProgressLine;
use mandoline_core::model::user_error::UserError;
use mandoline_sim::chaos::{self, ChaosReport, PlannerSummary};
use mandoline_sim::percentile::Percentiles;
use serde::Serialize;

use crate::cpu_clock;
use crate::sim;
use crate::sim::explained_table::ExplainedTable;

/// Compares our planner with Dicer on the recorded rounds of Dicer's chaos test
///
/// Each line of the file is a round: a load map, the live tasks, the job's settings, and the
/// results of Dicer's own algorithm. The rounds follow each other, and everything changes in each.
/// The file is plain or zstd.
///
/// over, under: the hottest task above and the coldest below the mean load, in relation to
///              max_load_hint
/// churn:       the share of the load that is newly on a task (of r replicas each counts 1/r)
/// ms:          CPU time of a plan; Dicer's is as recorded, on another machine
///
/// Percentiles are by nearest rank.
///
/// Dicer's churn is the sum of what was recorded by cause. Its times are of a cold virtual machine,
/// so compare only magnitudes. Its over and under count the reservation as load, and relate to the
/// mean if that is above the hint; the last line gives ours by that measure too. Our job begins
/// with an assignment from before there was load. The file does not say what Dicer began with.
///
/// Example: mandoline sim dicer-chaos dicer_chaos_seed1.jsonl.zst --json
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ChaosArgs {
    /// File with the recorded rounds, plain or zstd
    file: PathBuf,
    /// Print one JSON object on a line
    #[arg(long)]
    json: bool,
}

/// Runs to the end of the file.
pub(crate) fn run(args: &ChaosArgs) -> Result<ExitCode, UserError> {
    let progress = ProgressLine::new("rounds", None);
    let report = chaos::replay(&args.file, &mut cpu_clock::cpu_time, &mut || progress.add(1));
    drop(progress);
    let report = report.map_err(|error| sim::failure(&error))?;
    if args.json {
        sim::print_json(&ChaosJson::from(&report))?;
    } else {
        sim::print(&as_text(&report))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The JSON form, the same for both sides.
#[derive(Serialize)]
struct ChaosJson {
    mandoline: ChaosSideJson,
    dicer: ChaosSideJson,
}

#[derive(Serialize)]
struct ChaosSideJson {
    over: PercentilesJson,
    under: PercentilesJson,
    churn: PercentilesJson,
    ms: PercentilesJson,
}

#[derive(Serialize)]
struct PercentilesJson {
    p50: f64,
    p90: f64,
    p99: f64,
    max: f64,
}

impl From<Percentiles> for PercentilesJson {
    fn from(Percentiles { p50, p90, p99, max }: Percentiles) -> Self {
        Self { p50, p90, p99, max }
    }
}

impl From<PlannerSummary> for ChaosSideJson {
    fn from(PlannerSummary { over, under, churn, ms }: PlannerSummary) -> Self {
        Self { over: over.into(), under: under.into(), churn: churn.into(), ms: ms.into() }
    }
}

impl From<&ChaosReport> for ChaosJson {
    fn from(report: &ChaosReport) -> Self {
        Self { mandoline: report.mandoline.into(), dicer: report.dicer.into() }
    }
}

fn as_text(report: &ChaosReport) -> String {
    let mut table = ExplainedTable::new(&[
        (
            "FIGURE",
            "over and under: the busiest task above and the idlest below the mean, relative to\nmax_load_hint; churn: the share of the load that moves; ms: the CPU time of a plan",
        ),
        ("SIDE", "our planner, or the recorded results of Dicer's"),
        ("P50", "the figure in a typical round"),
        ("P90", "the figure that one round of ten exceeds"),
        ("P99", "the figure that one round of a hundred exceeds"),
        ("MAX", "the figure in the worst round"),
    ]);
    let mut rows = |figure: &str, digits, of: fn(&PlannerSummary) -> Percentiles| {
        for (name, side) in [("mandoline", &report.mandoline), ("dicer", &report.dicer)] {
            let Percentiles { p50, p90, p99, max } = of(side);
            let figures = [p50, p90, p99, max].map(|value| format!("{value:.digits$}"));
            table.row([figure.to_owned(), name.to_owned()].into_iter().chain(figures));
        }
    };
    rows("over", 4, |side| side.over);
    rows("under", 4, |side| side.under);
    rows("churn", 4, |side| side.churn);
    rows("ms", 3, |side| side.ms);
    let PlannerSummary { over, under, .. } = &report.reserved;
    format!(
        "{table}\n{} rounds. With the reservation counted as load, mandoline is over by {:.4} {:.4} {:.4} {:.4} and under by {:.4} {:.4} {:.4} {:.4}.\n",
        report.rounds,
        over.p50,
        over.p90,
        over.p99,
        over.max,
        under.p50,
        under.p90,
        under.p99,
        under.max,
    )
}
