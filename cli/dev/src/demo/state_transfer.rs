//! Moves the sample service's values to another task together with their slice.
//!
//! The bulk pass copies the slice's entries, a few at a time, while requests continue. From its
//! start on, the store records changes, and the last pass sends these. Records follow one another,
//! with little-endian numbers:
//!
//! ```text
//! 1  key bytes: u32  value bytes: u32  key  value      the key has this value
//! 2  key hash: u64                                     there is no key with this hash
//! ```

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use mandoline::transfer::{HandOff, Pass, Sink, Source, State};
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::{KEY_MAX_BYTES, SliceKey};
use mandoline_core::model::slice::Slice;
use mandoline_plumbing::lock::lock;

use crate::demo::server::VALUE_MAX_BYTES;
use crate::demo::store::{Store, StoreEntry};

/// An invalid record from another task.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TransferRecordError {
    #[error("record {0} has the unknown kind {1}")]
    Kind(usize, u8),
    #[error("record {0} has a key of {1} bytes: at most {KEY_MAX_BYTES} are allowed")]
    Key(usize, u32),
    #[error("record {0} has a value of {1} bytes: at most {VALUE_MAX_BYTES} are allowed")]
    Value(usize, u32),
    #[error("record {0} is at {1}, outside of the slice {2}")]
    Outside(usize, SliceKey, Slice),
    #[error("record {0} is incomplete")]
    Short(usize),
    #[error("the state from other tasks exceeds this task's limit of {0} bytes")]
    TooLarge(usize),
}

/// Transfers a store's slices.
pub(crate) struct StoreTransfer {
    store: Arc<Store>,
    staged: Mutex<BTreeMap<HandOffId, StagedTransfer>>,
    // Size of all staged records.
    bytes: Arc<AtomicUsize>,
}

/// Received records of one hand-off, not in the store yet.
#[derive(Default)]
struct StagedTransfer {
    bulk: StagedPass,
    last: StagedPass,
}

/// Received records of one pass: entries, and the hashes of deleted keys.
#[derive(Default)]
struct StagedPass {
    /// `None` stands for a deleted key.
    entries: BTreeMap<SliceKey, Option<StoreEntry>>,
    bytes: usize,
    /// Size of the staged records of all passes. Dropping this pass subtracts its `bytes`.
    all: Arc<AtomicUsize>,
}

impl Drop for StagedPass {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl StoreTransfer {
    /// Sends the store's values, and adds received ones to it.
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self { store, staged: Mutex::default(), bytes: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<HandOffId, StagedTransfer>> {
        // Ignores poisoning: no change here can panic half-way.
        lock(&self.staged)
    }

    fn write_all(&self, slice: Slice, out: &mut impl Write) -> io::Result<()> {
        let mut after = None;
        loop {
            let batch = self.store.entries_after(after, slice);
            let Some((last, _)) = batch.last() else { return Ok(()) };
            after = Some(*last);
            for (_, entry) in &batch {
                write_entry(entry, out)?;
            }
        }
    }

    fn write_changes(&self, hand_off: &HandOff, out: &mut impl Write) -> io::Result<()> {
        let changes = self.store.changes(hand_off).ok_or_else(|| {
            io::Error::other("too many changes since the bulk pass: the state does not move")
        })?;
        for key_hash in changes {
            match self.store.at(key_hash) {
                Some(entry) => write_entry(&entry, out)?,
                None => {
                    out.write_all(&[DELETED])?;
                    out.write_all(&key_hash.0.to_le_bytes())?;
                }
            }
        }
        Ok(())
    }

    fn read_part(&self, slice: Slice, bytes: &mut impl BufRead) -> io::Result<StagedPass> {
        let all = Arc::clone(&self.bytes);
        let mut part = StagedPass { entries: BTreeMap::new(), bytes: 0, all };
        let mut number = 1;
        while !bytes.fill_buf()?.is_empty() {
            let (key_hash, entry) = read_record(number, slice, bytes)?;
            let new = RECORD_OVERHEAD_BYTES + entry.as_ref().map_or(0, StoreEntry::bytes);
            part.bytes += new;
            let before = self.bytes.fetch_add(new, Ordering::Relaxed);
            part.entries.insert(key_hash, entry);
            if before + new > self.store.bytes_max() {
                return Err(invalid(TransferRecordError::TooLarge(self.store.bytes_max())));
            }
            number += 1;
        }
        Ok(part)
    }
}

impl State for StoreTransfer {
    fn export(&self, hand_off: &HandOff, pass: Pass, out: &mut Sink) -> io::Result<()> {
        match pass {
            Pass::Bulk => {
                self.store.note_changes(hand_off);
                self.write_all(hand_off.slice, out)
            }
            Pass::Last => self.write_changes(hand_off, out),
        }
    }

