//! Files with the last assignment, flags and documents, so that a caller can start while no
//! assigner answers.
//!
//! Each file has a magic number, a version, a length, a checksum (XXH3-64) and an encoded message
//! (`CacheContent`). It is replaced as a whole, so a reader finds the old file or the new one.
//!
//! An outdated assignment costs a caller one redirect. The file is only a hint, so a problem with
//! it is never an error of the application.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::chain;
use mandoline_core::proxies::documents::Documents;
use mandoline_plumbing::atomic_file::{self, Readers};
use mandoline_proto::error::{WireError, decode};
use mandoline_proto::pb;
use mandoline_proto::update::FULL_MAX_BYTES;
use prost::Message;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::startup_warning::warn_or_print;

const VERSION: u32 = 1;
const HEAD_BYTES: usize = 8 + 4 + 8 + 8;
/// The least time between two writes of an assignment. An assignment one second old costs little
/// after a restart.
pub(crate) const SAVE_EVERY: Duration = Duration::from_secs(1);

/// The content of a cache file.
pub(crate) trait CacheContent: Send + Sync + Sized + 'static {
    /// The encoded message.
    type Message: Message + Default + TryInto<Self, Error = WireError> + for<'a> From<&'a Self>;
    /// The first bytes of the file.
    const MAGIC: [u8; 8];
    /// The name in warnings.
    const NAME: &'static str;
    /// The effect of a start without assigners and without the file, for warnings.
    const WITHOUT: &'static str = "will fail";
}

impl CacheContent for Assignment {
    type Message = pb::Assignment;
    const MAGIC: [u8; 8] = *b"mandolin";
    const NAME: &'static str = "assignment";
}

impl CacheContent for Documents {
    type Message = pb::StoredDocuments;
    const MAGIC: [u8; 8] = *b"manddocs";
    const NAME: &'static str = "set of documents";
}

