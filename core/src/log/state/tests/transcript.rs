//! A small language for hand-offs. Each line has a command and the resulting slices.

use std::fmt::Write;

use super::*;
use crate::model::key_hash::SliceKey;

/// Applies the commands in `text` to a job with these tasks, and checks the result of each. Tasks
/// with a `+` after their name prepare for slices.
///
/// Commands:
///
/// * `a -> b`: a move; `-` stands for no task, and `80: a -> b` moves the slice that begins at
///   these digits,
/// * `split 80`, `merge`,
/// * `drain a`, `undrain a`, `join a`, `end a`,
/// * `again a`: the process registers again, and declares its own session stopped,
/// * `release`, `acknowledged a`, `lapsed`, `switch`, `abort`: steps of the last hand-off, or with
///   `of 6` of the one that began in this generation.
///
/// A result is a text such as `a@5 #5, preparing for b`: the task with its `since`, the token, and
/// the hand-off. `stale` means that no hand-off fits the step. Other refusals are written as `no`
/// and a part of the message.
pub(super) fn check(kind: Consistency, names: &str, text: &str) {
    check_with(&[], kind, names, text);
}

/// Does the same with features on.
pub(super) fn check_with(features: &[Feature], kind: Consistency, names: &str, text: &str) {
    let mut scene = Scene::new(kind, names);
    for feature in features {
        scene.state.apply(Command::EnableFeature { feature: *feature }).unwrap();
    }
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (command, expected) = line.split_once('|').unwrap();
        let found = scene.act(command.trim());
        let expected = expected.trim();
        match expected.strip_prefix("no ") {
            Some(part) => assert!(found.contains(part), "{line}\nfound: {found}"),
            None => assert_eq!(found, expected, "{line}"),
        }
    }
}

/// A job, and the assignment of a watcher that follows it.
pub(super) struct Scene {
    pub(super) state: ClusterState,
    followed: Arc<Assignment>,
    began: u64,
    sessions: BTreeMap<String, SessionId>,
}

impl Scene {
    pub(super) fn new(kind: Consistency, names: &str) -> Self {
        let mut state = ClusterState::default();
        let spec = JobSpec { consistency: kind, ..JobSpec::new(kv()) };
        state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
        let followed = Arc::clone(&state.jobs[&kv()].assignment);
        let mut scene = Self { state, followed, began: 0, sessions: BTreeMap::new() };
        for name in names.split_whitespace() {
            scene.act(&format!("join {name}"));
        }
        scene
    }

    /// Resets the watcher to the current assignment, as after a full update.
    pub(super) fn follow(&mut self) {
        self.followed = Arc::clone(&self.state.jobs[&kv()].assignment);
    }

    pub(super) fn assignment(&self) -> &Assignment {
        &self.state.jobs[&kv()].assignment
    }

    pub(super) fn session(&self, name: &str) -> SessionId {
        self.sessions[name]
    }

    pub(super) fn act(&mut self, line: &str) -> String {
        let (line, began) = match line.split_once(" of ") {
            Some((line, began)) => (line, began.parse().unwrap()),
            None => (line, self.began),
        };
        let words: Vec<&str> = line.split_whitespace().collect();
        let id = |first| HandOffId { began: Generation { incarnation: 1, number: began }, first };
        let step_at = |at: &str, act| Command::HandOff {
            job: kv(),
            steps: vec![(id(key(at.trim_end_matches(':'))), act)],
        };
        let step = |act| step_at("00", act);
        let job = kv();
        let command = match words[..] {
            [from, "->", to] => self.change(self.step(Slice::FULL, from, to)),
            [at, from, "->", to] => {
                let slice = self.assignment().get(key(at.trim_end_matches(':'))).0;
                self.change(self.step(slice, from, to))
            }
            ["split", at] => self.change(Edit::Split { at: key(at), low: Load::ZERO }),
            ["merge"] => self.change(Edit::Merge(Slice::FULL)),
            ["join", name] => Command::Register { job, info: process(name), stopped: None },
            ["join", name, "finishing"] => {
                let mut info = process(name);
                info.abilities.finish_within = Some(Duration::from_secs(300));
                Command::Register { job, info, stopped: None }
            }
            ["again", name] => {
                let stopped = Some(self.session(name));
                Command::Register { job, info: process(name), stopped }
            }
            ["drain", name] => Command::Drain { job, session: self.session(name) },
            ["undrain", name] => Command::Undrain { job, session: self.session(name) },
            ["end", name] => {
                Command::EndSession { job, session: self.session(name), reason: EndReason::Lost }
            }
            ["ask"] => step(HandOffStep::AskConsent),
            ["divide", at] => step(HandOffStep::Divide { at: key(at) }),
            [at, "release"] => step_at(at, HandOffStep::Release),
            [at, "lapsed"] => step_at(at, HandOffStep::Lapsed),
            ["release"] => step(HandOffStep::Release),
            ["acknowledged", by] => step(HandOffStep::Acknowledged { by: self.session(by) }),
            ["lapsed"] => step(HandOffStep::Lapsed),
            ["switch"] => step(HandOffStep::Switch),
            ["abort"] => step(HandOffStep::Abort),
            _ => panic!("cannot read {line:?}"),
        };
        self.apply(command)
    }

