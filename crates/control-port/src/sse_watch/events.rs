//! The text of a watch's events: a delta or a full assignment, with JSON data.

use std::sync::Arc;

use axum::body::Bytes;
use mandoline_core::model::assignment::{Assignment, Replica, SliceAssignment};
use mandoline_core::model::delta::{Delta, TaskChange};
use mandoline_core::model::hand_off::Transit;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::{Task, TaskPhase};
use mandoline_distributor::hub::Frame;
use mandoline_distributor::hub::shared_text::SharedText;
use mandoline_proto::task_labels::routing_labels;
use mandoline_proto::update::{Assembler, Update};
use serde_json::{Value, json};

/// The slices or tasks in one piece. It takes a tenth of a millisecond, and some 64 KiB.
pub(super) const ITEMS_PER_PIECE: usize = 256;

/// Returns the event for a delta that the hub has encoded.
pub(super) fn delta_event(frame: &Frame) -> String {
    let Ok(Some(Update::Delta(delta))) = Assembler::default().take_bytes(&frame.message()) else {
        unreachable!("the hub has encoded a delta")
    };
    format!("event: delta\nid: {}\ndata: {}\n\n", delta.to, delta_json(&delta))
}

/// A full assignment on its way out, in pieces. Each piece is a `data` line of its own. A client
/// joins the lines of an event with line feeds, and JSON treats them as white space.
pub(super) struct AssignmentPieces {
    pub(super) assignment: Arc<Assignment>,
    pub(super) text: SharedText,
    /// The number of pieces that this watcher has.
    pub(super) sent: usize,
}

impl AssignmentPieces {
    /// Returns the next piece: the head, then tasks, then slices, then the end.
    pub(super) fn next(&mut self) -> Option<Bytes> {
        let first_of_slices = 1 + self.assignment.tasks.len().div_ceil(ITEMS_PER_PIECE);
        let last = first_of_slices + self.assignment.slices.count().div_ceil(ITEMS_PER_PIECE);
        let index = self.sent;
        if index > last {
            return None;
        }
        self.sent += 1;
        Some(self.text.piece(index, || match index {
            0 => self.head(),
            _ if index < first_of_slices => self.tasks((index - 1) * ITEMS_PER_PIECE),
            _ if index < last => self.slices((index - first_of_slices) * ITEMS_PER_PIECE),
            _ => "data: ]}\n\n".to_owned(),
        }))
    }

    fn head(&self) -> String {
        let Assignment { job, generation, spill, .. } = &*self.assignment;
        let job = json!(job.as_str());
        let spill = json!(spill.map(|cap| cap.to_string()));
        let exclusive = self.assignment.is_exclusive();
        format!(
            "event: full\nid: {generation}\ndata: {{\"job\":{job},\"generation\":\"{generation}\",\
             \"exclusive\":{exclusive},\"spill\":{spill},\"tasks\":[\n"
        )
    }

    fn tasks(&self, from: usize) -> String {
        let tasks = self.assignment.tasks.values().skip(from).take(ITEMS_PER_PIECE);
        piece(from, tasks.map(|task| task_json(task)))
    }

    fn slices(&self, from: usize) -> String {
        let slices = &self.assignment.slices;
        let to = slices.count().min(from + ITEMS_PER_PIECE);
        let opening = if from == 0 { "data: ],\"slices\":[\n" } else { "" };
        let slice = |index| slice_json(slices.slice_at(index), slices.value_at(index));
        opening.to_owned() + &piece(from, (from..to).map(slice))
    }
}

/// Returns a line with items of a list. The first has the index `from`.
fn piece(from: usize, items: impl Iterator<Item = Value>) -> String {
    let mut line = "data: ".to_owned();
    for (index, item) in items.enumerate() {
        if from + index > 0 {
            line.push(',');
        }
        line.push_str(&item.to_string());
    }
    line.push('\n');
    line
}

fn delta_json(delta: &Delta) -> Value {
    let mut set = vec![];
    let mut gone = vec![];
    for change in &delta.tasks {
        match change {
            TaskChange::Set(task) => set.push(task_json(task)),
            TaskChange::Gone(session) => gone.push(json!(session.0)),
        }
    }
    let slices = delta.slices.iter().map(|(slice, assigned)| slice_json(*slice, assigned));
    json!({
        "job": delta.job.as_str(),
        "from": delta.from.to_string(),
        "generation": delta.to.to_string(),
        "spill": delta.spill.map(|cap| cap.to_string()),
        "tasks": set,
        "gone": gone,
        "slices": slices.collect::<Vec<_>>(),
    })
}

fn task_json(task: &Task) -> Value {
    json!({
        "session": task.session.0,
        "task": task.info.name.as_str(),
        "address": task.info.address.as_str(),
        "watch": task.info.watch.as_ref().map(|address| address.as_str()),
        "labels": routing_labels(&task.info),
        "capacity": f64::from(task.info.capacity.thousandths()) / 1e3,
        "revision": task.info.revision,
        "phase": match task.phase {
            TaskPhase::Serving => "serving",
            TaskPhase::Draining => "draining",
        },
    })
}

pub(super) fn slice_json(slice: Slice, assigned: &SliceAssignment) -> Value {
    let replica = |replica: &Replica| json!({ "session": replica.session.0, "since": replica.since.to_string() });
    let transit = |transit: &Transit| {
        // Callers know two phases, as on the wire.
        let step = if assigned.is_releasing() { "releasing" } else { "preparing" };
        json!({
            "hand_off": transit.id.to_string(),
            "step": step,
            "from": transit.from.map(|from| from.0),
            "to": transit.to.0,
        })
    };
    json!({
        "slice": slice.to_string(),
        "replicas": assigned.replicas.as_slice().iter().map(replica).collect::<Vec<_>>(),
        "load": assigned.load.units(),
        "token": assigned.token.to_string(),
        "transit": assigned.transit.as_deref().map(transit),
    })
}
