//! Tasks that are killed or hang during a request. Requests that can be repeated go to the next
//! owner.

use std::sync::Arc;

use mandoline_core::task::SessionId;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use super::harness::{Backend, Owners, Stage, Wire, debug, until, within};

const GET: &str = "GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
const POST: &str =
    "POST /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 2\r\n\r\nhi";
const PUT: &str =
    "PUT /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 2\r\n\r\nhi";

/// A task that accepts requests, and answers with its name when the test tells it to.
struct Hanging {
    backend: Backend,
    asked: Arc<Notify>,
    answer: Arc<Notify>,
}

impl Hanging {
    async fn new(answer: &'static str) -> Self {
        let [asked, go] = [(); 2].map(|()| Arc::new(Notify::new()));
        let tell = Arc::clone(&asked);
        let wait = Arc::clone(&go);
        let backend = Backend::raw(move |stream| {
            let tell = Arc::clone(&tell);
            let wait = Arc::clone(&wait);
            async move {
                let mut wire = Wire::of(stream);
                wire.head().await;
                tell.notify_one();
                wait.notified().await;
                let length = answer.len();
                wire.send(format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{answer}"))
                    .await;
            }
        })
        .await;
        Self { backend, asked, answer: go }
    }

    async fn is_asked(&self) {
        within("the task to be asked", self.asked.notified()).await;
    }
}

#[tokio::test]
async fn a_repeatable_request_without_an_answer_also_goes_to_the_next_owner() {
    for request in [GET, PUT] {
        let old = Hanging::new("old").await;
        let new = Backend::echo("new").await;
        let stage = Stage::new(Owners::all(old.backend.address).await);
        let loss = async {
            old.is_asked().await;
            stage.owners.give(2, &[(0, 2, new.address)]).await;
        };
        let (answer, ()) = tokio::join!(stage.talk(request), loss);
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("new "), "{answer}");
        assert_eq!(answer.contains("[hi]"), request == PUT, "{answer}");
    }
}

#[tokio::test]
async fn the_first_answer_counts_also_if_it_is_the_lost_owners() {
    let old = Hanging::new("old").await;
    let new = Hanging::new("new").await;
    let owners = Owners::all(old.backend.address).await;
    let stage = Stage::with(owners, |config| config.debug = debug("127.0.0.0/8"));
    let loss = async {
        old.is_asked().await;
        stage.owners.give(2, &[(0, 2, new.backend.address)]).await;
        new.is_asked().await;
        old.answer.notify_one();
    };
    let request = GET.replace("host: a\r\n", "host: a\r\nmandoline-explain: 1\r\n");
    let (answer, ()) = tokio::join!(stage.talk(&request), loss);
    assert!(answer.ends_with("old") && answer.contains("owner=s1; "), "{answer}");
}

#[tokio::test]
async fn a_lost_task_without_a_successor_may_still_answer() {
    let old = Hanging::new("old").await;
    let stage = Stage::new(Owners::all(old.backend.address).await);
    let loss = async {
        old.is_asked().await;
        stage.owners.give(2, &[]).await;
        old.answer.notify_one();
    };
    let (answer, ()) = tokio::join!(stage.talk(GET), loss);
    assert!(answer.ends_with("old"), "{answer}");
}

#[tokio::test]
async fn a_request_that_may_have_had_an_effect_stays_with_its_task() {
    let old = Hanging::new("old").await;
    let new = Backend::echo("new").await;
    let stage = Stage::new(Owners::all(old.backend.address).await);
    let loss = async {
        old.is_asked().await;
        stage.owners.give(2, &[(0, 2, new.address)]).await;
        // The next owner already serves the slice.
        assert!(stage.talk(GET).await.contains("new "));
        old.answer.notify_one();
    };
    let (answer, ()) = tokio::join!(stage.talk(POST), loss);
    assert!(answer.ends_with("old"), "{answer}");
}

#[tokio::test]
async fn in_an_exclusive_job_such_a_request_ends_with_its_owners_lease() {
    let old = Hanging::new("old").await;
    let new = Backend::echo("new").await;
    let stage = Stage::new(Owners::none());
    stage.owners.give_exclusively(1, 1, old.backend.address).await;
    let loss = async {
        old.is_asked().await;
        stage.owners.give_exclusively(2, 2, new.address).await;
    };
    let (answer, ()) = tokio::join!(stage.talk(POST), loss);
    assert!(answer.starts_with("HTTP/1.1 502"), "{answer}");
    assert!(answer.contains("may have been carried out or not"), "{answer}");
}

#[tokio::test]
async fn in_an_exclusive_job_a_begun_answer_ends_with_its_owners_lease() {
    let old = Backend::raw(|stream| async {
        let mut wire = Wire::of(stream);
        wire.head().await;
        wire.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\npart\r\n").await;
        // The task hangs until the proxy has closed the connection.
        wire.rest().await;
    })
    .await;
    let stage = Stage::new(Owners::none());
    let new = Backend::echo("new").await;
    stage.owners.give_exclusively(1, 1, old.address).await;
    let mut wire = stage.connect().await;
    wire.send(GET).await;
    wire.read_to("part").await;
    stage.owners.give_exclusively(2, 2, new.address).await;
    // The end of the connection must not look like the end of the response.
    assert!(!wire.rest().await.contains("0\r\n\r\n"));
    until("the request to fail", || stage.stats().failed == 1).await;
}