    /// Applies a command and checks the general rules. A refused command changes nothing. Any other
    /// creates a new generation with a matching delta, and each task that gets a slice gets a
    /// greater token than any before.
    pub(super) fn apply(&mut self, command: Command) -> String {
        let before = self.state.clone();
        let joins = match &command {
            Command::Register { info, .. } => Some(info.name.as_str().to_owned()),
            _ => None,
        };
        let applied = match self.state.apply(command) {
            Ok(applied) => applied,
            Err(refused) => {
                assert_eq!(self.state, before, "{refused}");
                let stale = matches!(refused, CommandError::StaleHandOff { .. });
                return if stale { "stale".to_owned() } else { refused.to_string() };
            }
        };
        if let (Some(name), CommandReply::Session(session)) = (joins, applied.reply) {
            self.sessions.insert(name, session);
        }
        let old = Arc::clone(&self.followed);
        match applied.delta {
            Some(delta) => {
                self.followed = Arc::new(delta.apply_to(&old).unwrap());
                assert_eq!(self.followed.generation, old.generation.next());
            }
            // Only stored loads change without a delta.
            None => {
                self.follow();
                assert_eq!(self.followed.generation, old.generation);
            }
        }
        let new = Arc::clone(&self.state.jobs[&kv()].assignment);
        assert_eq!(new, self.followed);
        assert_eq!(new.broken_slice(), None);
        tokens_grow(&old, &new);
        if let Some(began) =
            new.slices.iter().find_map(|(_, one)| Some(one.transit.as_ref()?.id.began))
        {
            self.began = began.number;
        }
        shown(&new)
    }

    fn step(&self, slice: Slice, from: &str, to: &str) -> Edit {
        let named = |name: &str| (name != "-").then(|| self.session(name));
        let from = named(from);
        let to = named(to);
        let none = Load::ZERO;
        let reason = Reason::Load;
        Edit::Move(Move { slice, from, to, reason, load: none, before: none, after: none })
    }

    pub(super) fn change(&self, edit: Edit) -> Command {
        plan(self.assignment().generation, vec![edit])
    }
}

/// Returns the command for a plan with these edits.
pub(super) fn plan(base: Generation, edits: Vec<Edit>) -> Command {
    let even = Ratio::from_millionths(1_000_000);
    let plan = Plan { base, edits, imbalance: (even, even), total: Load::ZERO, patience: 0 };
    Command::ApplyPlan { job: kv(), plan }
}

/// Checks that each new owner of a key has a greater token than all before, and that no token ever
/// shrinks.
pub(super) fn tokens_grow(old: &Assignment, new: &Assignment) {
    for (slice, now) in new.slices.iter() {
        for (_, before) in old.slices.touching(slice) {
            let had = |replica: &Replica| before.replicas.of(replica.session) == Some(*replica);
            let given = !now.replicas.as_slice().iter().all(had) && !is_merged(before, now);
            assert!(before.token <= now.token, "{slice}: {} to {}", before.token, now.token);
            assert!(!given || before.token < now.token, "{slice} changed hands by {}", now.token);
        }
    }
}

/// Returns true if the same tasks serve the slice, some with a later `since`. A merge in an
/// affinity job has this effect.
fn is_merged(before: &SliceAssignment, now: &SliceAssignment) -> bool {
    let same = |replica: &Replica| before.replicas.of(replica.session).is_some();
    let old = before.replicas.as_slice();
    let new = now.replicas.as_slice();
    !now.replicas.is_exclusive() && old.len() == new.len() && new.iter().all(same)
}

fn key(digits: &str) -> SliceKey {
    SliceKey(u64::from_str_radix(&format!("{digits:0<16}"), 16).unwrap())
}

/// Describes a process with this name, always in the same way.
fn process(name: &str) -> TaskInfo {
    let plain = name.trim_end_matches('+');
    let number = u64::from(name.as_bytes()[0]);
    TaskInfo { prepares: name != plain, ..info(plain, number, number as u16) }
}

fn shown(assignment: &Assignment) -> String {
    let name = |session| assignment.tasks[&session].info.name.to_string();
    let mut lines = Vec::new();
    for (slice, assigned) in assignment.slices.iter() {
        let serves = |one: &Replica| format!("{}@{}", name(one.session), one.since.number);
        let serve: Vec<String> = assigned.replicas.as_slice().iter().map(serves).collect();
        let mut line = format!("{} #{}", serve.join(" "), assigned.token.number);
        if serve.is_empty() {
            line.insert(0, '-');
        }
        if let Some(transit) = assigned.transit.as_deref() {
            write!(line, ", {} for {}", transit.step, name(transit.to)).unwrap();
        }
        if assignment.slices.count() > 1 {
            line.insert_str(0, &format!("{:02x}: ", slice.first().0 >> 56));
        }
        lines.push(line);
    }
    lines.join("; ")
}
