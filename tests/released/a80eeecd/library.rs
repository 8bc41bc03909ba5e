//! Names that the library `mandoline` got by commit a80eeecd. This has to compile as it is.
#![allow(warnings)]

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderName;
use http::request::Parts;
use mandoline::http::headers::COST;
use mandoline::http::key::KeyFrom;
use mandoline::slicelet::{Guard, Shutdown};
use mandoline::{Address, Assignment, Clerk, Hub, OpenSocket, Slice, SliceKey, Slicelet, Task};

async fn task(slicelet: &Slicelet, guard: &Guard, key: SliceKey, caller: IpAddr) {
    let _: bool = guard.is_leaving();
    let _: Option<Duration> = guard.time_left();
    let () = guard.leaving().await;
    let _: bool = slicelet.is_releasing_at(key);
    let _: bool = slicelet.note_misrouted(caller);
    let _: OpenSocket = slicelet.open_socket(key);
    slicelet.hurry_drain();
    let _: Shutdown = slicelet.shutdown_with(async {}).await;
}

async fn caller(clerk: &Clerk, key: SliceKey, task: Arc<Task>) {
    let _: Duration = clerk.leaderless_for();
    clerk.name_offered(key, || Some(b"user-17".to_vec()));
    let socket: OpenSocket = clerk.open_socket(key, task, true);
    socket.count_traffic(1_u64, 100_u64);
    let () = socket.moved().await;
}

fn requests(from: &KeyFrom, head: &Parts) {
    let _: HeaderName = COST;
    let _: bool = from.is_public();
    let _: Result<Vec<u8>, _> = from.bytes(head);
}

fn values(assignment: &Assignment, address: &Address, key: SliceKey, hub: &Hub) {
    let _: Vec<f64> = assignment.key_shares();
    let _: bool = address.is_same(address);
    let _: Slice = Slice::group_around(key);
    let _: bool = hub.leader_contact().is_lost();
}
