//! The source of a load's requests: a file, or a distribution of keys. A thread reads the file a
//! little ahead.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use mandoline_sim::access_log::{AccessLogFormat, KeyPart};
use mandoline_sim::input_lines::InputError;
use mandoline_sim::log_reader::SkippedLines;
use mandoline_sim::replay::LoadReplay;
use mandoline_sim::time_spreader::TimeSpreader;
use mandoline_sim::timed_request::TimedRequest;
use mandoline_sim::workload::{Sampler, Workload};
use rand::SeedableRng;
use rand_xoshiro::SplitMix64;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use crate::drive::run_stats::RunStats;

/// The requests of a load, in order.
pub(crate) enum EventFeed {
    Recorded {
        ahead: VecDeque<TimedRequest>,
        // Bounded by `BATCHES`, so the reader waits for the driver.
        batches: mpsc::Receiver<Result<EventBatch, InputError>>,
        reader: JoinHandle<()>,
    },
    Generated {
        sampler: Sampler,
        prng: SplitMix64,
    },
}

/// Some requests, and the reader's counts up to them.
pub(crate) struct EventBatch {
    events: Vec<TimedRequest>,
    pass: u64,
    skipped: SkippedLines,
}

impl EventFeed {
    /// Opens a file, and repeats it if asked to. A pipe cannot be repeated.
    pub(crate) async fn recorded(
        path: PathBuf,
        key: Option<KeyPart>,
        format: Option<AccessLogFormat>,
        repeat: bool,
    ) -> Result<Self, InputError> {
        let open = move || {
            LoadReplay::open_as(&path, key.as_ref(), format.as_ref())
                .map(|replay| (replay, repeat && path.is_file(), (path, key, format)))
        };
        let (first, repeat, (path, key, format)) = spawn_blocking(open)
            .await
            .expect("opening does not panic, and blocking tasks are not aborted")?;
        let (sender, batches) = mpsc::channel(BATCHES);
        let reader = spawn_blocking(move || {
            let reopen = || LoadReplay::open_as(&path, key.as_ref(), format.as_ref());
            if let Err(error) = read(first, reopen, repeat, &sender) {
                // The driver may have ended, so the error has no receiver.
                drop(sender.blocking_send(Err(error)));
            }
        });
        Ok(Self::Recorded { ahead: VecDeque::new(), batches, reader })
    }

    /// Draws keys from a workload.
    pub(crate) fn generated(workload: Workload, seed: u64) -> Self {
        Self::Generated { sampler: workload.sampler(), prng: SplitMix64::seed_from_u64(seed) }
    }

    /// Returns the next request, or `None` at the end.
    pub(crate) async fn next(
        &mut self,
        stats: &RunStats,
    ) -> Result<Option<TimedRequest>, InputError> {
        match self {
            Self::Recorded { ahead, batches, .. } => {
                while ahead.is_empty() {
                    let Some(batch) = batches.recv().await else { return Ok(None) };
                    let batch = batch?;
                    stats.record_pass(batch.pass, batch.skipped);
                    ahead.extend(batch.events);
                }
                Ok(ahead.pop_front())
            }
            Self::Generated { sampler, prng } => {
                let key = sampler.draw(prng).to_string().into();
                Ok(Some(TimedRequest {
                    at: Duration::ZERO,
                    key,
                    weight: 1,
                    bytes: None,
                    took: None,
                }))
            }
        }
    }

    /// Ends the reader. A reader that waits for a silent pipe cannot be stopped, so it is left
    /// running.
    pub(crate) async fn close(self) {
        if let Self::Recorded { batches, reader, .. } = self {
            drop(batches);
            if let Ok(ended) = timeout(CLOSE_TIMEOUT, reader).await {
                ended.expect("the reader does not panic, and blocking tasks are not aborted");
            }
        }
    }
}

/// Reads the file once or repeatedly, until the driver ends.
fn read(
    mut replay: LoadReplay,
    reopen: impl Fn() -> Result<LoadReplay, InputError>,
    repeat: bool,
    sender: &mpsc::Sender<Result<EventBatch, InputError>>,
) -> Result<(), InputError> {
    let mut offset = Duration::ZERO;
    for pass in 1.. {
        let mut last = Duration::ZERO;
        let mut count = 0_u32;
        let mut spread = TimeSpreader::default();
        let mut is_at_end = false;
        while !is_at_end {
            let mut events = Vec::with_capacity(BATCH_EVENTS);
            while events.len() < BATCH_EVENTS && !is_at_end {
                match replay.next().transpose()? {
                    Some(event) => {
                        last = event.at;
                        count = count.saturating_add(1);
                        spread.push(event, &mut events);
                    }
                    None => {
                        spread.finish(&mut events);
                        is_at_end = true;
                    }
                }
            }
            for event in &mut events {
                event.at = event.at.saturating_add(offset);
            }
            let batch = EventBatch { events, pass, skipped: replay.notes().skipped };
            if sender.blocking_send(Ok(batch)).is_err() {
                return Ok(());
            }
        }
        if !repeat {
            break;
        }
        let gap = (last / count.max(1)).max(GAP_MIN);
        offset = offset.saturating_add(last).saturating_add(gap);
        replay = reopen()?;
    }
    Ok(())
}

/// Requests in a batch, so that the channel costs little for each. Requests with one time may make
/// it larger.
const BATCH_EVENTS: usize = 256;
/// Batches that wait for the driver. A thousand requests ahead hide any delay of the disk.
const BATCHES: usize = 4;
/// Gap between two passes of a recording in which all requests have the same time.
const GAP_MIN: Duration = Duration::from_millis(1);
/// A disk answers sooner than this.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
