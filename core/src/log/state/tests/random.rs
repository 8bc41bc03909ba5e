//! Thousands of random commands, valid and invalid, with rules to check after each one.

use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::transcript::{Scene, plan, tokens_grow};
use super::*;

#[test]
fn whatever_is_asked_no_owner_loses_a_slice_that_it_was_not_told_to_release() {
    let mut seen = Seen::default();
    for seed in 0..120 {
        let kind = match seed % 2 {
            0 => Consistency::Exclusive,
            _ => Consistency::Affinity,
        };
        let mut prng = SplitMix64::seed_from_u64(seed);
        let mut scene = Scene::new(kind, "a b+ c+");
        // Some jobs reserve the slices of lost tasks.
        let grace = Duration::from_secs(10 * (seed % 3));
        let spec = JobSpec { consistency: kind, grace, ..JobSpec::new(kv()) };
        scene.apply(Command::ApplyJob { spec, if_version: None });
        for _ in 0..500 {
            let before = scene.state.clone();
            let command = command(&mut prng, &scene);
            // `Scene` checks the rules for single commands.
            scene.apply(command.clone());
            let old = &before.jobs[&kv()].assignment;
            let new = scene.assignment();
            let changed = before != scene.state;
            seen.commands += u64::from(changed);
            let newest = SessionId(scene.state.last_session);
            let came =
                matches!(command, Command::Register { .. }) && !old.tasks.contains_key(&newest);
            seen.back += u64::from(came && new.of(newest).next().is_some());
            check_releases(&command, old, new, &mut seen, seed);
            sessions_are_new(&before, &scene.state, seed);
            if prng.random_range(0..200_u64) == 0 {
                restore(&mut prng, &mut scene);
            }
        }
    }
    // Without these, nothing was tested.
    let Seen { commands, released, lapsed, ended, back } = seen;
    assert!(commands > 10_000 && released > 50 && lapsed > 50, "{seen:?}");
    assert!(ended > 50 && back > 20, "{seen:?}");
}

#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    commands: u64,
    released: u64,
    lapsed: u64,
    ended: u64,
    /// Tasks that got their reserved slices back.
    back: u64,
}

fn pick<T: Copy>(prng: &mut SplitMix64, from: &[T]) -> Option<T> {
    (!from.is_empty()).then(|| from[prng.random_range(0..from.len() as u64) as usize])
}

fn command(prng: &mut SplitMix64, scene: &Scene) -> Command {
    let assignment = scene.assignment();
    let job = kv();
    let sessions: Vec<_> = assignment.tasks.keys().copied().collect();
    // Sometimes a session that has ended or never existed.
    let anyone = SessionId(scene.state.last_session + 1 - prng.random_range(0..5));
    let session =
        pick(prng, &sessions).filter(|_| prng.random_range(0..20_u64) > 0).unwrap_or(anyone);
    match prng.random_range(0..40_u64) {
        0..=2 => {
            let name = prng.random_range(0..6);
            let process = prng.random_range(0..3);
            let name = char::from(b'a' + name as u8).to_string();
            let prepares = prng.random_range(0..2_u64) == 0;
            let info = info(&name, process, u16::from(name.as_bytes()[0]));
            let stopped = (prng.random_range(0..3_u64) == 0).then_some(session);
            Command::Register { job, info: TaskInfo { prepares, ..info }, stopped }
        }
        3 => Command::Drain { job, session },
        4 | 5 => Command::Undrain { job, session },
        6 => Command::EndSession { job, session, reason: EndReason::Lost },
        7 => {
            let base = assignment.generation;
            let loads = assignment.slices.iter().map(|_| Load::from_milli(prng.random_range(0..9)));
            Command::StoreLoads { job, base, loads: loads.collect() }
        }
        8 if prng.random_range(0..2_u64) == 0 => {
            Command::EndHoldOff { incarnation: scene.state.incarnation }
        }
        8 => {
            let kept = scene.state.jobs[&job].reserved.iter().next();
            let kept = kept.map(|(task, kept)| (task.clone(), kept.session));
            let (task, session) = kept.unwrap_or_else(|| ("a".parse().unwrap(), session));
            Command::ReleaseReserved { job, task, session }
        }
        9..=24 => {
            let late = prng.random_range(0..20_u64) == 0;
            let base = if late { Generation::ZERO } else { assignment.generation };
            let count = 1 + prng.random_range(0..3);
            plan(base, (0..count).map(|_| edit(prng, assignment, &sessions)).collect())
        }
        _ => {
            let count = prng.random_range(0..4);
            let steps = (0..count).filter_map(|_| step(prng, assignment, session));
            Command::HandOff { job, steps: steps.collect() }
        }
    }
}

