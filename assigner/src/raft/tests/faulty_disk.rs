//! A test kit: a disk that loses power, fills up, fails and is slow, from a seed.
//!
//! [`FaultyDisk`] is the disk and outlives the machine. [`FaultyDisk::power_on`] returns the
//! backend for one life of a node. The node's writes reach a cache first, as in an operating
//! system, and the platter on sync. After a power cut, the seed decides on each write without a
//! sync: it survives whole, in part (in sectors of 512 bytes), or not at all, in any order. A real
//! disk promises no more. Then every call fails, until the disk has power again.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use rand::RngExt;
use rand_xoshiro::SplitMix64;
use redb::StorageBackend;

use crate::raft::disk::Storage;

/// The smallest unit that a disk keeps or loses.
const SECTOR_BYTES: usize = 512;

/// A disk.
#[derive(Clone, Debug, Default)]
pub(super) struct FaultyDisk(Arc<Mutex<DiskImage>>);

/// The faults of a disk, and their times. Calls are counted since the power came on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DiskFaults {
    /// The power fails at this write, resize or sync.
    pub(super) power_loss_at: Option<u64>,
    /// This write, resize or sync fails with EIO, and so do all after it.
    pub(super) fail_at: Option<u64>,
    /// The disk reports a sync without doing it. No node can survive that, and a test must notice.
    pub(super) ignores_sync: bool,
    /// The size of the disk. A write or resize beyond it fails with ENOSPC.
    pub(super) capacity: Option<u64>,
}

#[derive(Default)]
struct DiskImage {
    /// The content as of the last sync.
    durable: Vec<u8>,
    /// The content that the node reads.
    cached: Vec<u8>,
    /// The writes since the last sync.
    pending: Vec<PendingWrite>,
    faults: DiskFaults,
    calls: u64,
    off: bool,
    sync_delay: Duration,
    /// Counts lives, so that the node of an earlier life cannot write.
    life: u64,
}

impl std::fmt::Debug for DiskImage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Platter")
            .field("bytes", &self.cached.len())
            .field("calls", &self.calls)
            .finish()
    }
}

enum PendingWrite {
    Resize(usize),
    Write(usize, Vec<u8>),
}

/// One life of a disk: the backend of a node.
#[derive(Debug)]
pub(super) struct FaultyBackend {
    media: FaultyDisk,
    life: u64,
}

impl FaultyDisk {
    /// Starts a life with these faults, and returns its backend. Earlier backends stop working.
    pub(super) fn power_on(&self, faults: DiskFaults) -> FaultyBackend {
        let mut platter = self.lock();
        platter.life += 1;
        platter.faults = faults;
        platter.calls = 0;
        platter.off = false;
        FaultyBackend { media: self.clone(), life: platter.life }
    }

    /// Starts a life as the storage of a node.
    pub(super) fn storage(&self, faults: DiskFaults) -> Storage {
        let backend = self.power_on(faults);
        Storage::Backend(
            "media".to_owned(),
            Box::new(|builder| builder.create_with_backend(backend)),
        )
    }

    /// Cuts the power, if the faults have not done so yet. The seed decides on the writes without a
    /// sync.
    pub(super) fn cut_power(&self, prng: &mut SplitMix64) {
        let mut platter = self.lock();
        let mut left = std::mem::take(&mut platter.durable);
        for op in std::mem::take(&mut platter.pending) {
            match op {
                PendingWrite::Resize(length) if prng.random_range(0..2_u64) == 0 => {
                    left.resize(length, 0);
                }
                PendingWrite::Resize(_) => {}
                PendingWrite::Write(offset, bytes) => keep_some(&mut left, offset, &bytes, prng),
            }
        }
        platter.cached.clone_from(&left);
        platter.durable = left;
        platter.off = true;
    }

    /// Makes each sync take this much longer, from now on and over all lives.
    pub(super) fn slow_down(&self, sync_delay: Duration) {
        self.lock().sync_delay = sync_delay;
    }

    /// Returns true if the disk has no power.
    pub(super) fn is_off(&self) -> bool {
        self.lock().off
    }

    /// Returns all bytes that the node reads.
    pub(super) fn bytes(&self) -> Vec<u8> {
        self.lock().cached.clone()
    }

    /// Overwrites all bytes, as a failing disk or a careless operator would.
    pub(super) fn overwrite(&self, bytes: Vec<u8>) {
        let mut platter = self.lock();
        platter.cached.clone_from(&bytes);
        platter.durable = bytes;
        platter.pending.clear();
    }

    fn lock(&self) -> MutexGuard<'_, DiskImage> {
        lock(&self.0)
    }
}

/// Keeps all, some sectors, or nothing of a write.
fn keep_some(left: &mut Vec<u8>, offset: usize, bytes: &[u8], prng: &mut SplitMix64) {
    let fate = prng.random_range(0..3_u64);
    let mut at = 0;
    while at < bytes.len() {
        // The end of the disk sector that has this byte.
        let end = bytes.len().min(at + SECTOR_BYTES - (offset + at) % SECTOR_BYTES);
        if fate == 0 || (fate == 1 && prng.random_range(0..2_u64) == 0) {
            // The resize that made room may be lost although the write is not.
            left.resize(left.len().max(offset + end), 0);
            left[offset + at..offset + end].copy_from_slice(&bytes[at..end]);
        }
        at = end;
    }
}

impl FaultyBackend {
    fn platter(&self) -> io::Result<MutexGuard<'_, DiskImage>> {
        let platter = self.media.lock();
        if platter.off || platter.life != self.life {
            return Err(io::Error::other("the disk has no power"));
        }
        Ok(platter)
    }

    /// Counts a call that changes the disk, and fails it at the configured time.
    fn counted(&self) -> io::Result<MutexGuard<'_, DiskImage>> {
        let mut platter = self.platter()?;
        platter.calls += 1;
        if platter.faults.power_loss_at.is_some_and(|at| platter.calls >= at) {
            platter.off = true;
            return Err(io::Error::other("the disk has no power"));
        }
        if platter.faults.fail_at.is_some_and(|at| platter.calls >= at) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        Ok(platter)
    }
}

/// The system's number for an input or output error.
const EIO: i32 = 5;

impl StorageBackend for FaultyBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.platter()?.cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let platter = self.platter()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let found = platter.cached.get(offset..offset.saturating_add(out.len()));
        out.copy_from_slice(found.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut platter = self.counted()?;
        if platter.faults.capacity.is_some_and(|capacity| len > capacity) {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        let len = usize::try_from(len).map_err(io::Error::other)?;
        platter.cached.resize(len, 0);
        platter.pending.push(PendingWrite::Resize(len));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let delay = self.media.lock().sync_delay;
        if !delay.is_zero() {
            std::thread::sleep(delay);
        }
        let mut platter = self.counted()?;
        if platter.faults.ignores_sync {
            return Ok(());
        }
        // Copies only the changes: a test syncs a database of megabytes hundreds of times.
        for op in std::mem::take(&mut platter.pending) {
            match op {
                PendingWrite::Resize(length) => platter.durable.resize(length, 0),
                PendingWrite::Write(offset, bytes) => {
                    platter.durable[offset..offset + bytes.len()].copy_from_slice(&bytes);
                }
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut platter = self.counted()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let end = offset.saturating_add(data.len());
        if platter.faults.capacity.is_some_and(|capacity| end as u64 > capacity) {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        let target = platter.cached.get_mut(offset..end);
        target.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?.copy_from_slice(data);
        platter.pending.push(PendingWrite::Write(offset, data.to_vec()));
        Ok(())
    }
}