    fn exported(&self, hand_off: &HandOff) {
        self.store.forget_changes(hand_off);
    }

    fn import(&self, hand_off: &HandOff, pass: Pass, bytes: &mut Source) -> io::Result<()> {
        let part = self.read_part(hand_off.slice, bytes)?;
        let mut staged = self.lock();
        let stage = staged.entry(hand_off.id).or_default();
        match pass {
            Pass::Bulk => *stage = StagedTransfer { bulk: part, last: StagedPass::default() },
            Pass::Last => stage.last = part,
        }
        Ok(())
    }

    fn keep(&self, hand_off: &HandOff) {
        let Some(mut stage) = self.lock().remove(&hand_off.id) else { return };
        let mut entries = std::mem::take(&mut stage.bulk.entries);
        entries.append(&mut stage.last.entries);
        let entries = entries.into_iter().filter_map(|(key_hash, entry)| Some((key_hash, entry?)));
        self.store.import(entries);
    }

    fn discard(&self, hand_off: &HandOff) {
        drop(self.lock().remove(&hand_off.id));
    }
}

fn write_entry(entry: &StoreEntry, out: &mut impl Write) -> io::Result<()> {
    let len = |bytes: &[u8]| u32::try_from(bytes.len()).expect("keys and values are bounded");
    out.write_all(&[ENTRY])?;
    out.write_all(&len(&entry.key).to_le_bytes())?;
    out.write_all(&len(&entry.value).to_le_bytes())?;
    out.write_all(&entry.key)?;
    out.write_all(&entry.value)
}

fn read_record(
    number: usize,
    slice: Slice,
    bytes: &mut impl Read,
) -> io::Result<(SliceKey, Option<StoreEntry>)> {
    let mut read = |into: &mut [u8]| {
        bytes.read_exact(into).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => invalid(TransferRecordError::Short(number)),
            _ => error,
        })
    };
    let mut kind = [0];
    read(&mut kind)?;
    let (key_hash, entry) = match kind {
        [ENTRY] => {
            let mut lens = [[0; 4]; 2];
            for len in &mut lens {
                read(len)?;
            }
            let [key, value] = lens.map(u32::from_le_bytes);
            if key as usize > KEY_MAX_BYTES {
                return Err(invalid(TransferRecordError::Key(number, key)));
            }
            if value as usize > VALUE_MAX_BYTES {
                return Err(invalid(TransferRecordError::Value(number, value)));
            }
            let [mut key, mut value] = [key, value].map(|len| vec![0; len as usize]);
            read(&mut key)?;
            read(&mut value)?;
            let entry = StoreEntry { key: key.into(), value: Bytes::from(value) };
            (SliceKey::of(&entry.key), Some(entry))
        }
        [DELETED] => {
            let mut key_hash = [0; 8];
            read(&mut key_hash)?;
            (SliceKey(u64::from_le_bytes(key_hash)), None)
        }
        [kind] => return Err(invalid(TransferRecordError::Kind(number, kind))),
    };
    if !slice.contains(key_hash) {
        return Err(invalid(TransferRecordError::Outside(number, key_hash, slice)));
    }
    Ok((key_hash, entry))
}