fn edit(prng: &mut SplitMix64, assignment: &Assignment, sessions: &[SessionId]) -> Edit {
    let slices = &assignment.slices;
    let at = prng.random_range(0..slices.count() as u64) as usize;
    let slice = slices.slice_at(at);
    let assigned = slices.value_at(at);
    match prng.random_range(0..8_u64) {
        0 => Edit::Split {
            at: SliceKey(prng.next_u64()),
            low: Load::from_milli(prng.random_range(0..9)),
        },
        1 | 2 => {
            let last = (at + 1 + prng.random_range(0..2_u64) as usize).min(slices.count() - 1);
            let last = slices.slice_at(last).last();
            Edit::Merge(Slice::new(slice.first(), last).expect("slices are in order"))
        }
        _ => {
            let held: Vec<_> = assigned.replicas.as_slice().iter().map(|one| one.session).collect();
            let from = pick(prng, &held).filter(|_| prng.random_range(0..8_u64) > 0);
            let to = pick(prng, sessions).filter(|_| prng.random_range(0..8_u64) > 0);
            let reason = Reason::Load;
            let load = Load::ZERO;
            let before = Load::ZERO;
            let after = Load::ZERO;
            Edit::Move(Move { slice, from, to, reason, load, before, after })
        }
    }
}

fn step(
    prng: &mut SplitMix64,
    assignment: &Assignment,
    anyone: SessionId,
) -> Option<(HandOffId, HandOffStep)> {
    let transits: Vec<Transit> =
        assignment.slices.iter().filter_map(|(_, one)| one.transit.as_deref().copied()).collect();
    let transit = pick(prng, &transits)?;
    let by = transit.from.filter(|_| prng.random_range(0..4_u64) > 0).unwrap_or(anyone);
    let acts = [
        HandOffStep::Release,
        HandOffStep::Release,
        HandOffStep::Acknowledged { by },
        HandOffStep::Acknowledged { by },
        HandOffStep::Lapsed,
        HandOffStep::Switch,
        HandOffStep::Abort,
    ];
    let act = pick(prng, &acts)?;
    // Sometimes a hand-off that is over or never existed.
    let id = match prng.random_range(0..10_u64) {
        0 => HandOffId { began: transit.id.began.next(), ..transit.id },
        _ => transit.id,
    };
    Some((id, act))
}

/// Checks each owner that lost a key. Its session has ended, or it was releasing exactly this slice
/// to the new owner. In the latter case it has acknowledged the release or its time is over.
fn check_releases(
    command: &Command,
    old: &Assignment,
    new: &Assignment,
    seen: &mut Seen,
    seed: u64,
) {
    if !old.is_exclusive() {
        return;
    }
    for (slice, before) in old.slices.iter() {
        let Some(owner) = before.replicas.as_slice().first().copied() else { continue };
        for (part, now) in new.slices.touching(slice) {
            let next = now.replicas.as_slice().first().copied();
            if next == Some(owner) {
                continue;
            }
            if !new.tasks.contains_key(&owner.session) {
                seen.ended += 1;
                continue;
            }
            let transit = before.transit.as_deref().copied();
            let Some(transit) = transit.filter(|transit| transit.step == HandOffPhase::Releasing)
            else {
                panic!("seed {seed}: {command:?} took {part} from {owner:?}");
            };
            let to = Replica { session: transit.to, since: transit.id.began };
            assert_eq!((next, now.token), (Some(to), new.generation), "seed {seed}");
            let Command::HandOff { steps, .. } = command else {
                panic!("seed {seed}: {command:?}")
            };
            if steps.contains(&(transit.id, HandOffStep::Acknowledged { by: owner.session })) {
                seen.released += 1;
            } else {
                assert!(
                    steps.contains(&(transit.id, HandOffStep::Lapsed)),
                    "seed {seed}: {command:?}"
                );
                seen.lapsed += 1;
            }
        }
    }
}

/// Checks that sessions are never reused.
fn sessions_are_new(before: &ClusterState, after: &ClusterState, seed: u64) {
    let old = &before.jobs[&kv()].assignment.tasks;
    let new = &after.jobs[&kv()].assignment.tasks;
    for session in new.keys().filter(|session| !old.contains_key(session)) {
        assert!(session.0 > before.last_session, "seed {seed}: {session} was minted twice");
        assert!(session.0 <= after.last_session, "seed {seed}: {session} was never minted");
    }
}

fn restore(prng: &mut SplitMix64, scene: &mut Scene) {
    let old = scene.state.clone();
    scene.state = old.restored(ClusterId(prng.next_u64().into()), prng.random_range(0..1_000));
    scene.follow();
    let before = &old.jobs[&kv()].assignment;
    let after = scene.assignment();
    tokens_grow(before, after);
    assert!(after.generation > before.generation);
    let is_exclusive = old.jobs[&kv()].spec.consistency == Consistency::Exclusive;
    assert!(after.tasks.is_empty() || !is_exclusive);
}
