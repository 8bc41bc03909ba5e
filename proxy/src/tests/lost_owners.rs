//! Tasks that are killed or hang during a request. Requests that can be repeated go to the next
//! owner.

use std::sync::Arc;

use mandoline_core::model::abilities::{PeerTransport, TaskState};
use mandoline_core::model::task::SessionId;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use super::harness::{
    Backend, Fixture, Owners, RawConnection, build_assignment, debug, until, within,
};

const GET: &str = "GET /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
const POST: &str =
    "POST /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 2\r\n\r\nhi";
const PUT: &str =
    "PUT /kv/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 2\r\n\r\nhi";

/// A task that accepts requests, and answers with its name when the test tells it to.
struct Hanging {
    backend: Backend,
    request_arrived: Arc<Notify>,
    release: Arc<Notify>,
}

impl Hanging {
    async fn new(response: &'static str) -> Self {
        let [request_arrived, go] = [(); 2].map(|()| Arc::new(Notify::new()));
        let notifier = Arc::clone(&request_arrived);
        let wait = Arc::clone(&go);
        let backend = Backend::raw(move |stream| {
            let notifier = Arc::clone(&notifier);
            let wait = Arc::clone(&wait);
            async move {
                let mut connection = RawConnection::new(stream);
                connection.head().await;
                notifier.notify_one();
                wait.notified().await;
                let length = response.len();
                connection
                    .send(format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{response}"))
                    .await;
            }
        })
        .await;
        Self { backend, request_arrived, release: go }
    }

    async fn is_asked(&self) {
        within("the task to be asked", self.request_arrived.notified()).await;
    }
}

#[tokio::test]
async fn a_repeatable_request_without_an_answer_also_goes_to_the_next_owner() {
    for request in [GET, PUT] {
        let old = Hanging::new("old").await;
        let new = Backend::echo("new").await;
        let fixture = Fixture::new(Owners::all(old.backend.address).await);
        let loss = async {
            old.is_asked().await;
            fixture.owners.assign(2, &[(0, 2, new.address)]).await;
        };
        let (response, ()) = tokio::join!(fixture.talk(request), loss);
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
        assert_eq!(response.contains("[hi]"), request == PUT, "{response}");
    }
}

#[tokio::test]
async fn the_first_answer_counts_also_if_it_is_the_lost_owners() {
    let old = Hanging::new("old").await;
    let new = Hanging::new("new").await;
    let owners = Owners::all(old.backend.address).await;
    let fixture = Fixture::with(owners, |config| config.debug = debug("127.0.0.0/8"));
    let loss = async {
        old.is_asked().await;
        fixture.owners.assign(2, &[(0, 2, new.backend.address)]).await;
        new.is_asked().await;
        old.release.notify_one();
    };
    let request = GET.replace("host: a\r\n", "host: a\r\nmandoline-explain: 1\r\n");
    let (response, ()) = tokio::join!(fixture.talk(&request), loss);
    assert!(response.ends_with("old") && response.contains("owner=s1; "), "{response}");
}

#[tokio::test]
async fn a_lost_task_without_a_successor_may_still_answer() {
    let old = Hanging::new("old").await;
    let fixture = Fixture::new(Owners::all(old.backend.address).await);
    let loss = async {
        old.is_asked().await;
        fixture.owners.assign(2, &[]).await;
        old.release.notify_one();
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), loss);
    assert!(response.ends_with("old"), "{response}");
}

#[tokio::test]
async fn a_request_that_may_have_had_an_effect_stays_with_its_task() {
    let old = Hanging::new("old").await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::new(Owners::all(old.backend.address).await);
    let loss = async {
        old.is_asked().await;
        fixture.owners.assign(2, &[(0, 2, new.address)]).await;
        // The next owner already serves the slice.
        assert!(fixture.talk(GET).await.contains("new "));
        old.release.notify_one();
    };
    let (response, ()) = tokio::join!(fixture.talk(POST), loss);
    assert!(response.ends_with("old"), "{response}");
}

