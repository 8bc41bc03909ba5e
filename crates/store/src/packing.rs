//! Turns large states into bases and patches, and back. `row_layout` in `core` has the idea.
//!
//! A base or a patch is a skippable frame of Zstandard with the stamp of its save, and then one
//! frame with its size and a checksum. A patch has the base's state as its prefix, so
//! `zstd -d --patch-from` can apply it. The stamp and the checksum show any damage.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mandoline_core::model::name::JobName;
use mandoline_core::owner::row_layout::{RowContent, RowLayout};
use mandoline_core::owner::stamp::Stamp;
use mandoline_core::owner::store::{Row, SMALL_STATE_MAX_BYTES, STATE_MAX_BYTES};
use mandoline_plumbing::lock::lock;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use zstd::zstd_safe::{CCtx, CParameter, DCtx, compress_bound, get_frame_content_size};

use crate::row_statement::PackedRow;

/// A smaller state stays plain. Its save costs little more than that of an empty one.
const PLAIN_MAX_BYTES: usize = 8 << 10;
/// A smaller base fits into its row, which each save writes anew. So a patch would gain nothing.
const INLINE_BASE_MAX_BYTES: usize = 2 << 10;
/// The memory for the states of bases. A key whose base is forgotten writes a new one.
const BASES_MAX_BYTES: usize = 64 << 20;
/// The most large states that are packed or unpacked at once, each with two copies of itself.
const THREADS_MAX: usize = 2;
/// Higher levels cost more CPU time than their smaller output saves in the database.
const LEVEL: i32 = 1;
/// The magic number of a skippable frame, and the length of a stamp.
const STAMP_FRAME: [u8; 8] = [0x50, 0x2a, 0x4d, 0x18, 24, 0, 0, 0];

/// Packs the states of one database.
pub(crate) struct Packer {
    /// The base that this process has last sent for each key.
    bases: Mutex<Cache<RowKey, Arc<Base>, StateBytes>>,
    threads: Semaphore,
}

type RowKey = (JobName, Box<[u8]>);

struct Base {
    name: Stamp,
    state: Bytes,
    /// Its packed size, less that of all patches so far. Patches grow as the state drifts away, so
    /// a new base is due once they have cost as much as one.
    patch_budget: AtomicUsize,
}

#[derive(Clone)]
struct StateBytes;

impl Packer {
    pub(crate) fn new() -> Self {
        let bases = Cache::with_weighter(BASES_MAX_BYTES as u64, StateBytes);
        Self { bases: Mutex::new(bases), threads: Semaphore::new(THREADS_MAX) }
    }

    /// Returns the cheapest way to save a state in format 2.
    pub(crate) async fn pack(&self, job: &JobName, key: &[u8], row: &Row) -> RowContent<Bytes> {
        if !(PLAIN_MAX_BYTES + 1..=STATE_MAX_BYTES).contains(&row.state.len()) {
            return RowContent::Plain(row.state.clone());
        }
        let base = lock(&self.bases).get(&(job.clone(), key.into())).cloned();
        if let Some(base) = base {
            let (name, row) = (base.name, row.clone());
            let bytes = base.state.len().max(row.state.len());
            if let Some(patch) = self.run(bytes, move || base.patch_to(&row)).await {
                return RowContent::Patch(name, patch);
            }
        }
        self.pack_whole(job, key, row).await
    }

    /// Makes a large state the key's new base.
    pub(crate) async fn pack_whole(
        &self,
        job: &JobName,
        key: &[u8],
        row: &Row,
    ) -> RowContent<Bytes> {
        let whole = row.clone();
        let packed = self.run(row.state.len(), move || compress(&whole, &[])).await;

        let key = (job.clone(), key.into());
        if packed.len() <= INLINE_BASE_MAX_BYTES {
            lock(&self.bases).remove(&key);
        } else {
            // The caller's bytes may be a part of a larger buffer.
            let state = Bytes::copy_from_slice(&row.state);
            let base = Base { name: row.version, state, patch_budget: packed.len().into() };
            lock(&self.bases).insert(key, Arc::new(base));
        }
        RowContent::Base(packed)
    }

