//! Spill by a single caller that sends a thousand requests a second.

use super::*;

const CAP: Ratio = Ratio::percent(115);
const ROUND: Duration = Duration::from_secs(10);

fn task(number: u64) -> SpillTask {
    SpillTask { session: number, name: mix(number), capacity: 1.0, region: 0, is_open: true }
}

fn overflow(tasks: u64) -> SpillRouter {
    let mut overflow = SpillRouter::new(CAP, ROUND, 1);
    overflow.set_tasks(&(1..=tasks).map(task).collect::<Vec<_>>());
    overflow
}

/// Sends a thousand requests a second with keys from `draw`, and records each answer at once.
fn drive(
    overflow: &mut SpillRouter,
    seconds: std::ops::Range<u64>,
    mut draw: impl FnMut(u64) -> (SliceKey, u32),
) -> Vec<SpillChoice> {
    let requests = seconds.start * 1_000..seconds.end * 1_000;
    let send = |n: u64| {
        let (key, holder) = draw(n);
        overflow.choose(Time::from_millis(n), key, &[holder], 1)
    };
    requests.map(send).collect()
}

fn counts(choices: &[SpillChoice], tasks: usize) -> Vec<usize> {
    let count = |index| choices.iter().filter(|choice| choice.seat == index).count();
    (0..tasks as u32).map(count).collect()
}

#[test]
fn below_the_cap_every_key_stays_with_its_task() {
    let mut overflow = overflow(4);
    let choices = drive(&mut overflow, 0..30, |n| (SliceKey(mix(n)), (n % 4) as u32));
    assert!(choices.iter().all(|choice| !choice.spilled));
    assert_eq!(counts(&choices, 4), [7_500; 4]);
}

#[test]
fn only_what_is_above_the_cap_goes_elsewhere_and_to_one_place_a_key() {
    let mut overflow = overflow(4);
    // The first task gets 40 %: 1.6 times the mean, of which 1.15 stay.
    let draw = |n: u64| {
        let holder = if n % 5 < 2 { 0 } else { 1 + n % 3 };
        (SliceKey(holder * 1_000 + n % 7), holder as u32)
    };
    drive(&mut overflow, 0..10, draw);
    let choices = drive(&mut overflow, 10..30, draw);
    let busiest = *counts(&choices, 4).iter().max().unwrap();
    assert!((5_300..=5_800).contains(&busiest), "{:?}", counts(&choices, 4));
    let spilled = choices.iter().filter(|choice| choice.spilled).count();
    assert!((2_000..3_000).contains(&spilled), "{spilled}");
    // There are seven keys. If they had changed tasks over time, there would be up to 21 pairs.
    let mut pairs: Vec<_> = (10_000..30_000)
        .zip(&choices)
        .filter(|(_, choice)| choice.spilled)
        .map(|(n, choice)| (draw(n).0, choice.seat))
        .collect();
    pairs.sort_unstable();
    pairs.dedup();
    assert!(pairs.len() <= 16, "{pairs:?}");
}

#[test]
fn what_others_send_counts_as_soon_as_it_is_heard() {
    let mut overflow = overflow(2);
    let mut served = [0, 0];
    let mut late = Vec::new();
    for n in 0..20_000 {
        let now = Time::from_millis(n);
        let choice = overflow.choose(now, SliceKey(n), &[(n % 2) as u32], 1);
        served[choice.seat as usize] += 1;
        // Another caller sends twice as much, all of it to the first task.
        served[0] += 2;
        overflow.record_answer(now, choice.seat, choice.sent_mark, served[choice.seat as usize]);
        if n >= 10_000 {
            late.push(choice);
        }
    }
    let counts = counts(&late, 2);
    // Other callers put the first task above the cap, so this caller keeps to its own share.
    assert!(counts[0] < 3_500, "{counts:?}");
}

#[test]
fn among_those_that_hold_a_key_the_less_loaded_serves_it_and_nobody_else() {
    let mut overflow = overflow(5);
    let choices: Vec<SpillChoice> = (0..10_000)
        .map(|n| overflow.choose(Time::from_millis(n), SliceKey(1), &[0, 1, 2, 3, 4], 1))
        .collect();
    let counts = counts(&choices, 5);
    assert!(counts.iter().all(|count| (1_980..2_020).contains(count)), "{counts:?}");
    assert!(choices.iter().all(|choice| !choice.spilled));
}

#[test]
fn a_task_of_twice_the_capacity_takes_twice_as_much() {
    let mut overflow = SpillRouter::new(CAP, ROUND, 1);
    overflow.set_tasks(&[task(1), task(2), SpillTask { capacity: 2.0, ..task(3) }]);
    let choices = drive(&mut overflow, 0..30, |n| (SliceKey(mix(n)), (n % 2) as u32));
    let counts = counts(&choices, 3);
    // The mean is 7,500 per unit of capacity. The two holders keep 1.15 of it each.
    assert!(counts[0] <= 8_800 && counts[1] <= 8_800 && counts[2] >= 12_400, "{counts:?}");
}

#[test]
fn tasks_come_and_go_and_what_is_known_of_the_others_stays() {
    let mut overflow = overflow(3);
    drive(&mut overflow, 0..20, |n| (SliceKey(mix(n)), (n % 3) as u32));
    let now = Time::from_millis(20_000);
    overflow.memory.note(SliceKey(1), 2, now);
    overflow.memory.note(SliceKey(2), 0, now);
    let load = overflow.gauges[2].load();
    overflow.set_tasks(&[task(3), task(9), task(2)]);
    assert_eq!(overflow.gauges[0].load(), load);
    assert_eq!(overflow.gauges[1].load(), 0);
    assert_eq!(overflow.memory.recall(SliceKey(1), now, ROUND), Some((0, now)));
    assert_eq!(overflow.memory.recall(SliceKey(2), now, ROUND), None, "its task is gone");

    overflow.set_tasks(&[]);
    assert_eq!(overflow.gauges.len(), 0);
    overflow.record_answer(now, 2, SentMark(1), 1);
}