#[tokio::test]
async fn in_an_exclusive_job_such_a_request_ends_with_its_owners_lease() {
    let old = Hanging::new("old").await;
    let new = Backend::echo("new").await;
    let fixture = Fixture::new(Owners::none());
    fixture.owners.assign_exclusively(1, 1, old.backend.address).await;
    let loss = async {
        old.is_asked().await;
        fixture.owners.assign_exclusively(2, 2, new.address).await;
    };
    let (response, ()) = tokio::join!(fixture.talk(POST), loss);
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    assert!(response.contains("may have been carried out or not"), "{response}");
}

#[tokio::test]
async fn in_an_exclusive_job_a_begun_answer_ends_with_its_owners_lease() {
    let old = Backend::raw(|stream| async {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\npart\r\n").await;
        // The task hangs until the proxy has closed the connection.
        connection.rest().await;
    })
    .await;
    let fixture = Fixture::new(Owners::none());
    let new = Backend::echo("new").await;
    fixture.owners.assign_exclusively(1, 1, old.address).await;
    let mut connection = fixture.connect().await;
    connection.send(GET).await;
    connection.read_to("part").await;
    fixture.owners.assign_exclusively(2, 2, new.address).await;
    // The end of the connection must not look like the end of the response.
    assert!(!connection.rest().await.contains("0\r\n\r\n"));
    until("the request to fail", || fixture.stats().failed == 1).await;
}

#[tokio::test]
async fn an_answer_outlasts_a_reload_and_ends_with_the_gates_last_lease() {
    let (gate, mut at_gate) = Backend::manual().await;
    let fixture = Fixture::new(Owners::none());
    fixture.owners.assign_to_sibling(1, 1, gate.address).await;
    let mut client = fixture.connect().await;
    client.send(GET).await;
    let mut answer = at_gate().await;
    answer.head().await;
    answer.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\npart\r\n").await;
    client.read_to("part").await;

    fixture.owners.assign_to_sibling(2, 2, gate.address).await;
    // An ended lease cuts the connections after a second.
    tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
    answer.send("4\r\nmore\r\n").await;
    client.read_to("more").await;

    fixture.owners.assign_exclusively(3, 3, Backend::unused_address().await).await;
    assert!(!client.rest().await.contains("0\r\n\r\n"));
}

#[tokio::test]
async fn a_request_finishes_if_its_task_resumes_the_session() {
    let (gate, mut at_gate) = Backend::manual().await;
    let fixture = Fixture::new(Owners::none());
    fixture.owners.assign_to_resumed(1, 1, gate.address).await;
    let mut client = fixture.connect().await;
    client.send(POST).await;
    let mut answer = at_gate().await;
    answer.head().await;

    fixture.owners.assign_to_resumed(2, 2, gate.address).await;
    // An ended lease cuts the connections after a second.
    tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
    answer.send("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ndone").await;
    client.read_to("done").await;
}

#[tokio::test]
async fn requests_for_a_task_that_is_gone_wait_for_the_next_owner() {
    let gone = Backend::unused_address().await;
    let new = Backend::echo("new").await;
    for request in [GET, POST] {
        let fixture = Fixture::new(Owners::all(gone).await);
        let loss = async {
            until("the request to be held", || fixture.stats().held == 1).await;
            // Another slice has moved, and this one still has the same owner.
            fixture.owners.assign(2, &[(0, 1, gone)]).await;
            // The leader ends the session, and then assigns the slice to another task.
            fixture.owners.assign_nothing(3, 2, new.address).await;
            assert_eq!(fixture.stats().held, 1);
            fixture.owners.assign(4, &[(0, 2, new.address)]).await;
        };
        let (response, ()) = tokio::join!(fixture.talk(request), loss);
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
        let stats = fixture.stats();
        assert_eq!((stats.holds, stats.holds_released, stats.failed), (1, 1, 0));
    }
}

