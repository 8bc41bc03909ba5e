//! Which requests an exclusive job gets a second time, after a task may have carried them out.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use http::Method;
use mandoline_config_values::text::Text;
use mandoline_core::model::task::SessionId;

use super::harness::{Backend, Fixture, Owners, RawConnection, Setup, exclusive_assignment, until};

/// What happens to the first attempt, after the task has read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The task closes a new connection.
    Closed,
    /// The task closes a connection that has served a request before.
    ClosedAfterReuse,
    /// The task is a gate, and reports that its server has closed the connection.
    BrokenBehindGate,
    /// The task responds that the change may not have been saved.
    NotSaved,
    /// The task responds so to every attempt.
    NeverSaved,
    /// The task hangs, and the leader declares it lost.
    Lost,
    /// The task lags behind the proxy, and refuses the request.
    Refused,
}

const BREAKS: [Fault; 4] =
    [Fault::Closed, Fault::ClosedAfterReuse, Fault::BrokenBehindGate, Fault::Lost];

/// A path that asks a model for output, if the route leads to model servers.
const PATH: &str = "/kv/a/completions";

/// Starts a task that counts the requests for `PATH`, and fails the first one.
async fn faulty_task(fault: Fault, attempts: Arc<AtomicUsize>) -> Backend {
    Backend::raw(move |stream| {
        let attempts = Arc::clone(&attempts);
        async move {
            let mut connection = RawConnection::new(stream);
            while connection.stream.peek(&mut [0]).await.is_ok_and(|bytes| bytes > 0) {
                let fails = connection.head().await.contains(PATH)
                    && (attempts.fetch_add(1, SeqCst) == 0 || fault == Fault::NeverSaved);
                let status = match fault {
                    _ if !fails => "200 OK",
                    Fault::Closed | Fault::ClosedAfterReuse => return,
                    Fault::BrokenBehindGate => "502 Bad Gateway\r\nmandoline-broken: 1",
                    Fault::NotSaved | Fault::NeverSaved => {
                        "502 Bad Gateway\r\nmandoline-store-error: 1"
                    }
                    Fault::Lost => continue,
                    Fault::Refused => "421 Misdirected Request\r\nmandoline-generation: 1.1",
                };
                connection.send(format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\nhi")).await;
            }
        }
    })
    .await
}

/// Returns true if the proxy repeats a request after a fault. If not, the client must get a 502.
async fn is_repeated(method: &str, fault: Fault, change: fn(&mut Setup)) -> bool {
    let attempts = Arc::new(AtomicUsize::new(0));
    let owner = faulty_task(fault, Arc::clone(&attempts)).await;
    let next_owner = faulty_task(fault, Arc::clone(&attempts)).await;
    let mut assignment = exclusive_assignment(2, 1, owner.address);
    if fault == Fault::BrokenBehindGate {
        let info = &mut Arc::make_mut(assignment.tasks.get_mut(&SessionId(1)).unwrap()).info;
        info.abilities.is_gate = true;
    }
    let fixture = Fixture::with(Owners::none(), change);
    fixture.owners.publish(assignment).await;

    // A client's `Idempotency-Key` does not prove that the server knows that header.
    let fields = "host: a\r\nconnection: close\r\nidempotency-key: 7\r\ncontent-length: 0";
    if fault == Fault::ClosedAfterReuse {
        fixture.talk(&format!("GET /kv/a HTTP/1.1\r\n{fields}\r\n\r\n")).await;
    }
    let request = format!("{method} {PATH} HTTP/1.1\r\n{fields}\r\n\r\n");
    let loss = async {
        if fault == Fault::Lost {
            until("the first attempt", || attempts.load(SeqCst) > 0).await;
            fixture.owners.assign_exclusively(3, 2, next_owner.address).await;
        }
    };
    let (response, ()) = tokio::join!(fixture.talk(&request), loss);

    let is_repeated = attempts.load(SeqCst) > 1;
    let status = if is_repeated { "HTTP/1.1 200" } else { "HTTP/1.1 502" };
    assert!(response.starts_with(status), "{method} after {fault:?}: {response}");
    is_repeated
}

#[tokio::test]
async fn after_a_break_only_reads_are_repeated() {
    for fault in BREAKS {
        for (method, wanted) in [("GET", true), ("PUT", false), ("DELETE", false)] {
            assert_eq!(
                is_repeated(method, fault, |_| {}).await,
                wanted,
                "{method} after {fault:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_route_can_declare_further_methods_idempotent() {
    let declare = |config: &mut Setup| {
        config.routes[0].options.idempotent_methods = vec![Text(Method::PUT)];
    };
    for fault in BREAKS {
        assert!(is_repeated("PUT", fault, declare).await, "{fault:?}");
    }
    assert!(!is_repeated("POST", Fault::Closed, declare).await);
}

fn trust_ids(config: &mut Setup) {
    config.routes[0].options.idempotency_keys = true;
}

#[tokio::test]
async fn a_route_can_repeat_the_requests_that_have_an_id() {
    for fault in BREAKS.into_iter().chain([Fault::NotSaved]) {
        assert!(is_repeated("POST", fault, trust_ids).await, "{fault:?}");
        assert!(!is_repeated("POST", fault, |_| {}).await, "{fault:?}");
    }
}

#[tokio::test]
async fn a_request_needs_an_id_and_its_second_inconclusive_response_reaches_the_client() {
    for (fault, id, wanted) in [
        (Fault::Closed, "", 1),
        (Fault::NotSaved, "", 1),
        (Fault::NotSaved, "idempotency-key:\r\n", 1),
        (Fault::NeverSaved, "idempotency-key: 7\r\n", 2),
    ] {
        let attempts = Arc::new(AtomicUsize::new(0));
        let owner = faulty_task(fault, Arc::clone(&attempts)).await;
        let fixture = Fixture::with(Owners::none(), trust_ids);
        fixture.owners.publish(exclusive_assignment(2, 1, owner.address)).await;

        let request = format!("POST {PATH} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{id}\r\n");
        let response = fixture.talk(&request).await;
        assert!(response.starts_with("HTTP/1.1 502"), "{response}");
        assert_eq!(response.contains("mandoline-store-error"), fault != Fault::Closed);
        assert_eq!(attempts.load(SeqCst), wanted, "{fault:?}, {id}");
    }
}

#[tokio::test]
async fn a_request_to_a_model_is_a_write_too() {
    let to_models = |config: &mut Setup| config.routes[0].options.llm = Some(true);
    assert!(!is_repeated("POST", Fault::Closed, to_models).await);
}

#[tokio::test]
async fn a_refused_write_is_repeated() {
    for method in ["PUT", "DELETE", "POST"] {
        assert!(is_repeated(method, Fault::Refused, |_| {}).await, "{method}");
    }
}