/// The reason why a cache file was not read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CacheError {
    /// The file could not be read.
    #[error("the file cannot be read")]
    Io(#[from] io::Error),
    /// Another program wrote the file, so it is left alone.
    #[error(
        "the file belongs to another program, or is another kind of cache: choose another path"
    )]
    Foreign,
    /// A later release wrote the file, so it is left alone.
    #[error(
        "the file has format {0}, but this release supports only {VERSION}: choose another path, or delete the file"
    )]
    Version(u32),
    /// The file belongs to another job, so it is left alone.
    #[error("the file belongs to job {0}: use a separate file for each job")]
    Job(JobName),
    /// The file was cut short or changed.
    #[error("the file is damaged: {0}")]
    Damaged(&'static str),
    /// The checksum is right, but the content is invalid.
    #[error("the content of the file is invalid")]
    Content(#[from] WireError),
}

impl CacheError {
    /// Returns true if the file is ours and unusable, so it may be overwritten.
    pub(crate) fn may_replace(&self) -> bool {
        matches!(self, Self::Damaged(_) | Self::Content(_))
    }
}

/// Reads a cache file, if there is one.
pub(crate) fn load<T: CacheContent>(path: &Path) -> Result<Option<T>, CacheError> {
    let Some(bytes) = read(path)? else { return Ok(None) };
    decode_file(&bytes).map(Some)
}

/// Reads the cached assignment of a job, if there is a file.
pub(crate) fn load_assignment(
    path: &Path,
    job: &JobName,
) -> Result<Option<Assignment>, CacheError> {
    match load::<Assignment>(path)? {
        Some(other) if other.job != *job => Err(CacheError::Job(other.job)),
        known => Ok(known),
    }
}

/// Reads a cache file at the start of a program, and warns if it cannot be used. A file of another
/// program or job stays as it is, and nothing is saved then.
pub(crate) fn load_at_start<T: CacheContent>(
    cache: &mut Option<PathBuf>,
    load: impl FnOnce(&Path) -> Result<Option<T>, CacheError>,
) -> Option<Arc<T>> {
    let path = cache.as_deref()?;
    match load(path) {
        Ok(known) => known.map(Arc::new),
        Err(error) => {
            let what = T::NAME;
            let file = path.display();
            let why = chain(&error);
            warn_or_print(&format_args!("the cached {what} in {file} is not used: {why}"));
            if !error.may_replace() {
                *cache = None;
            }
            None
        }
    }
}

/// Writes a cache file, whole or not at all.
pub(crate) fn save<T: CacheContent>(path: &Path, content: &T) -> io::Result<()> {
    atomic_file::replace(path, &encode_file(content), Readers::ByUmask)
}

/// Saves each new content, with a pause after each write, and once more at the end.
pub(crate) async fn save_newest<T: CacheContent>(
    path: Option<PathBuf>,
    mut saved: Option<Arc<T>>,
    mut current: watch::Receiver<Option<Arc<T>>>,
    pause: Duration,
    stop: CancellationToken,
) {
    let Some(path) = path else { return };
    let mut is_failing = false;
    loop {
        let keeps_running = tokio::select! {
            () = stop.cancelled() => false,
            changed = current.changed() => changed.is_ok(),
        };
        let newest = current.borrow_and_update().clone();
        let is_new =
            |newest: &Arc<T>| saved.as_ref().is_none_or(|saved| !Arc::ptr_eq(saved, newest));
        if let Some(newest) = newest.filter(is_new) {
            saved = Some(Arc::clone(&newest));
            let to = path.clone();
            let result = tokio::task::spawn_blocking(move || save(&to, &*newest)).await;
            let result = result.unwrap_or_else(|panic| Err(io::Error::other(panic)));
            if let Err(error) = &result
                && !is_failing
            {
                let what = T::NAME;
                let file = path.display();
                let without = T::WITHOUT;
                warn_or_print(&format_args!(
                    "the {what} cannot be cached in {file}, so a start without assigners {without}: {error}"
                ));
            }
            is_failing = result.is_err();
        }
        if !keeps_running {
            return;
        }
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut bytes = Vec::new();
    file.take((HEAD_BYTES + FULL_MAX_BYTES + 1) as u64).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

fn encode_file<T: CacheContent>(content: &T) -> Vec<u8> {
    let content = T::Message::from(content).encode_to_vec();
    let mut bytes = Vec::with_capacity(HEAD_BYTES + content.len());
    bytes.extend(T::MAGIC);
    bytes.extend(VERSION.to_be_bytes());
    bytes.extend((content.len() as u64).to_be_bytes());
    bytes.extend(checksum(&content).to_be_bytes());
    bytes.extend(content);
    bytes
}

fn decode_file<T: CacheContent>(bytes: &[u8]) -> Result<T, CacheError> {
    let message: T::Message = decode(strip_header(T::MAGIC, bytes)?, T::NAME)?;
    Ok(message.try_into()?)
}

/// Checks the header and returns the content.
fn strip_header(magic: [u8; 8], bytes: &[u8]) -> Result<&[u8], CacheError> {
    // The file may have been cut short within the magic number, or be empty.
    if !bytes.starts_with(&magic) && !magic.starts_with(bytes) {
        return Err(CacheError::Foreign);
    }
    let Some((mut head, content)) = bytes.split_at_checked(HEAD_BYTES) else {
        return Err(CacheError::Damaged("it is truncated"));
    };
    head.advance(magic.len());
    match head.get_u32() {
        VERSION => {}
        other => return Err(CacheError::Version(other)),
    }
    if head.get_u64() != content.len() as u64 {
        return Err(CacheError::Damaged("its length is wrong"));
    }
    if head.get_u64() != checksum(content) {
        return Err(CacheError::Damaged("its checksum is wrong"));
    }
    Ok(content)
}

/// Returns the XXH3-64 hash, as for keys.
fn checksum(content: &[u8]) -> u64 {
    SliceKey::of(content).0
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use mandoline_core::model::generation::Generation;

    fn assignment() -> Assignment {
        let mut assignment =
            Assignment::new("kv".parse().unwrap(), Generation { incarnation: 1, number: 3 });
        assignment.slices.split(SliceKey(77));
        assignment
    }

    fn job() -> JobName {
        "kv".parse().unwrap()
    }

    #[test]
    fn what_was_saved_is_loaded_and_nothing_lies_beside_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("kv.assignment");
        assert!(load_assignment(&path, &job()).unwrap().is_none());
        for _ in 0..2 {
            save(&path, &assignment()).unwrap();
            assert_eq!(load_assignment(&path, &job()).unwrap(), Some(assignment()));
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_file_cut_short_or_changed_anywhere_is_refused() {
        let whole = encode_file(&assignment());
        for len in 0..whole.len() {
            let error = decode_file::<Assignment>(&whole[..len]).unwrap_err();
            assert!(error.may_replace(), "{len}: {error}");
        }
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 0x40;
            assert!(decode_file::<Assignment>(&changed).is_err(), "byte {at}");
        }
    }

    #[test]
    fn what_is_not_ours_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notes.txt");
        fs::write(&path, "dear diary").unwrap();
        assert!(matches!(load_assignment(&path, &job()), Err(CacheError::Foreign)));
        let other = Assignment::new("other".parse().unwrap(), Generation::ZERO);
        save(&path, &other).unwrap();
        assert!(matches!(load_assignment(&path, &job()), Err(CacheError::Job(_))));
        let mut later = encode_file(&other);
        later[11] = 2;
        fs::write(&path, later).unwrap();
        let error = load_assignment(&path, &job()).unwrap_err();
        assert!(matches!(error, CacheError::Version(2)) && !error.may_replace());
    }

    #[test]
    fn a_place_that_cannot_be_written_is_an_error_and_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        assert!(save(&folder.path().join("absent/kv"), &assignment()).is_err());
        let taken = folder.path().join("folder");
        fs::create_dir(&taken).unwrap();
        assert!(save(&taken, &assignment()).is_err());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
