//! The instructions and the time that a call may still use.

use std::cell::Cell;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The limits of each call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallLimits {
    /// The most instructions of Lua's virtual machine. A step of a pattern counts as one.
    pub instructions: u32,
    /// The most bytes that a call may add to the memory of its script.
    pub bytes: usize,
}

impl Default for CallLimits {
    /// 100,000 instructions take half a millisecond, and 1 MiB holds a request's head many times.
    fn default() -> Self {
        Self { instructions: 100_000, bytes: 1 << 20 }
    }
}

/// The call has used up its instructions or its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverBudget {
    /// It has used all instructions.
    #[error(
        "the script was stopped after {0} instructions: look for an endless loop, or raise script_instructions"
    )]
    Instructions(u32),
    /// A single call of a library function has more work than that.
    #[error(
        "the script was stopped because it builds a long string or table, which counts as more than {0} instructions: make it shorter, or raise script_instructions"
    )]
    Work(u32),
    /// Few instructions took too long, such as those that copy long strings.
    #[error(
        "the script was stopped because it had used a processor for {} ms: look for loops that build long strings",
        .0.as_millis()
    )]
    Time(Duration),
}

/// The remaining budget of the current call.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    /// The limit of each call.
    limit: Cell<u32>,
    cpu_max: Cell<Duration>,
    left: Cell<u32>,
    clock: Cell<CallClock>,
}

/// When a call began. It is read only for long calls, so short ones cost nothing.
#[derive(Clone, Copy, Debug, Default)]
enum CallClock {
    #[default]
    Unread,
    /// The time of the first reading.
    Since(Duration),
    /// The CPU time of this thread when the call had already run for `WALL_MIN`. A busy
    /// machine may have stopped the thread for that long.
    Cpu(Duration),
}

/// The instructions that a suspended call has left.
#[derive(Debug)]
pub(crate) struct Remaining(u32);

impl Budget {
    /// Returns what a new call may use.
    pub(crate) fn whole(&self) -> Remaining {
        Remaining(self.limit.get())
    }

    /// Sets the limit for each call. `factor` is for loading a script, which may build tables.
    pub(crate) fn set_limit(&self, instructions: u32, factor: u32) {
        self.limit.set(instructions.saturating_mul(factor));
        self.cpu_max.set(CPU_MAX * factor);
    }

    /// Begins or continues a call.
    pub(crate) fn begin(&self, remaining: &Remaining) {
        self.left.set(remaining.0);
        self.clock.set(CallClock::Unread);
    }

    /// Suspends or ends the call.
    pub(crate) fn end(&self) -> Remaining {
        Remaining(self.left.get())
    }

    /// Returns the instructions that are left.
    pub(crate) fn left(&self) -> u64 {
        self.left.get().into()
    }

    /// Sets the instructions that are left after a search.
    pub(crate) fn set_left(&self, left: u64) {
        self.left.set(u32::try_from(left).expect("a search uses instructions"));
    }

    /// Uses some instructions.
    pub(crate) fn spend(&self, instructions: u64) -> Result<(), OverBudget> {
        let left = u64::from(self.left.get()).saturating_sub(instructions);
        self.left.set(u32::try_from(left).expect("less than before"));
        self.check()
    }

    /// Uses the instructions that the work of a library function is worth.
    pub(crate) fn spend_on_work(&self, instructions: u64) -> Result<(), OverBudget> {
        let is_too_much = instructions >= u64::from(self.limit.get());
        self.spend(instructions).map_err(|exceeded| match exceeded {
            OverBudget::Instructions(limit) if is_too_much => OverBudget::Work(limit),
            exceeded => exceeded,
        })
    }

    /// Uses some instructions, and also checks the time.
    pub(crate) fn tick(&self, instructions: u64) -> Result<(), OverBudget> {
        self.spend(instructions)?;
        match self.clock.get() {
            CallClock::Unread => self.clock.set(CallClock::Since(now(WALL_CLOCK))),
            CallClock::Since(began) => {
                if now(WALL_CLOCK).saturating_sub(began) >= WALL_MIN {
                    self.clock.set(CallClock::Cpu(now(ClockId::ThreadCPUTime)));
                }
            }
            CallClock::Cpu(since) => {
                if now(ClockId::ThreadCPUTime).saturating_sub(since) >= self.cpu_max.get() {
                    self.left.set(0);
                    return Err(OverBudget::Time(self.cpu_max.get()));
                }
            }
        }
        Ok(())
    }

    /// Fails if nothing is left.
    pub(crate) fn check(&self) -> Result<(), OverBudget> {
        if self.left.get() == 0 {
            return Err(OverBudget::Instructions(self.limit.get()));
        }
        Ok(())
    }
}

/// The cheapest clock for elapsed time. Only Linux has a coarse one.
#[cfg(target_os = "linux")]
const WALL_CLOCK: ClockId = ClockId::MonotonicCoarse;
#[cfg(not(target_os = "linux"))]
const WALL_CLOCK: ClockId = ClockId::Monotonic;

/// The time after which the CPU time is measured. The coarse clock is cheap, but jumps by up
/// to 4 ms.
const WALL_MIN: Duration = Duration::from_millis(2);

/// The CPU time of a call from then on.
const CPU_MAX: Duration = Duration::from_millis(3);

fn now(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).expect("these clocks count up from zero")
}
