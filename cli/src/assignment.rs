//! The commands `assignment show|freeze|unfreeze|pin|unpin|release`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::{Subcommand, ValueEnum};
use mandoline_cli_support::assigner_client::{AdminStub, AssignerClient};
use mandoline_cli_support::status_output;
use mandoline_cli_support::text_table::TextTable;
use mandoline_core::model::assignment::{Assignment, SliceAssignment};
use mandoline_core::model::hand_off::Transit;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::SessionId;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_proto::update::{Assembler, Update};
use serde_json::{Value, json};

use crate::admin_commands::AdminArgs;
use crate::key_selector::KeySelector;

/// Shows and controls a job's assignment: which task serves which keys
#[derive(Debug, Subcommand)]
pub(crate) enum AssignmentCommand {
    /// Shows a job's slices (its ranges of keys) with their tasks, load and age
    ///
    /// The load can be up to a minute old. To see which keys have the most load right now, use
    /// `mandoline hot`. The command exits with 1 if the job does not exist.
    ///
    /// Examples:
    ///   mandoline assignment show kv
    ///   mandoline assignment show kv --sort load
    ///   mandoline assignment show kv --key user-17
    #[command(verbatim_doc_comment)]
    Show {
        /// The job's name
        job: JobName,
        /// Show only the slice of this key
        #[arg(long, conflicts_with = "task")]
        key: Option<String>,
        /// Show only the slices of this task
        #[arg(long)]
        task: Option<TaskName>,
        /// Order of the slices
        #[arg(long, value_enum, default_value_t)]
        sort: Sort,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Stops load balancing for a job: slices move only if their task is lost or drained
    Freeze {
        /// The job's name
        job: JobName,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Resumes load balancing for a frozen job
    Unfreeze {
        /// The job's name
        job: JobName,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Pins keys to a task, whatever its load; pin the same keys again to change the task
    ///
    /// The pin refers to the task's name. It survives restarts of the task, and has no effect while
    /// no task has that name.
    ///
    /// Examples:
    ///   mandoline assignment pin kv 0000000000000000..3fffffffffffffff kv-3
    ///   mandoline assignment pin kv key:user-17 kv-3
    ///   mandoline assignment pin kv group:tenant-7 kv-3
    #[command(verbatim_doc_comment)]
    Pin {
        /// The job's name
        job: JobName,
        /// The keys: FIRST..LAST in hex, both included, key:KEY or group:GROUP
        keys: KeySelector,
        /// The task's name
        task: TaskName,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Removes a pin
    Unpin {
        /// The job's name
        job: JobName,
        /// The keys, exactly as they were pinned
        keys: KeySelector,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Ends the quarantine of a key range that crashed several tasks
    ///
    /// Example: mandoline assignment release kv 7700000000000000..77ffffffffffffff
    Release {
        /// The job's name
        job: JobName,
        /// The key range, exactly as `mandoline status` shows it
        keys: KeySelector,
        #[command(flatten)]
        ask: AdminArgs,
    },
}

/// Order of the slices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Sort {
    /// By position in the key space.
    #[default]
    Keys,
    /// By load, highest first.
    Load,
}

/// Runs `assignment`.
pub(crate) async fn assignment(command: AssignmentCommand) -> Result<ExitCode, UserError> {
    match command {
        AssignmentCommand::Show { job, key, task, sort, ask } => {
            return show(&job, key, task, sort, &ask).await;
        }
        AssignmentCommand::Freeze { job, ask } => freeze(&job, true, &ask).await?,
        AssignmentCommand::Unfreeze { job, ask } => freeze(&job, false, &ask).await?,
        AssignmentCommand::Pin { job, keys, task, ask } => {
            let request = pb::PinSliceRequest {
                job: job.to_string(),
                slice: Some(keys.slice.into()),
                task: task.to_string(),
            };
            ask.client()?.change(request, &show_command(&job), AdminStub::pin_slice).await?;
            let json = json!({ "job": job.as_str(), "slice": keys.slice.to_string(), "task": task.as_str() });
            ask.output.print(&json, format!("{keys} of job {job} is pinned to task {task}\n"));
        }
        AssignmentCommand::Unpin { job, keys, ask } => {
            let slice = Some(keys.slice.into());
            let request = pb::UnpinSliceRequest { job: job.to_string(), slice };
            ask.client()?.change(request, &show_command(&job), AdminStub::unpin_slice).await?;
            let json = json!({ "job": job.as_str(), "slice": keys.slice.to_string() });
            ask.output.print(&json, format!("{keys} of job {job} is no longer pinned\n"));
        }
        AssignmentCommand::Release { job, keys, ask } => {
            let slice = Some(keys.slice.into());
            let request = pb::ReleaseSliceRequest { job: job.to_string(), slice };
            ask.client()?.change(request, &show_command(&job), AdminStub::release_slice).await?;
            let json = json!({ "job": job.as_str(), "slice": keys.slice.to_string() });
            ask.output.print(&json, format!("{keys} of job {job} is no longer quarantined\n"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the command that shows whether a change took effect.
fn show_command(job: &JobName) -> String {
    format!("mandoline assignment show {job}")
}

async fn freeze(job: &JobName, frozen: bool, ask: &AdminArgs) -> Result<(), UserError> {
    let request = pb::FreezeJobRequest { job: job.to_string(), unfreeze: !frozen };
    ask.client()?.change(request, &show_command(job), AdminStub::freeze_job).await?;
    let text = if frozen {
        format!("job {job} is frozen: slices move only if their task is lost or drained\n")
    } else {
        format!("job {job} is balanced again\n")
    };
    ask.output.print(&json!({ "job": job.as_str(), "frozen": frozen }), text);
    Ok(())
}

/// Prints the assignment, or only the slice of a key or the slices of a task.
async fn show(
    job: &JobName,
    key: Option<String>,
    task: Option<TaskName>,
    sort: Sort,
    ask: &AdminArgs,
) -> Result<ExitCode, UserError> {
    let Some((client, status)) = ask.find_job(job).await? else { return Ok(ExitCode::from(1)) };
    let assignment = fetch(&client, job).await?;
    if let Some(task) = &task
        && !assignment.tasks.values().any(|known| known.info.name == *task)
    {
        eprintln!("job {job} has no task {task}: `mandoline task list {job}` shows its tasks");
        return Ok(ExitCode::from(1));
    }
    let pins = status.pins.into_iter();
    let page = AssignmentPage {
        assignment,
        key: key.map(|key| SliceKey::of(key.as_bytes())),
        task,
        sort,
        frozen: status.frozen,
        pins: pins.filter_map(|pin| Some((pin.slice?.try_into().ok()?, pin.task))).collect(),
        quarantined: status.confined,
    };
    ask.output.print(&page.json(), page.table());
    Ok(ExitCode::SUCCESS)
}

async fn fetch(client: &AssignerClient, job: &JobName) -> Result<Assignment, UserError> {
    let request = pb::GetAssignmentRequest { job: job.to_string() };
    // The closure reads all parts. If the node dies between two of them, the client asks the next
    // node.
    let call = async |admin: &mut AdminStub, request| {
        let mut parts = admin.get_assignment(request).await?.into_inner();
        let mut assembler = Assembler::default();
        while let Some(part) = parts.message().await? {
            let update = Some(pb::update::Update::Full(part));
            let assembled = assembler.take(pb::Update { update });
            let assembled =
                assembled.map_err(|error| tonic::Status::internal(error.to_string()))?;
            if let Some(Update::Full(assignment)) = assembled {
                return Ok(tonic::Response::new(assignment));
            }
        }
        Err(tonic::Status::unavailable(
            "the assigner closed the stream before the assignment was complete",
        ))
    };
    client.ask(request, call).await
}

/// The output of `assignment show`.
struct AssignmentPage {
    assignment: Assignment,
    /// Show only the slice of this key.
    key: Option<SliceKey>,
    /// Show only the slices of this task.
    task: Option<TaskName>,
    sort: Sort,
    frozen: bool,
    pins: Vec<(Slice, String)>,
    quarantined: Vec<pb::Confined>,
}

impl AssignmentPage {
    fn slices(&self) -> Vec<(Slice, &SliceAssignment)> {
        let is_selected = |(slice, assigned): &(Slice, &SliceAssignment)| {
            self.key.is_none_or(|key| slice.contains(key))
                && self.task.as_ref().is_none_or(|task| {
                    assigned
                        .replicas
                        .as_slice()
                        .iter()
                        .any(|it| self.name(it.session) == task.as_str())
                })
        };
        let mut slices: Vec<_> = self.assignment.slices.iter().filter(is_selected).collect();
        if self.sort == Sort::Load {
            slices.sort_by_key(|(_, assigned)| Reverse(assigned.load));
        }
        slices
    }

    fn name(&self, session: SessionId) -> &str {
        self.assignment.tasks.get(&session).map_or("?", |task| task.info.name.as_str())
    }

    /// Returns the tasks of a slice, and the target of its hand-off if it is moving.
    fn tasks(&self, assigned: &SliceAssignment) -> String {
        let replicas = assigned.replicas.as_slice().iter();
        let tasks: Vec<&str> = replicas.map(|replica| self.name(replica.session)).collect();
        let transit = assigned.transit.as_ref();
        let transit = transit.map(|to| format!(" -> {} ({})", self.name(to.to), to.step));
        tasks.join(",") + &transit.unwrap_or_default()
    }

    /// Returns the tasks that have pinned keys in a slice.
    fn pinned(&self, slice: Slice) -> Vec<&str> {
        let start = self.pins.partition_point(|(pin, _)| pin.last() < slice.first());
        let overlapping =
            self.pins[start..].iter().take_while(|(pin, _)| pin.first() <= slice.last());
        overlapping.map(|(_, task)| task.as_str()).collect()
    }

    fn json(&self) -> Value {
        let replica = |replica: &mandoline_core::model::assignment::Replica| {
            json!({
                "task": self.name(replica.session),
                "session": replica.session.0,
                "since": replica.since.to_string(),
            })
        };
        let transit = |transit: &Transit| {
            json!({
                "hand_off": transit.id.to_string(),
                "step": transit.step.to_string(),
                "from": transit.from.map(|from| self.name(from)),
                "to": self.name(transit.to),
            })
        };
        let slice = |(slice, assigned): (Slice, &SliceAssignment)| {
            json!({
                "slice": slice.to_string(),
                "replicas": assigned.replicas.as_slice().iter().map(replica).collect::<Vec<_>>(),
                "load": assigned.load.units(),
                "token": assigned.token.to_string(),
                "transit": assigned.transit.as_deref().map(transit),
            })
        };
        let pin =
            |(slice, task): &(Slice, String)| json!({ "slice": slice.to_string(), "task": task });
        let mut page = json!({
            "job": self.assignment.job.as_str(),
            "generation": self.assignment.generation.to_string(),
            "frozen": self.frozen,
            "spill": self.assignment.spill.map(|cap| cap.to_string()),
            "pins": self.pins.iter().map(pin).collect::<Vec<_>>(),
            "confined": self.quarantined.iter().map(status_output::quarantine_json).collect::<Vec<_>>(),
            "slices": self.slices().into_iter().map(slice).collect::<Vec<_>>(),
        });
        if let Some(key) = self.key {
            page["slice_key"] = key.to_string().into();
        }
        page
    }

    fn table(&self) -> String {
        let mut table = TextTable::new(&["SLICE", "TASKS", "LOAD", "SINCE", "PINNED"]);
        for (slice, assigned) in self.slices() {
            let replicas = assigned.replicas.as_slice();
            let since: Vec<String> = replicas.iter().map(|r| r.since.to_string()).collect();
            table.row([
                slice.to_string(),
                self.tasks(assigned),
                format!("{:.1}", assigned.load.units()),
                since.join(","),
                self.pinned(slice).join(","),
            ]);
        }
        let frozen = if self.frozen { "  frozen" } else { "" };
        let key = self.key.map_or_else(String::new, |key| format!("  key at {key}"));
        let spill =
            self.assignment.spill.map_or_else(String::new, |cap| format!("  spill above {cap}"));
        let Assignment { job, generation, slices, .. } = &self.assignment;
        let mut page = format!(
            "job {job}  generation {generation}  {} slices{frozen}{spill}{key}\n",
            slices.count()
        );
        let mut tasks: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (slice, task) in &self.pins {
            tasks.entry(task).or_default().push(slice.to_string());
        }
        for (task, slices) in tasks {
            page.push_str(&format!("pinned to {task}: {}\n", slices.join(", ")));
        }
        page.extend(self.quarantined.iter().map(status_output::quarantine_line));
        format!("{page}\n{table}")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mandoline_core::model::assignment::{Replica, Replicas};
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::hand_off::{HandOffId, HandOffPhase};
    use mandoline_core::model::load::Load;
    use mandoline_core::model::task::{Task, TaskInfo};

    use super::*;

    fn page() -> AssignmentPage {
        let number = |number| Generation { incarnation: 1, number };
        let mut assignment = Assignment::new("kv".parse().unwrap(), number(9));
        assignment.spill = Some(mandoline_core::model::spec::Ratio::percent(115));
        for (id, name) in [(1, "a"), (2, "b")] {
            let session = SessionId(id);
            let address = format!("h:{id}").parse().unwrap();
            let info = TaskInfo::new(name.parse().unwrap(), id, address);
            let task = Task::new(session, info);
            assignment.tasks.insert(session, Arc::new(task));
        }
        let one = |id| Replica { session: SessionId(id), since: number(2 + id) };
        for (slice, replicas) in [
            ("0..ffffffffffffffff", Replicas::One(one(1))),
            ("8000000000000000..ffffffffffffffff", [one(1), one(2)].into_iter().collect()),
        ] {
            let load = Load::from_milli(1_500);
            let assigned = SliceAssignment { replicas, load, token: number(4), transit: None };
            assignment.slices.set(slice.parse().unwrap(), assigned);
        }
        let pins = vec![("0..ff".parse().unwrap(), "a".to_owned())];
        AssignmentPage {
            assignment,
            key: None,
            task: None,
            sort: Sort::Keys,
            frozen: true,
            pins,
            quarantined: vec![],
        }
    }

    #[test]
    fn the_busiest_slices_come_first_where_that_is_asked_for() {
        let mut page = page();
        page.assignment.slices.value_at_mut(1).load = Load::from_milli(9_000);
        let first = |page: &AssignmentPage| page.json()["slices"][0]["load"].as_f64();
        assert_eq!(first(&page), Some(1.5));
        page.sort = Sort::Load;
        assert_eq!(first(&page), Some(9.0));
    }

    #[test]
    fn an_assignment_is_shown_to_people() {
        let expected = "\
job kv  generation 1.9  2 slices  frozen  spill above 115%
pinned to a: 0000000000000000..00000000000000ff

SLICE                               TASKS  LOAD  SINCE    PINNED
0000000000000000..7fffffffffffffff  a       1.5  1.3      a
8000000000000000..ffffffffffffffff  a,b     1.5  1.3,1.4  -
";
        assert_eq!(page().table(), expected);
        let of_b = AssignmentPage { task: "b".parse().ok(), ..page() }.table();
        assert!(of_b.contains("a,b") && !of_b.contains("7fffffffffffffff"), "{of_b}");
    }

    #[test]
    fn what_is_on_its_way_or_confined_is_shown() {
        let mut page = page();
        let slice: Slice = "8000000000000000..ffffffffffffffff".parse().unwrap();
        let mut assigned = page.assignment.get(slice.first()).1.clone();
        assigned.replicas = Replicas::Owner(assigned.replicas.of(SessionId(1)));
        let began = Generation { incarnation: 1, number: 8 };
        let id = HandOffId { began, first: slice.first() };
        let from = Some(SessionId(1));
        let to = SessionId(2);
        assigned.transit = Some(Arc::new(Transit { id, from, to, step: HandOffPhase::Releasing }));
        page.assignment.slices.set(slice, assigned);
        let crash = pb::Crash { session: 7, task: "b".to_owned(), before_ms: 1_500, held_ms: 200 };
        page.quarantined = vec![pb::Confined {
            slice: Some(pb::Slice { first: 0, last: 255 }),
            task: "a".to_owned(),
            crashes: vec![crash],
        }];
        let table = page.table();
        let json = page.json();
        assert!(table.contains("  a -> b (releasing)  "), "{table}");
        let confined = "quarantined on a: 0000000000000000..00000000000000ff, crashed tasks: b (s7) 1.5s before the quarantine, after 0.2s with the keys\n";
        assert!(table.contains(confined), "{table}");
        let transit =
            json!({ "hand_off": id.to_string(), "step": "releasing", "from": "a", "to": "b" });
        assert_eq!(
            (&json["slices"][0]["transit"], &json["slices"][1]["transit"]),
            (&Value::Null, &transit)
        );
        assert_eq!(json["confined"][0]["crashes"][0]["task"], "b");
    }

    #[test]
    fn an_assignment_is_shown_to_programs() {
        let all = page().json();
        assert_eq!(all["frozen"], true);
        assert_eq!(all["spill"], "115%");
        assert_eq!(all["pins"][0]["task"], "a");
        assert_eq!(all["slices"][1]["replicas"][1]["since"], "1.4");
        assert_eq!(all["slices"][1]["load"], 1.5);
        // From the XXH3 specification: e6c632b61e964e1f.
        let one = AssignmentPage { key: Some(SliceKey::of(b"a")), ..page() }.json();
        assert_eq!(one["slice_key"], "e6c632b61e964e1f");
        assert_eq!(one["slices"].as_array().unwrap().len(), 1);
        assert_eq!(one["slices"][0]["slice"], "8000000000000000..ffffffffffffffff");
    }
}
