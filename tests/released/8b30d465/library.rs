//! Names that the library `mandoline` got by commit 8b30d465. This has to compile as it is.
#![allow(warnings)]

use std::io;
use std::time::Duration;

use http::{HeaderMap, HeaderName, Response};
use mandoline::http::headers::{BROKEN, OWN_EXPECT, is_broken, is_event_stream};
use mandoline::retry::Attempts;
use mandoline::slicelet::{Builder, Guard, Health, LeaseTime, NotOwner, StayReason, StayingKey};
use mandoline::{
    Call, Clerk, RequestCounter, RequestUnderWay, SessionId, Slice, SliceKey, Slicelet, Target,
};
use tokio::time::Instant;

fn options(builder: Builder) -> Builder {
    let finish = |_: &[Slice]| -> io::Result<Vec<StayingKey>> {
        Ok(vec![
            StayingKey::new(b"ann", StayReason::Busy),
            StayingKey::new(b"bob", StayReason::Answering),
            StayingKey { key: SliceKey::of(b"eve"), text: None, reason: StayReason::Unstored },
        ])
    };
    builder.finish_within(Duration::from_secs(300)).on_finish(finish)
}

async fn work(slicelet: &Slicelet, guard: &Guard, key: SliceKey) {
    guard.name(b"ann");
    let () = guard.overdue().await;
    let _: Result<Guard, NotOwner> = slicelet.acquire_when_open(key, 1.0_f64).await;
    let _: bool = slicelet.is_finishing();
    let _: Option<String> = slicelet.waits_for();
    let _: Option<[Duration; 2]> = slicelet.lease().map(|it: LeaseTime| [it.left, it.length]);
    slicelet.report_loaded_keys(1_usize);
    slicelet.report_lost_keys(&[key]);
    slicelet.report_cut_answers(1_u64, &[key]);
    let _: Duration = slicelet.work_grace();
    slicelet.abandon_drain();
}

async fn health(slicelet: &Slicelet, began: Instant) {
    for health in [Health::Passing, Health::Doubtful, Health::Unhealthy] {
        slicelet.report_health(health, began);
    }
    let _: bool = slicelet.leader_ignores_health();
    let () = slicelet.report_crash().await;
}

fn caller(clerk: &Clerk, key: SliceKey, task: SessionId, call: Call) {
    let _: Option<Target<_>> = clerk.second_choice(key, task);
    let counter: Option<RequestCounter> = clerk.request_counter(task);
    let _: Option<RequestUnderWay> = counter.and_then(|counter| counter.begin());
    let _: bool = Attempts::new(clerk, key, Duration::from_secs(1)).broke_off(true);
    call.finish_unreached();
}

fn messages(headers: &HeaderMap, response: &Response<()>) {
    let _: [HeaderName; 2] = [BROKEN, OWN_EXPECT];
    let _: bool = is_event_stream(headers);
    let _: bool = is_broken(response);
}
