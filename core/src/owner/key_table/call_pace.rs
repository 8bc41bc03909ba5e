//! How many exports or imports of a batch run at once.
//!
//! A server whose handlers wait finishes four calls as fast as one. A server that is short of CPU
//! time gains nothing, and its requests would queue behind the calls. So a batch makes its calls in
//! rounds, and the rounds widen only while they take about as long as a single call.

use std::time::Duration;

/// The most calls of a round. Eight batches may run at once, so a server sees up to 32.
const WIDTH_MAX: usize = 4;
/// A round this slow is followed by single calls. Wider ones could reach the timeout of a call.
const SLOW_ROUND: Duration = Duration::from_millis(100);
/// So is a round this large, because the states of a round are in memory before they are counted.
const LARGE_ROUND_BYTES: usize = 1 << 20;

/// The width of the next round.
#[derive(Clone, Copy, Debug)]
pub struct CallPace {
    width: usize,
    /// The duration of the last round with one call.
    single_call: Duration,
}

impl Default for CallPace {
    fn default() -> Self {
        Self { width: 1, single_call: Duration::ZERO }
    }
}

impl CallPace {
    /// Returns the number of calls for the next round.
    pub const fn width(&self) -> usize {
        self.width
    }

    /// Records a round.
    pub fn note_round(&mut self, calls: usize, bytes: usize, took: Duration) {
        if calls == 1 {
            self.single_call = took;
        }
        self.width = if took >= SLOW_ROUND || bytes >= LARGE_ROUND_BYTES {
            1
        } else if took > self.single_call * 3 / 2 {
            self.width.div_ceil(2)
        } else {
            self.width.max(calls * 2).min(WIDTH_MAX)
        };
    }
}