fn invalid(error: TransferRecordError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

const ENTRY: u8 = 1;
const DELETED: u8 = 2;
/// Memory for a record, beside its entry.
const RECORD_OVERHEAD_BYTES: usize = 64;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mandoline::Connector;
    use mandoline::transfer::Party;
    use mandoline::transfer::pull::{Import, Origin, PullError, Puller};
    use mandoline::transfer::serve::{Exports, PendingExport, PendingExports};
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::task::SessionId;
    use tokio::sync::watch;
    use tokio::time::Instant;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;

    const OLD: Party = Party { session: SessionId(1), incarnation: 1 };
    const NEW: Party = Party { session: SessionId(2), incarnation: 2 };
    const BYTES_MAX: usize = 1 << 20;

    fn lower_half() -> HandOff {
        let began = Generation { incarnation: 1, number: 3 };
        let slice = Slice::new(SliceKey::MIN, SliceKey(u64::MAX / 2)).unwrap();
        HandOff { id: HandOffId { began, first: SliceKey::MIN }, slice }
    }

    fn key(number: u32) -> [u8; 4] {
        number.to_be_bytes()
    }

    /// Returns keys of the moving slice, and one outside of it.
    fn keys() -> (Vec<[u8; 4]>, [u8; 4]) {
        let is_within = |key: &[u8; 4]| lower_half().slice.contains(SliceKey::of(key));
        let within = (0..).map(key).filter(is_within).take(300).collect();
        (within, (0..).map(key).find(|key| !is_within(key)).unwrap())
    }

    /// Two tasks of the sample service, and the slice that moves from one to the other.
    struct Pair {
        old: Arc<Store>,
        new: Arc<Store>,
        arriving: Arc<StoreTransfer>,
        outgoing: watch::Sender<PendingExports>,
        import: Import,
    }

    impl Pair {
        async fn begin(new_bytes_max: usize) -> Self {
            let old = Store::new(BYTES_MAX);
            let new = Store::new(new_bytes_max);
            let old = Arc::new(old);
            let new = Arc::new(new);
            let HandOff { id, slice } = lower_half();
            let leaving = PendingExport { slice, to: NEW, key: None, due: Pass::Bulk };
            let hand_offs = BTreeMap::from([(id, leaving)]);
            let (outgoing, watched) =
                watch::channel(PendingExports { me: Some(OLD), known: id.began, hand_offs });
            let job: mandoline_core::model::name::JobName = "kv".parse().unwrap();
            let leaves = Arc::new(StoreTransfer::new(Arc::clone(&old)));
            let exports = Exports::new(job.clone(), Some(leaves), watched);
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string().parse().unwrap();
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            let server = Server::builder().add_service(exports.service());
            tokio::spawn(async move { server.serve_with_incoming(incoming).await });
            tokio::spawn(async move { exports.clear().await });
            let arriving = Arc::new(StoreTransfer::new(Arc::clone(&new)));
            let state: Arc<dyn State> = Arc::<StoreTransfer>::clone(&arriving);
            let puller = Puller::new(job, state, Connector::default());
            let origin = Origin { address, party: OLD };
            let import = puller.begin(NEW, Some(origin), lower_half());
            Self { old, new, arriving, outgoing, import }
        }

        async fn pull(&mut self, pass: Pass) -> Result<u64, PullError> {
            self.outgoing.send_modify(|outgoing| {
                outgoing.hand_offs.get_mut(&lower_half().id).unwrap().due = pass;
            });
            let until = Instant::now() + Duration::from_secs(120);
            let moved = match pass {
                Pass::Bulk => self.import.bulk(until).await,
                Pass::Last => self.import.last(until).await,
            };
            moved.map(|moved| moved.bytes)
        }
    }

    #[tokio::test]
    async fn a_slice_arrives_as_it_was_left() {
        let (keys, stays) = keys();
        let mut pair = Pair::begin(BYTES_MAX).await;
        for key in keys.iter().chain([&stays]) {
            pair.old.write(key, b"first");
        }
        pair.pull(Pass::Bulk).await.unwrap();
        assert_eq!(pair.new.size(), (0, 0), "nothing is served before it is kept");
        // Changes since the bulk pass: a value, a new key, a deleted key, and a key of another
        // slice.
        pair.old.write(&keys[0], b"second");
        assert!(pair.old.delete(&keys[1]));
        pair.old.write(&stays, b"second");
        let added = key(1 << 30);
        pair.old.write(&added, b"new");
        pair.pull(Pass::Last).await.unwrap();
        pair.import.keep().await.unwrap();
        assert_eq!(pair.new.read(&keys[0]).as_deref(), Some(&b"second"[..]));
        assert_eq!((pair.new.read(&keys[1]), pair.new.read(&stays)), (None, None));
        let is_within = lower_half().slice.contains(SliceKey::of(&added));
        assert_eq!(pair.new.read(&added).is_some(), is_within);
        assert!(keys[2..].iter().all(|key| pair.new.read(key).as_deref() == Some(b"first")));
        assert_eq!(pair.new.size().0, 299 + usize::from(is_within));
        assert_eq!(pair.arriving.bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn what_the_new_owner_wrote_itself_is_newer() {
        let (keys, _) = keys();
        let mut pair = Pair::begin(BYTES_MAX).await;
        pair.old.write(&keys[0], b"old");
        pair.pull(Pass::Bulk).await.unwrap();
        pair.new.write(&keys[0], b"new");
        pair.import.keep_bulk().await.unwrap();
        assert_eq!(pair.new.read(&keys[0]).as_deref(), Some(&b"new"[..]));
    }

    #[tokio::test]
    async fn more_than_the_new_owner_may_hold_is_not_set_aside() {
        let (keys, _) = keys();
        let mut pair = Pair::begin(10_000).await;
        for key in &keys {
            pair.old.write(key, b"value");
        }
        let error = pair.pull(Pass::Bulk).await.unwrap_err();
        let PullError::Import(why) = &error else { panic!("{error:?}") };
        assert!(why.to_string().contains("limit of 10000 bytes"), "{why}");
        assert_eq!(pair.arriving.bytes.load(Ordering::Relaxed), 0);
        drop(pair.import);
        assert_eq!(pair.new.size(), (0, 0));
    }

    #[test]
    fn records_that_make_no_sense_are_refused_and_nothing_is_set_aside() {
        let (keys, stays) = keys();
        let moving = StoreTransfer::new(Arc::new(Store::new(BYTES_MAX)));
        let slice = lower_half().slice;
        let record = |key: &[u8]| {
            let mut bytes = Vec::new();
            let entry = StoreEntry { key: key.into(), value: Bytes::from_static(b"value") };
            write_entry(&entry, &mut bytes).unwrap();
            bytes
        };
        let refused = |bytes: &[u8]| {
            let error = moving.read_part(slice, &mut &*bytes).err().expect("it is refused");
            assert_eq!(moving.bytes.load(Ordering::Relaxed), 0);
            let why = error.get_ref().and_then(|why| why.downcast_ref::<TransferRecordError>());
            why.expect("it is typed").clone()
        };
        let good = record(&keys[0]);
        assert_eq!(moving.read_part(slice, &mut &*good).unwrap().entries.len(), 1);
        for cut in 1..good.len() {
            assert_eq!(refused(&good[..cut]), TransferRecordError::Short(1));
            assert_eq!(refused(&[&good, &good[..cut]].concat()), TransferRecordError::Short(2));
        }
        assert_eq!(refused(&[&*good, &[3]].concat()), TransferRecordError::Kind(2, 3));
        let outside = SliceKey::of(&stays);
        assert_eq!(refused(&record(&stays)), TransferRecordError::Outside(1, outside, slice));
        let gone = [&[DELETED][..], &outside.0.to_le_bytes()].concat();
        assert_eq!(refused(&gone), TransferRecordError::Outside(1, outside, slice));
        let long = |at: usize| {
            let mut long = good.clone();
            long[at..at + 4].copy_from_slice(&u32::MAX.to_le_bytes());
            long
        };
        assert_eq!(refused(&long(1)), TransferRecordError::Key(1, u32::MAX));
        assert_eq!(refused(&long(5)), TransferRecordError::Value(1, u32::MAX));
    }
}