#[tokio::test]
async fn requests_for_a_key_without_an_owner_wait_for_one_while_there_are_tasks() {
    let new = Backend::echo("new").await;
    let fixture = Fixture::new(Owners::none());
    fixture.owners.assign_nothing(1, 2, new.address).await;
    let found = async {
        until("the request to be held", || fixture.stats().held == 1).await;
        fixture.owners.assign(2, &[(0, 2, new.address)]).await;
    };
    let (response, ()) = tokio::join!(fixture.talk(POST), found);
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("new "), "{response}");
}

#[tokio::test]
async fn a_server_that_restarts_in_its_place_gets_the_requests_that_wait_for_it() {
    let address = Backend::unused_address().await;
    let fixture = Fixture::new(Owners::all(address).await);
    let restart = async {
        until("the requests to be held", || fixture.stats().held == 2).await;
        Backend::at(address, |stream| async {
            let mut connection = RawConnection::new(stream);
            loop {
                connection.head().await;
                connection.send("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nback").await;
            }
        })
        .await
    };
    let (one, two, _backend) = tokio::join!(fixture.talk(GET), fixture.talk(GET), restart);
    assert!(one.ends_with("back") && two.ends_with("back"), "{one}\n{two}");
    assert_eq!(fixture.stats().tasks[&SessionId(1)].answered, 2);
}

#[tokio::test]
async fn a_request_that_crashes_a_task_on_a_kept_connection_gets_one_new_connection() {
    let fixture = Fixture::new(Owners::none());
    let mut runs = Vec::new();
    let mut open_sockets = Vec::new();
    for session in 1..=2 {
        let address = Backend::unused_address().await;
        let listener = TcpListener::bind(address).await.unwrap();
        runs.push((session - 1, session, address));
        fixture.owners.assign(session, &runs).await;
        let serve = async {
            let (stream, _) = within("a connection", listener.accept()).await.unwrap();
            let mut connection = RawConnection::new(stream);
            connection.head().await;
            connection.send("HTTP/1.1 204 No Content\r\n\r\n").await;
            connection
        };
        let (_, connection) = tokio::join!(fixture.talk(GET), serve);
        open_sockets.push((listener, connection));
    }
    let third = Backend::echo("third").await;
    let crashes = async {
        // The last run has the key.
        let (listener, mut connection) = open_sockets.pop().unwrap();
        drop(listener);
        connection.head().await;
        drop(connection);
        until("the request to be held", || fixture.stats().held == 1).await;
        fixture.owners.assign(3, &runs[..1]).await;
        let (stream, _) = within("a new connection", open_sockets[0].0.accept()).await.unwrap();
        RawConnection::new(stream).head().await;
        fixture.owners.assign(4, &[runs[0], (1, 3, third.address)]).await;
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), crashes);
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("terminated"), "{response}");
}

#[tokio::test]
async fn a_lost_task_counts_as_one_that_broke_off() {
    let (first, mut at_first) = Backend::manual().await;
    let (second, mut at_second) = Backend::manual().await;
    let third = Backend::echo("third").await;
    let fixture = Fixture::new(Owners::all(first.address).await);
    let losses = async {
        let mut hanging = at_first().await;
        hanging.head().await;
        fixture.owners.assign(2, &[(0, 2, second.address)]).await;
        at_second().await.head().await;
        fixture.owners.assign(3, &[(0, 3, third.address)]).await;
    };
    let (response, ()) = tokio::join!(fixture.talk(GET), losses);
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("terminated"), "{response}");
}

#[tokio::test]
async fn only_a_task_with_a_map_is_told_that_the_proxy_would_retry() {
    let task = Backend::echo("a").await;
    for is_keyed in [false, true] {
        let mut assignment = build_assignment(1, &[(0, 1, task.address)]);
        let info = &mut Arc::make_mut(assignment.tasks.get_mut(&SessionId(1)).unwrap()).info;
        if is_keyed {
            info.abilities.state = TaskState::Carried(PeerTransport::Plain);
        }
        let fixture = Fixture::with(Owners::none(), |_| ());
        fixture.owners.publish(assignment).await;
        let seen = fixture.talk(GET).await;
        assert_eq!(seen.contains("mandoline-routed: 1"), is_keyed, "{seen}");
    }
}
