//! The HTML report of a rebalancing: one file with its data, styles and scripts.
//!
//! The file has to open quickly after any run, so it holds a bounded number of *frames*. A frame is
//! one position of the slider. It stands for one round, or in a long run for several.

use std::cmp::Reverse;

use mandoline_assigner::api::web_page::{CHART_SCRIPTS, STYLE};
use mandoline_sim::rebalancing::{Balance, Event, RoundRecord};
use serde::Serialize;

use crate::sim::rounds::words::{self, KeyNames, task_name};

#[derive(Debug)]
pub(super) struct Report {
    rounds_per_frame: usize,
    frames: Vec<Frame>,
    /// The most tasks in any round.
    tasks_max: usize,
}

/// The fields are those of `Frame` in `report.js`.
#[derive(Debug, Default, Serialize)]
struct Frame {
    first_round: usize,
    last_round: usize,
    /// The round whose loads the frame shows: the one that was least even with Mandoline. A mean
    /// over the rounds would hide the peaks, and so flatter the planner.
    shown_round: usize,
    /// The names that belong to the loads. Empty if the loads are a sample by rank.
    tasks: Vec<String>,
    mandoline: FrameLoads,
    ring: FrameLoads,
    events: Vec<FrameEvent>,
    events_omitted: usize,
    moves: Vec<FrameMove>,
    slices_omitted: usize,
}

#[derive(Debug, Default, Serialize)]
struct FrameLoads {
    /// Each task's load over the mean, in the shown round.
    loads: Vec<f64>,
    /// The share of the load that moved, summed over the frame's rounds.
    moved: f64,
}

#[derive(Debug, Serialize)]
struct FrameEvent {
    round: usize,
    text: String,
    #[serde(skip)]
    importance: Importance,
}

/// If a frame has too many events, it keeps the most important ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Importance {
    MissingReport,
    HotKey,
    FleetChange,
}

#[derive(Debug, Serialize)]
struct FrameMove {
    round: usize,
    route: String,
    what: String,
    why: String,
    #[serde(skip)]
    share: f64,
    #[serde(skip)]
    slices: usize,
}

#[derive(Serialize)]
struct ReportData<'a> {
    title: &'a str,
    summary: &'a [String],
    /// What the report has left out.
    notes: Vec<String>,
    frames: &'a [Frame],
}

impl Report {
    /// Begins the report of a run with this many rounds.
    pub(super) fn new(rounds: usize) -> Self {
        let rounds_per_frame = rounds.div_ceil(FRAMES_MAX).max(1);
        Self { rounds_per_frame, frames: Vec::new(), tasks_max: 0 }
    }

    /// Adds the next round.
    pub(super) fn add(&mut self, round: &RoundRecord, names: &KeyNames) {
        self.tasks_max = self.tasks_max.max(round.tasks.len());
        if round.number.is_multiple_of(self.rounds_per_frame) {
            self.frames.push(Frame { first_round: round.number + 1, ..Frame::default() });
        }
        let frame = self.frames.last_mut().expect("round 0 begins a frame");
        frame.last_round = round.number + 1;
        frame.add_loads(round);
        frame.add_events(round, names);
        frame.add_moves(round, names);
    }

    pub(super) fn into_html(mut self, title: &str, summary: &[String]) -> String {
        // A line of the chart follows either a name or a rank through the whole run. So if any
        // round has too many tasks for names, all rounds go by rank.
        if self.tasks_max > TASKS_MAX {
            self.frames.iter_mut().for_each(Frame::order_by_rank);
        }

        let data = ReportData { title, summary, notes: self.notes(), frames: &self.frames };
        // Keys and the title are the user's text. Without a `<` they cannot end the script element,
        // and `report.js` shows them only as text.
        let data = serde_json::to_string(&data).expect("numbers and names fit JSON");
        let data = data.replace('<', "\\u003c");
        let script = bundle(CHART_SCRIPTS.into_iter().chain([include_str!("report.js")]));
        format!(include_str!("report.html"), style = STYLE, script = script, data = data)
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.rounds_per_frame > 1 {
            notes.push(format!(
                "This run is summarised: each step of the slider stands for {} rounds. It shows the loads of the \
                 round in which Mandoline was least even, and the largest moves of all of them.",
                self.rounds_per_frame
            ));
        }
        if self.tasks_max > TASKS_MAX {
            notes.push(format!(
                "The {} tasks are summarised: the charts show {TASKS_MAX} of them, evenly spaced from the busiest \
                 to the idlest.",
                self.tasks_max
            ));
        }
        notes
    }
}