#[tokio::test]
async fn requests_for_a_task_that_is_gone_wait_for_the_next_owner() {
    let gone = Backend::nobody().await;
    let new = Backend::echo("new").await;
    for request in [GET, POST] {
        let stage = Stage::new(Owners::all(gone).await);
        let loss = async {
            until("the request to be held", || stage.stats().held == 1).await;
            // Another slice has moved, and this one still has the same owner.
            stage.owners.give(2, &[(0, 1, gone)]).await;
            // The leader ends the session, and then assigns the slice to another task.
            stage.owners.give_nobody(3, 2, new.address).await;
            assert_eq!(stage.stats().held, 1);
            stage.owners.give(4, &[(0, 2, new.address)]).await;
        };
        let (answer, ()) = tokio::join!(stage.talk(request), loss);
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("new "), "{answer}");
        let stats = stage.stats();
        assert_eq!((stats.holds, stats.holds_released, stats.failed), (1, 1, 0));
    }
}

#[tokio::test]
async fn requests_for_a_key_without_an_owner_wait_for_one_while_there_are_tasks() {
    let new = Backend::echo("new").await;
    let stage = Stage::new(Owners::none());
    stage.owners.give_nobody(1, 2, new.address).await;
    let found = async {
        until("the request to be held", || stage.stats().held == 1).await;
        stage.owners.give(2, &[(0, 2, new.address)]).await;
    };
    let (answer, ()) = tokio::join!(stage.talk(POST), found);
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("new "), "{answer}");
}

#[tokio::test]
async fn a_server_that_restarts_in_its_place_gets_the_requests_that_wait_for_it() {
    let address = Backend::nobody().await;
    let stage = Stage::new(Owners::all(address).await);
    let restart = async {
        until("the requests to be held", || stage.stats().held == 2).await;
        Backend::at(address, |stream| async {
            let mut wire = Wire::of(stream);
            loop {
                wire.head().await;
                wire.send("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nback").await;
            }
        })
        .await
    };
    let (one, two, _backend) = tokio::join!(stage.talk(GET), stage.talk(GET), restart);
    assert!(one.ends_with("back") && two.ends_with("back"), "{one}\n{two}");
    assert_eq!(stage.stats().tasks[&SessionId(1)].answered, 2);
}

#[tokio::test]
async fn a_request_that_crashes_a_task_on_a_kept_connection_gets_one_new_connection() {
    let stage = Stage::new(Owners::none());
    let mut runs = Vec::new();
    let mut kept = Vec::new();
    for session in 1..=2 {
        let address = Backend::nobody().await;
        let listener = TcpListener::bind(address).await.unwrap();
        runs.push((session - 1, session, address));
        stage.owners.give(session, &runs).await;
        let serve = async {
            let (stream, _) = within("a connection", listener.accept()).await.unwrap();
            let mut wire = Wire::of(stream);
            wire.head().await;
            wire.send("HTTP/1.1 204 No Content\r\n\r\n").await;
            wire
        };
        let (_, wire) = tokio::join!(stage.talk(GET), serve);
        kept.push((listener, wire));
    }
    let third = Backend::echo("third").await;
    let crashes = async {
        // The last run has the key.
        let (listener, mut wire) = kept.pop().unwrap();
        drop(listener);
        wire.head().await;
        drop(wire);
        until("the request to be held", || stage.stats().held == 1).await;
        stage.owners.give(3, &runs[..1]).await;
        let (stream, _) = within("a new connection", kept[0].0.accept()).await.unwrap();
        Wire::of(stream).head().await;
        stage.owners.give(4, &[runs[0], (1, 3, third.address)]).await;
    };
    let (answer, ()) = tokio::join!(stage.talk(GET), crashes);
    assert!(answer.starts_with("HTTP/1.1 503") && answer.contains("terminated"), "{answer}");
}

#[tokio::test]
async fn a_lost_task_counts_as_one_that_broke_off() {
    let (first, mut at_first) = Backend::played().await;
    let (second, mut at_second) = Backend::played().await;
    let third = Backend::echo("third").await;
    let stage = Stage::new(Owners::all(first.address).await);
    let losses = async {
        let mut hanging = at_first().await;
        hanging.head().await;
        stage.owners.give(2, &[(0, 2, second.address)]).await;
        at_second().await.head().await;
        stage.owners.give(3, &[(0, 3, third.address)]).await;
    };
    let (answer, ()) = tokio::join!(stage.talk(GET), losses);
    assert!(answer.starts_with("HTTP/1.1 503") && answer.contains("terminated"), "{answer}");
}
