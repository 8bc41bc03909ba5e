//! Spill: requests above the cap go to another task with a mark. If that task rejects them, they go
//! to the owner. The same holds for requests whose owner is unreachable.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use http::header::HeaderValue;
use mandoline_core::model::exemption::Exemption;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::SessionId;

use super::harness::{Backend, Fixture, Owners, build_assignment, generation, status, text, until};
use mandoline::http::headers::{LOAD, SPILL};

/// The client claims that its request was spilled, which the proxy ignores.
const GET: &str =
    "GET /kv/a HTTP/1.1\r\nhost: a\r\nmandoline-spill: 9.9\r\nconnection: close\r\n\r\n";

/// A task that answers with the generation of a spilled request, and reports its load.
async fn loaded(name: &'static str) -> Backend {
    let served = Arc::new(AtomicU64::new(0));
    Backend::serve(move |request| {
        let served = served.fetch_add(1, SeqCst) + 1;
        let spill = request.headers().get(SPILL).map(|value| value.to_str().unwrap().to_owned());
        async move {
            let mut response = text(format!("{name} {}", spill.as_deref().unwrap_or("unmarked")));
            let load = format!("requests={served}, units={served}");
            response.headers_mut().insert(LOAD, HeaderValue::try_from(load).unwrap());
            response
        }
    })
    .await
}

#[tokio::test]
async fn what_is_above_the_cap_goes_elsewhere_marked_and_loads_stay_between_tasks_and_proxy() {
    let owner = loaded("owner").await;
    let other = loaded("other").await;
    let fixture = Fixture::new(Owners::none());
    let runs = [(0, 1, owner.address), (u64::MAX, 2, other.address)];
    fixture.owners.assign_with_spill(3, &runs).await;
    let mut by_owner = 0;
    let mut by_other = 0;
    for _ in 0..200 {
        let response = fixture.talk(GET).await;
        assert!(!response.contains("mandoline-load"), "{response}");
        if response.ends_with("owner unmarked") {
            by_owner += 1;
        } else {
            assert!(response.ends_with("other 1.3"), "{response}");
            by_other += 1;
        }
    }
    // How many fit under the cap depends on the speed of the machine.
    assert!((60..=175).contains(&by_owner), "{by_owner} of 200, {by_other} spilled");
    let stats = fixture.stats();
    assert_eq!((stats.spilled, stats.retried, stats.failed), (by_other, 0, 0));
}

#[tokio::test]
async fn what_a_task_will_not_take_goes_to_the_owner() {
    let owner = loaded("owner").await;
    let strict = Backend::serve(async move |_| {
        status(421, &[("mandoline-generation", &generation(3).to_string())])
    })
    .await;
    let fixture = Fixture::new(Owners::none());
    let runs = [(0, 1, owner.address), (u64::MAX, 2, strict.address)];
    fixture.owners.assign_with_spill(3, &runs).await;
    for _ in 0..50 {
        assert!(fixture.talk(GET).await.ends_with("owner unmarked"));
    }
    let stats = fixture.stats();
    assert!(stats.spilled > 0 && stats.retried == stats.spilled, "{stats:?}");
    assert_eq!((stats.answered, stats.failed), (50, 0));
}

#[tokio::test]
async fn without_spill_a_load_is_kept_from_clients_too() {
    let owner = loaded("owner").await;
    let fixture = Fixture::new(Owners::all(owner.address).await);
    let response = fixture.talk(GET).await;
    assert!(
        response.ends_with("owner unmarked") && !response.contains("mandoline-load"),
        "{response}"
    );
    assert_eq!(fixture.stats().spilled, 0);
}

#[tokio::test]
async fn a_cost_is_kept_from_clients_even_if_it_is_invalid() {
    for cost in ["50", "0.5", "0", "1000000", "1000001", "-1", "NaN", "inf", "", "50 ms"] {
        let owner = Backend::serve(async move |_| status(200, &[("mandoline-cost", cost)])).await;
        let response = Fixture::new(Owners::all(owner.address).await).talk(GET).await;
        assert!(
            response.starts_with("HTTP/1.1 200") && !response.contains("cost"),
            "{cost}: {response}"
        );
    }
}

/// A cap that two tasks cannot exceed.
const HIGH_CAP: Option<Ratio> = Some(Ratio::percent(1_000));

/// Starts a proxy for an unreachable owner and one other task.
async fn without_owner(other: &Backend, spill: Option<Ratio>, pin: Option<Slice>) -> Fixture {
    let mut assignment = build_assignment(
        3,
        &[(0, 1, Backend::unused_address().await), (u64::MAX, 2, other.address)],
    );
    assignment.spill = spill;
    let owner = Arc::make_mut(assignment.tasks.get_mut(&SessionId(1)).unwrap());
    owner.info.exemption = pin.map_or(Exemption::None, |pin| Exemption::Pins(vec![pin]));
    let fixture = Fixture::new(Owners::none());
    fixture.owners.publish(assignment).await;
    fixture
}

#[tokio::test]
async fn a_request_whose_owner_is_unreachable_goes_to_the_second_choice_marked() {
    let other = loaded("other").await;
    let fixture = without_owner(&other, HIGH_CAP, None).await;
    for method in ["GET", "POST"] {
        let response = fixture.talk(&GET.replace("GET", method)).await;
        assert!(response.ends_with("other 1.3"), "{response}");
    }
    assert_eq!(fixture.stats().spilled, 2);
}

#[tokio::test]
async fn without_a_second_choice_that_takes_it_a_request_waits_for_the_next_owner() {
    let next = loaded("next").await;
    let strict =
        Backend::serve(async move |_| status(421, &[("mandoline-generation", "1.3")])).await;
    for (spill, pin, spilled) in
        [(None, None, 0), (HIGH_CAP, Some(Slice::FULL), 0), (HIGH_CAP, None, 1)]
    {
        let fixture = without_owner(&strict, spill, pin).await;
        let (response, ()) = tokio::join!(fixture.talk(GET), async {
            until("the request to be held", || fixture.stats().held == 1).await;
            fixture.owners.assign(4, &[(0, 3, next.address)]).await;
        });
        assert!(response.ends_with("next unmarked"), "{response}");
        assert_eq!(fixture.stats().spilled, spilled);
    }
}