impl Frame {
    fn add_loads(&mut self, round: &RoundRecord) {
        self.mandoline.moved += round.mandoline.moved;
        self.ring.moved += round.ring.moved;

        let shown_busiest = self.mandoline.loads.iter().copied().reduce(f64::max);
        if shown_busiest.is_some() && round.mandoline.busiest <= shown_busiest {
            return;
        }
        self.shown_round = round.number + 1;
        self.mandoline.loads = shown_loads(&round.mandoline);
        self.ring.loads = shown_loads(&round.ring);
        self.tasks.clear();
        if round.tasks.len() <= TASKS_MAX {
            self.tasks.extend(round.tasks.iter().map(|id| task_name(*id)));
        }
    }

    fn order_by_rank(&mut self) {
        self.tasks.clear();
        self.mandoline.loads.sort_by(|a, b| b.total_cmp(a));
        self.ring.loads.sort_by(|a, b| b.total_cmp(a));
    }

    fn add_events(&mut self, round: &RoundRecord, names: &KeyNames) {
        self.events.extend(round.events.iter().map(|event| FrameEvent {
            round: round.number + 1,
            text: words::event(event, names),
            importance: match event {
                Event::Stopped(_) | Event::Joined(_) => Importance::FleetChange,
                Event::KeyBecameHot { .. } => Importance::HotKey,
                Event::ReportsMissing(_) => Importance::MissingReport,
            },
        }));

        self.events.sort_by_key(|event| Reverse(event.importance));
        self.events_omitted += self.events.len().saturating_sub(ROWS_MAX);
        self.events.truncate(ROWS_MAX);
    }

    /// Keeps the moves with the most load, and counts the slices of the others.
    fn add_moves(&mut self, round: &RoundRecord, names: &KeyNames) {
        let (largest, others) = round.moves.split_at(round.moves.len().min(ROWS_MAX));
        self.slices_omitted += others.iter().map(|group| group.slices).sum::<usize>();
        self.moves.extend(largest.iter().map(|group| FrameMove {
            round: round.number + 1,
            route: words::route(group),
            what: words::moved(group, names),
            why: words::reason(group),
            share: group.share,
            slices: group.slices,
        }));

        self.moves.sort_by(|a, b| b.share.total_cmp(&a.share));
        let dropped = self.moves.drain(self.moves.len().min(ROWS_MAX)..);
        self.slices_omitted += dropped.map(|step| step.slices).sum::<usize>();
    }
}

/// Returns the loads to three decimals. Of many tasks, it returns a sample by rank that includes
/// the busiest and the idlest.
fn shown_loads(balance: &Balance) -> Vec<f64> {
    let mut loads: Vec<f64> = balance.loads.iter().map(|load| (load * 1e3).round() / 1e3).collect();
    if loads.len() <= TASKS_MAX {
        return loads;
    }
    loads.sort_by(|a, b| b.total_cmp(a));
    (0..TASKS_MAX).map(|rank| loads[rank * (loads.len() - 1) / (TASKS_MAX - 1)]).collect()
}

/// Joins JavaScript modules into one, because a single file has nothing to import from. Each module
/// must follow those that it imports, and have its imports on one line each.
fn bundle(modules: impl Iterator<Item = &'static str>) -> String {
    let lines = modules.flat_map(str::lines).filter(|line| !line.starts_with("import "));
    lines.collect::<Vec<_>>().join("\n")
}

/// A slider of 600 pixels can reach each of so many frames.
const FRAMES_MAX: usize = 300;
/// With more, the bars would be too thin to see on a phone.
const TASKS_MAX: usize = 100;
/// The most events, and the most moves, of a frame.
const ROWS_MAX: usize = 12;