    /// Returns a row's state, or `None` if the row is damaged.
    pub(crate) async fn unpack(&self, row: PackedRow) -> Option<Row> {
        let PackedRow { version, columns, alarm } = row;
        let base_name = columns.base;
        let (base, patch) = match columns.into_layout(version)? {
            RowLayout::Plain(state) => return Some(Row { version, state, alarm, saved_at: None }),
            RowLayout::Base(base) => (base, None),
            RowLayout::Patched(base, patch) => (base, Some(patch)),
        };
        let base = Frame::open(&base, base_name?)?;
        let patch = match patch {
            Some(patch) => Some(Frame::open(&patch, version)?),
            None => None,
        };

        let bytes = base.state_bytes + patch.as_ref().map_or(0, |it| it.state_bytes);
        let state = self.run(bytes, move || {
            let base = base.decompress(&[])?;
            match patch {
                Some(patch) => patch.decompress(&base),
                None => Some(base),
            }
        });
        Some(Row { version, state: state.await?.into(), alarm, saved_at: None })
    }

    /// All keys of a task may share one thread, so the work for a large state gets another.
    async fn run<T: Send + 'static>(
        &self,
        state_bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if state_bytes <= SMALL_STATE_MAX_BYTES {
            return work();
        }
        let _turn = self.threads.acquire().await;
        match spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and is about to drop this future.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}

impl Base {
    /// Returns the patch for a state, unless a new base is due. A wrong patch would lose the state
    /// for good, so it is applied once before it counts.
    fn patch_to(&self, row: &Row) -> Option<Bytes> {
        let patch = compress(row, &self.state);
        let spend = |budget: usize| budget.checked_sub(patch.len());
        self.patch_budget.fetch_update(Ordering::Relaxed, Ordering::Relaxed, spend).ok()?;
        let applied = Frame::open(&patch, row.version)?.decompress(&self.state)?;
        (applied == row.state).then_some(patch)
    }
}

impl Weighter<RowKey, Arc<Base>> for StateBytes {
    fn weight(&self, (_, key): &RowKey, base: &Arc<Base>) -> u64 {
        (key.len() + base.state.len()) as u64
    }
}

/// A frame of Zstandard, with the size of its content.
struct Frame {
    bytes: Bytes,
    state_bytes: usize,
}

impl Frame {
    /// Returns the frame of a base or a patch, if it is from the save with this stamp.
    fn open(packed: &Bytes, stamp: Stamp) -> Option<Self> {
        let frame = packed.strip_prefix(&STAMP_FRAME)?.strip_prefix(&stamp.to_be_bytes())?;
        let state_bytes = usize::try_from(get_frame_content_size(frame).ok()??).ok()?;
        (1..=STATE_MAX_BYTES)
            .contains(&state_bytes)
            .then(|| Self { bytes: packed.slice_ref(frame), state_bytes })
    }

    fn decompress(&self, prefix: &[u8]) -> Option<Vec<u8>> {
        let mut context = DCtx::create();
        context.ref_prefix(prefix).ok()?;
        let mut state = Vec::with_capacity(self.state_bytes);
        context.decompress(&mut state, &self.bytes).ok()?;
        Some(state)
    }
}

/// Packs a state as a patch against `base`, or as a base if that is empty.
fn compress(row: &Row, base: &[u8]) -> Bytes {
    let mut parameters = vec![CParameter::CompressionLevel(LEVEL), CParameter::ChecksumFlag(true)];
    if !base.is_empty() {
        // Without these two, a low level finds only the end of a large base.
        let window = (base.len() + row.state.len()).next_power_of_two().ilog2();
        parameters.push(CParameter::WindowLog(window));
        parameters.push(CParameter::EnableLongDistanceMatching(true));
    }

    let mut context = CCtx::create();
    for parameter in parameters {
        context.set_parameter(parameter).expect("a state's size keeps each of them in its range");
    }
    context.ref_prefix(base).expect("the context is new");
    let mut frame = Vec::with_capacity(compress_bound(row.state.len()));
    context.compress2(&mut frame, &row.state).expect("the buffer has room for any result");
    [&STAMP_FRAME[..], &row.version.to_be_bytes(), &frame].concat().into()
}
