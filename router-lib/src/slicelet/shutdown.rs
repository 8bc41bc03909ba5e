//! How a task leaves: it drains within its grace period, and then ends its session.

use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::session::State;
use crate::slicelet::Slicelet;

/// The wait for the last callbacks and messages after the grace period. With the default grace
/// period, a task ends within the 30 s after which Kubernetes kills it.
const END_TIMEOUT: Duration = Duration::from_secs(2);
/// A drain has stalled if no key has left for this long. A batch of keys may take 8 s.
const STALLED_AFTER: Duration = Duration::from_secs(10);
const PROGRESS_EVERY: Duration = Duration::from_millis(100);
/// A program may ask for a grace period without an end, which would overflow clocks.
const GRACE_MAX: Duration = Duration::from_secs(u32::MAX as u64);

/// The result of a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shutdown {
    /// Every slice moved to another task. [`Slicelet::lost_slices`] tells if any left its state
    /// behind.
    Drained,
    /// Some slices were still here, because the grace period ended or no other task could take
    /// them.
    GraceOver {
        /// The number of these slices.
        slices: usize,
    },
}

impl Slicelet {
    /// Drains the task and ends the session. The task serves until its last slice has moved to
    /// another task, or until the grace period ends. Call this on SIGTERM, and stop accepting
    /// requests when it returns, at most two seconds after the grace period. If a callback still
    /// blocks then, the session is abandoned, and the leader finds the task lost.
    ///
    /// The drain fails with [`Shutdown::GraceOver`] if this is the last task, if no assigner
    /// answers, or if the moves take longer than [`Builder::grace`](super::Builder::grace).
    ///
    /// ```no_run
    /// use std::process::ExitCode;
    ///
    /// use mandoline::slicelet::{Shutdown, Slicelet};
    ///
    /// async fn stop(slicelet: &Slicelet) -> ExitCode {
    ///     // Keep your server running meanwhile, and let it finish its requests afterwards.
    ///     match slicelet.shutdown().await {
    ///         Shutdown::Drained if slicelet.lost_slices() == 0 => ExitCode::SUCCESS,
    ///         _ => ExitCode::FAILURE,
    ///     }
    /// }
    /// ```
    pub async fn shutdown(&self) -> Shutdown {
        let deadline = self.begin_drain();
        let has_stopped = self.within_grace(deadline, self.stopped()).await;
        self.end(has_stopped).await
    }

    /// Shuts down as [`Slicelet::shutdown`] does, and awaits `last` between the drain and the end
    /// of the session. The task still owns the slices that no other task has taken, so `last` can
    /// store their state.
    pub async fn shutdown_with(&self, last: impl Future<Output = ()>) -> Shutdown {
        let control = &self.control;
        control.outlasts_drain.store(true, Ordering::Relaxed);
        let deadline = self.begin_drain();
        self.within_grace(deadline, control.drained.run_until_cancelled(self.stopped())).await;
        last.await;
        control.outlasts_drain.store(false, Ordering::Relaxed);
        control.drain.notify_one();
        self.end(self.until_drained(deadline, self.stopped()).await).await
    }

    /// Ends the session without a drain, because the server that this task stands for has died. The
    /// leader counts a crash, so the job's `grace` and the quarantine apply. If no leader answers,
    /// this waits for one, for the grace period at most.
    #[doc(hidden)]
    pub async fn report_crash(&self) {
        self.control.has_crashed.store(true, Ordering::Relaxed);
        let mut state = self.state.clone();
        let may_end = |state: &State| !matches!(state, State::Alone { .. }) || self.owned() == 0;
        drop(timeout_at(self.deadline(), state.wait_for(may_end)).await);
        self.end(false).await;
    }

    /// Lets the drain move all slices at once, even if that closes many sockets. Call this before
    /// or during the shutdown of a task that cannot serve meanwhile.
    #[doc(hidden)]
    pub fn hurry_drain(&self) {
        self.control.is_hurried.store(true, Ordering::Relaxed);
        self.control.hurry.notify_one();
    }

    /// Ends the wait of a shutdown for other tasks, as if the grace period were over.
    #[doc(hidden)]
    pub fn abandon_drain(&self) {
        self.control.abandoned.cancel();
    }

