//! Makes the server store its keys before the lease runs out.
//!
//! Without a lease nothing may be stored. So a gate that has lost contact with the leader must act
//! while its lease lasts: the assigners may have stopped, or another task may be about to get the
//! keys.

use std::time::Duration;

use mandoline::slicelet::{LeaseTime, State};
use tokio::time::timeout;
use tracing::warn;

use crate::gate::state::{GateState, Pressure};

/// The share of the lease that is left when the gate closes, and when it cuts. With the default
/// lease that is after 3.5 s without a renewal, which is longer than an election.
const CLOSE_AT: f64 = 0.3;
const CUT_AT: f64 = 0.15;
/// The time between two polls while a lease runs out, or while the agent stops.
const FAST_POLL: Duration = Duration::from_millis(50);
/// The time between two polls without a lease. The shortest lease takes longer to come near its
/// end.
const SLOW_POLL: Duration = Duration::from_secs(1);

/// Sets the pressure of the lease, for as long as the gate runs. A gate that `carries` waits for a
/// leader until its lease runs out, because only a move saves its memory.
pub(super) async fn watch_lease(state: &GateState, carries: bool) {
    loop {
        let before = state.conditions();
        let slicelet = state.slicelet();
        let lease = slicelet.as_ref().and_then(|slicelet| slicelet.lease());
        let is_alone = slicelet.is_some_and(|it| matches!(it.state(), State::Alone { .. }));
        let is_stranded = before.is_stopping && is_alone && !carries;
        let pressure = lease.map_or(Pressure::None, |it| pressure(it, is_stranded));
        if before.lease == Pressure::None && pressure != Pressure::None && !carries {
            warn!("No leader renews the lease, so the server stores its keys while it still may");
        }
        state.change(|conditions| conditions.lease = pressure);
        let pause = match lease {
            _ if before.is_stopping => FAST_POLL,
            Some(lease) => lease.left.saturating_sub(lease.length.mul_f64(CLOSE_AT)).max(FAST_POLL),
            None => SLOW_POLL,
        };
        let _ = timeout(pause, state.until(|it| it.is_stopping != before.is_stopping)).await;
    }
}

/// A gate `is_stranded` if it is stopping and has lost the leader. Its keys are leaving anyway, so
/// it gives the hook all the time that is left.
fn pressure(LeaseTime { left, length }: LeaseTime, is_stranded: bool) -> Pressure {
    match left.div_duration_f64(length) {
        ..CUT_AT => Pressure::Cut,
        ..CLOSE_AT => Pressure::Close,
        _ if is_stranded => Pressure::Close,
        _ => Pressure::None,
    }
}
