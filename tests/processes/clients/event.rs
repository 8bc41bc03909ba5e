//! A recorded event of a watch, as a server-sent event and as a gRPC message.

use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::slice::Slice;
use mandoline_proto::pb;
use mandoline_proto::pb::task_change::Change;
use mandoline_proto::pb::update::Update;
use prost::Message as _;
use serde_json::Value;

#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) text: String,
    pub(super) message: pb::Update,
}

impl Event {
    /// Translates an event. It checks nothing, since some events are wrong on purpose.
    pub(super) fn new(name: &str, data: &str, is_exclusive: bool) -> Self {
        let json: Value = serde_json::from_str(data).unwrap();
        let job = json["job"].as_str().unwrap().to_owned();
        let tasks = list(&json["tasks"]).map(task);
        let slices = list(&json["slices"]).map(|it| patch(it, is_exclusive));
        let update = match name {
            "full" => {
                let run = |it: pb::Patch| pb::Run {
                    first: it.slice.unwrap().first,
                    assigned: it.assigned,
                };
                let tasks = tasks.collect();
                let slices = slices.map(run).collect();
                let generation = generation(&json["generation"]);
                let full = pb::Assignment { job, generation, tasks, slices, spill_cap: 0 };
                Update::Full(pb::Part { bytes: full.encode_to_vec().into(), last: true })
            }
            "delta" => {
                let gone = list(&json["gone"]).map(|it| Change::Gone(session(it)));
                let changes = tasks.map(Change::Set).chain(gone);
                let tasks = changes.map(|it| pb::TaskChange { change: Some(it) }).collect();
                let from = generation(&json["from"]);
                let to = generation(&json["generation"]);
                let slices = slices.collect();
                Update::Delta(pb::Delta { job, from, to, tasks, slices, spill_cap: 0 })
            }
            _ => Update::Unknown(job),
        };
        let id = json["generation"].as_str().map(|id| format!("id: {id}\n")).unwrap_or_default();
        let text = format!("event: {name}\n{id}data: {}\n\n", data.replace('\n', "\ndata: "));
        Self { text, message: pb::Update { update: Some(update) } }
    }
}

fn task(task: &Value) -> pb::Task {
    let text = |field: &str| task[field].as_str().unwrap().to_owned();
    let info = pb::TaskInfo { name: text("task"), address: text("address"), ..Default::default() };
    let phase = pb::Phase::Serving.into();
    pb::Task { session: session(&task["session"]), info: Some(info), phase, lease_ms: 0 }
}

fn patch(slice: &Value, exclusive: bool) -> pb::Patch {
    let range: Slice = slice["slice"].as_str().unwrap().parse().unwrap();
    let replica = |it: &Value| pb::Replica {
        session: session(&it["session"]),
        since: generation(&it["since"]),
    };
    let assigned = pb::Assigned {
        replicas: list(&slice["replicas"]).map(replica).collect(),
        load: 0,
        token: generation(&slice["token"]),
        exclusive,
        transit: Some(&slice["transit"]).filter(|it| !it.is_null()).map(transit),
    };
    let slice = pb::Slice { first: range.first().0, last: range.last().0 };
    pb::Patch { slice: Some(slice), assigned: Some(assigned) }
}

fn transit(transit: &Value) -> pb::Transit {
    let id: HandOffId = transit["hand_off"].as_str().unwrap().parse().unwrap();
    let step =
        if transit["step"] == "releasing" { pb::Step::Releasing } else { pb::Step::Preparing };
    let from = session(&transit["from"]);
    let to = session(&transit["to"]);
    pb::Transit { id: Some(id.into()), from, to, step: step.into(), is_finishing: false }
}

fn generation(text: &Value) -> Option<pb::Generation> {
    text.as_str().map(|text| text.parse::<Generation>().unwrap().into())
}

fn session(number: &Value) -> u64 {
    number.as_u64().unwrap()
}

fn list(items: &Value) -> impl Iterator<Item = &Value> {
    items.as_array().into_iter().flatten()
}