#[test]
fn keys_spill_within_their_region_and_never_to_a_task_that_is_about_to_stop() {
    let mut overflow = SpillRouter::new(CAP, ROUND, 1);
    let far = SpillTask { region: 7, ..task(3) };
    overflow.set_tasks(&[task(1), SpillTask { is_open: false, ..task(2) }, far, task(4)]);
    let choices = drive(&mut overflow, 0..20, |n| (SliceKey(n), 0));
    let counts = counts(&choices, 4);
    assert!(counts[1] == 0 && counts[2] == 0 && counts[3] > 4_000, "{counts:?}");
}

#[test]
fn what_a_request_costs_changes_nothing_where_all_cost_the_same() {
    let run = |cost: u64| {
        let mut overflow = overflow(3);
        overflow.set_request_cost(cost);
        let mut served = [0; 3];
        let choose = |n: u64| {
            let now = Time::from_millis(n);
            let choice = overflow.choose(now, SliceKey(mix(n) % 50), &[(n % 2) as u32], 1);
            served[choice.seat as usize] += cost;
            overflow.record_answer(
                now,
                choice.seat,
                choice.sent_mark,
                served[choice.seat as usize],
            );
            choice.seat
        };
        (0..20_000).map(choose).collect::<Vec<_>>()
    };
    assert_eq!(run(1), run(1_000));
}

#[test]
fn with_nobody_below_the_cap_the_holder_serves() {
    let mut overflow = overflow(1);
    let choices = drive(&mut overflow, 0..20, |n| (SliceKey(n), 0));
    assert!(choices.iter().all(|choice| choice.seat == 0 && !choice.spilled));
}

#[test]
fn windows_are_as_short_as_the_number_of_requests_allows() {
    let mut busy = overflow(2);
    drive(&mut busy, 0..30, |n| (SliceKey(n), (n % 2) as u32));
    assert_eq!(busy.window.length, Duration::from_millis(1_250));
    let mut idle = overflow(2);
    for n in 0..300 {
        idle.choose(Time::from_millis(n * 100), SliceKey(n), &[0], 1);
    }
    assert_eq!(idle.window.length, ROUND);
}

/// The shares of all requests that failed, and that spilled, in percent.
#[derive(Debug)]
struct QueueOutcome {
    failed: f64,
    spilled: f64,
}

/// Sends 40 requests a second at random times to tasks that serve one at a time, in these many
/// milliseconds. A task refuses a request while eight are waiting. Each key has `replicas` holders.
fn through_queues(service_millis: [u64; 4], replicas: u64, counts_in_flight: bool) -> QueueOutcome {
    const REQUESTS: u32 = 20_000;
    let mut router = overflow(4);
    let mut prng = SplitMix64::seed_from_u64(7);
    let mut queues: [Vec<u64>; 4] = Default::default();
    let mut now = 0;
    let mut failed = 0;
    let mut spilled = 0;
    for _ in 0..REQUESTS {
        now += (-25.0 * (1.0 - prng.random::<f64>()).ln()).round() as u64;
        for (index, ends) in (0..).zip(&mut queues) {
            ends.retain(|end| *end > now);
            router.set_in_flight(index, if counts_in_flight { ends.len() as u32 } else { 0 });
        }
        let key = prng.random_range(0..1_000);
        let holders: Vec<u32> = (key..key + replicas).map(|index| (index % 4) as u32).collect();
        let choice = router.choose(Time::from_millis(now), SliceKey(mix(key)), &holders, 1);
        spilled += u32::from(choice.spilled);
        let ends = &mut queues[choice.seat as usize];
        match ends.len() {
            8.. => failed += 1,
            _ => ends.push(ends.last().unwrap_or(&now) + service_millis[choice.seat as usize]),
        }
    }
    let percent = |count: u32| 100.0 * f64::from(count) / f64::from(REQUESTS);
    QueueOutcome { failed: percent(failed), spilled: percent(spilled) }
}

#[test]
fn a_slow_task_gets_only_what_it_can_serve() {
    let slow = [200, 50, 50, 50];
    let blind = through_queues(slow, 1, false);
    assert!(blind.failed > 10.0, "{blind:?}");
    let outcome = through_queues(slow, 1, true);
    assert!(outcome.failed < 0.1, "{outcome:?}");
}

#[test]
fn another_holder_relieves_a_slow_task_before_keys_spill() {
    let slow = [200, 50, 50, 50];
    let alone = through_queues(slow, 1, true);
    let replicated = through_queues(slow, 2, true);
    assert!(replicated.failed < 0.1 && replicated.spilled < alone.spilled, "{replicated:?}");
}

#[test]
fn requests_that_meet_by_chance_rarely_spill() {
    let blind = through_queues([50; 4], 1, false);
    let outcome = through_queues([50; 4], 1, true);
    assert!(outcome.spilled < blind.spilled + 3.0, "{outcome:?}, against {blind:?}");
}

#[test]
fn requests_under_way_are_compared_within_a_region() {
    let mut router = SpillRouter::new(CAP, ROUND, 1);
    let tasks =
        [0, 0, 1, 1].into_iter().zip(1..).map(|(region, n)| SpillTask { region, ..task(n) });
    router.set_tasks(&tasks.collect::<Vec<_>>());
    router.set_in_flight(0, 50);
    router.set_in_flight(1, 40);
    assert!(!router.is_backed_up(0));
    router.set_in_flight(1, 20);
    assert!(router.is_backed_up(0));
}
