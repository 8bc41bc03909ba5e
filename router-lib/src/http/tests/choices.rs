//! The choice of a replica. gRPC channels, HTTP clients and forwarding applications share one loop,
//! so one test is enough.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Empty;
use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::task::{SessionId, Task, TaskInfo};
use tower::{Layer, ServiceExt, service_fn};

use crate::clerk::Clerk;
use crate::http::key::KeyFrom;
use crate::http::replay::ReplayBody;
use crate::http::route::{RouteLayer, ToTask};

type Answers = fn() -> Result<Response<()>, String>;

/// Returns a clerk of three tasks, all of them replicas of every slice.
fn clerk() -> Clerk {
    let generation = Generation { incarnation: 1, number: 1 };
    let mut assignment = Assignment::new("kv".parse().unwrap(), generation);
    for id in 1..=3 {
        let info = TaskInfo::new(format!("t{id}").parse().unwrap(), id, "h:1".parse().unwrap());
        assignment.tasks.insert(SessionId(id), Arc::new(Task::new(SessionId(id), info)));
    }
    let replica = |id| Replica { session: SessionId(id), since: generation };
    let replicas: Replicas = (1..=3).map(replica).collect();
    assignment.slices =
        SliceMap::uniform(SliceAssignment { replicas, ..SliceAssignment::default() });
    Clerk::frozen(Arc::new(assignment))
}

/// Sends a few hundred requests in turn; the second task gives this answer to all of its own.
/// Returns the number of those.
async fn answered_so(response: Answers) -> usize {
    let clerk = clerk();
    let client = service_fn(move |request: Request<ReplayBody<Empty<Bytes>>>| async move {
        let to = request.extensions().get::<ToTask>().unwrap();
        if to.session == SessionId(2) { response() } else { Ok(Response::new(())) }
    });
    let route = RouteLayer::new(clerk, KeyFrom::path(0)).layer(client);
    let mut answered = 0;
    for key in 0..300 {
        let request = Request::post(format!("/{key}")).body(Empty::<Bytes>::new()).unwrap();
        let result = route.clone().oneshot(request).await;
        let has_failed = result.as_ref().map_or(true, |result| {
            result.headers().contains_key("grpc-status") || !result.status().is_success()
        });
        answered += usize::from(has_failed);
    }
    answered
}

#[tokio::test]
async fn a_task_that_fails_is_left_after_five_failures_in_a_row() {
    let fails: [Answers; 3] = [
        || Ok(Response::builder().status(500).body(()).unwrap()),
        || Ok(Response::builder().header("grpc-status", "13").body(()).unwrap()),
        || Err("it broke off".to_owned()),
    ];
    for response in fails {
        assert_eq!(answered_so(response).await, 5);
    }
    let answers: [Answers; 3] = [
        || Ok(Response::builder().status(404).body(()).unwrap()),
        || Ok(Response::builder().status(501).body(()).unwrap()),
        || Ok(Response::builder().header("grpc-status", "5").body(()).unwrap()),
    ];
    for response in answers {
        let times = answered_so(response).await;
        assert!((90..=110).contains(&times), "{times}");
    }
}