    /// Returns how long a shutdown lets work finish. The rest of the grace period is for storing
    /// and moving the last keys: a tenth of it, and ten seconds at most.
    #[doc(hidden)]
    pub fn work_grace(&self) -> Duration {
        let grace = self.grace.min(GRACE_MAX);
        grace - (grace / 10).min(Duration::from_secs(10))
    }

    /// Asks for the drain, and returns the end of the grace period.
    fn begin_drain(&self) -> Instant {
        if let Some(work) = &self.owned.work {
            work.finisher().set_deadline(work.now() + self.work_grace());
        }
        self.control.drain.notify_one();
        self.deadline()
    }

    /// Returns the end of a grace period that begins now.
    fn deadline(&self) -> Instant {
        Instant::now() + self.grace.min(GRACE_MAX)
    }

    /// Waits for the end of a drain, and returns false at its deadline. A drain that still goes at
    /// its pace after half the grace period would not end in time.
    async fn within_grace(&self, deadline: Instant, ended: impl Future) -> bool {
        let mut ended = pin!(ended);
        if self.until_drained(deadline - self.grace.min(GRACE_MAX) / 2, &mut ended).await {
            return true;
        }
        self.hurry_drain();
        tokio::select! {
            biased;
            ended = self.control.abandoned.run_until_cancelled(ended) => ended.is_some(),
            () = self.until_grace_is_over(deadline) => false,
        }
    }

    /// Waits until the deadline. A task that carries state then waits on for as long as its keys
    /// keep leaving, because it would lose the rest.
    async fn until_grace_is_over(&self, deadline: Instant) {
        if !self.owned.work.as_ref().is_some_and(|work| work.finisher().carries()) {
            return sleep_until(deadline).await;
        }
        let mut end = deadline;
        let mut left = self.key_space().unwrap_or(u128::MAX);
        while Instant::now() < end {
            sleep_until(end.min(Instant::now() + PROGRESS_EVERY)).await;
            if let Some(less) = self.key_space().filter(|space| *space < left) {
                left = less;
                end = end.max(Instant::now() + STALLED_AFTER);
            }
        }
    }

    /// Returns the number of hashes that the leader has assigned to the task, if it has a leader.
    #[doc(hidden)]
    pub fn key_space(&self) -> Option<u128> {
        let State::Attached { session, .. } = self.state() else { return None };
        Some(self.assignment().of(session).map(|(slice, _)| slice.width()).sum())
    }

    async fn until_drained(&self, deadline: Instant, ended: impl Future) -> bool {
        let ended = self.control.abandoned.run_until_cancelled(ended);
        matches!(timeout_at(deadline, ended).await, Ok(Some(_)))
    }

    /// Ends the session after its drain, or in the middle of it.
    async fn end(&self, is_drained: bool) -> Shutdown {
        let slices = self.owned();
        self.control.stop.cancel();
        if tokio::time::timeout(END_TIMEOUT, self.stopped()).await.is_err() {
            tracing::error!(
                "The session has not ended within {END_TIMEOUT:?}: on_added or on_removed is blocking; exiting without it"
            );
        }
        match self.control.unclaimed_slices.load(Ordering::Relaxed) {
            0 if is_drained || slices == 0 => Shutdown::Drained,
            0 => Shutdown::GraceOver { slices },
            slices => Shutdown::GraceOver { slices },
        }
    }

    /// Waits for SIGTERM or Ctrl-C, and then shuts down as [`Slicelet::shutdown`] does. `kill`,
    /// systemd and Kubernetes send SIGTERM. A second signal ends the wait for other tasks at once.
    ///
    /// Returns an error if the process cannot listen for signals.
    pub async fn shutdown_on_signal(&self) -> io::Result<Shutdown> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut next = async || {
            tokio::select! {
                _ = terminate.recv() => (),
                _ = interrupt.recv() => (),
            }
        };
        next().await;
        tokio::select! {
            result = self.shutdown() => Ok(result),
            () = next() => Ok(Shutdown::GraceOver { slices: self.owned() }),
        }
    }

    async fn stopped(&self) {
        // An error means that the session's thread has ended, which is just as good.
        drop(self.state.clone().wait_for(|state| *state == State::Stopped).await);
    }
}
