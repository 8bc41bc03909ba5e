//! Backups: the whole state of a cluster in one file. Another cluster can be founded from it.
//!
//! The file is a line of text, and then a record as on the disk of a node, with its format and its
//! checksum. To restore it, the file is placed in the empty data directory of a node. When that
//! node founds its cluster, the cluster begins with the state from the file.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use bytes::{BufMut, Bytes, BytesMut};
use mandoline_core::log::state::ClusterState;
use mandoline_core::model::wall_time::WallTime;
use mandoline_plumbing::atomic_file::{self, Readers};
use mandoline_proto::error::need;
use mandoline_proto::pb;

use crate::raft::data_dir;
use crate::raft::disk;
use crate::raft::record::{self, DiskRecordError, RecordKind};
use crate::wall_clock::wall_time;

/// The first line of the file.
const MAGIC: &[u8] = b"mandoline snapshot\n";
/// The file in a data directory from which its node founds a cluster.
const PENDING: &str = "restore.snapshot";

/// A backup of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// When it was saved, by the clock of the node.
    pub saved_at: WallTime,
    /// The version of mandoline that saved it.
    pub version: String,
    /// Whether the leader confirmed that nothing newer was committed.
    pub is_latest: bool,
    /// The state of the cluster.
    pub state: ClusterState,
}

/// A reason why a backup cannot be read or placed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It is another kind of file.
    #[error("it is no snapshot: `mandoline snapshot save` writes one")]
    Foreign,
    /// A part is missing or was changed.
    #[error("it is damaged: {0}. Use another copy")]
    Damaged(String),
    /// Only a newer version reads it.
    #[error(
        "this version of mandoline cannot read it: {0}. Use the version that saved it, or a newer one"
    )]
    Newer(String),
    /// It is from a node that had not joined a cluster.
    #[error("it is empty, because its node had not joined a cluster: save one from another node")]
    NoCluster,
    /// The data directory belongs to a node.
    #[error("{0} has the data of a node already: to found a new cluster, use an empty directory")]
    InUse(PathBuf),
}

impl Backup {
    /// Saves a state.
    pub fn new(state: ClusterState, is_latest: bool) -> Self {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Self { saved_at: wall_time(), version, is_latest, state }
    }

    /// Returns the content of the file.
    pub fn encode(&self) -> Bytes {
        let message = pb::Backup {
            saved_at_ms: self.saved_at.as_millis(),
            version: self.version.clone(),
            latest: self.is_latest,
            state: Some((&self.state).into()),
        };
        let record = record::seal(RecordKind::Backup, 0, &message);
        let mut file = BytesMut::with_capacity(MAGIC.len() + record.len());
        file.put_slice(MAGIC);
        file.put_slice(&record);
        file.freeze()
    }

    /// Reads the content of a file, and checks all of it.
    pub fn decode(file: &[u8]) -> Result<Self, BackupError> {
        let record = file.strip_prefix(MAGIC).ok_or(BackupError::Foreign)?;
        let wire: pb::Backup =
            record::open_as(RecordKind::Backup, 0, record).map_err(|error| match error {
                DiskRecordError::Newer { .. } => BackupError::Newer(error.to_string()),
                DiskRecordError::Damaged(problem) => BackupError::Damaged(problem),
            })?;
        // The checksum has matched, so an invalid state must come from another version.
        let state = need(wire.state, "state").and_then(ClusterState::try_from);
        Ok(Self {
            saved_at: WallTime::from_millis(wire.saved_at_ms),
            version: wire.version,
            is_latest: wire.latest,
            state: state.map_err(|error| BackupError::Newer(error.to_string()))?,
        })
    }

    /// Reads a file.
    pub fn read(file: &Path) -> Result<Self, BackupError> {
        Self::decode(&read(file)?)
    }
}

/// Returns the bytes of a backup's file. Of another kind of file it reads only the beginning.
pub fn read(file: &Path) -> Result<Vec<u8>, BackupError> {
    let mut file = File::open(file)?;
    let mut content = Vec::new();
    (&file).take(MAGIC.len() as u64).read_to_end(&mut content)?;
    if content != MAGIC {
        return Err(BackupError::Foreign);
    }
    file.read_to_end(&mut content)?;
    Ok(content)
}

/// Writes a backup to a file that only this user can read. The file is whole or not there.
pub fn write(file: &Path, content: &[u8]) -> io::Result<()> {
    atomic_file::replace(file, content, Readers::Nobody)
}

/// Places a backup in an empty data directory. The node that begins there founds its cluster from
/// it.
pub fn place(dir: &Path, content: &[u8]) -> Result<(), BackupError> {
    if has_node(dir) {
        return Err(BackupError::InUse(dir.to_owned()));
    }
    data_dir::make(dir)?;
    Ok(write(&dir.join(PENDING), content)?)
}

/// Returns true if a directory has the data of a node.
pub fn has_node(dir: &Path) -> bool {
    dir.join(disk::FILE).exists()
}

/// Returns the backup that was placed in a data directory, if there is one.
pub fn pending(dir: &Path) -> io::Result<Option<PathBuf>> {
    let file = dir.join(PENDING);
    Ok(file.try_exists()?.then_some(file))
}

#[cfg(test)]
mod tests {
    use mandoline_core::log::command::Command;
    use mandoline_core::model::spec::JobSpec;

    use super::*;

    fn backup() -> Backup {
        let mut state = ClusterState::default();
        let spec = JobSpec::new("kv".parse().unwrap());
        state.apply(Command::ApplyJob { spec, if_version: None }).unwrap();
        Backup::new(state, true)
    }

    #[test]
    fn a_backup_reads_back_whole_or_not_at_all() {
        let file = backup().encode();
        let backup = backup();
        assert_eq!(Backup::decode(&file).unwrap().state, backup.state);
        for length in 0..file.len() {
            let expected = length < MAGIC.len();
            match Backup::decode(&file[..length]) {
                Err(BackupError::Foreign) if expected => {}
                Err(BackupError::Damaged(_)) if !expected => {}
                other => panic!("{length} bytes: {other:?}"),
            }
        }
        for bit in 8 * (MAGIC.len() + 1)..8 * file.len() {
            let mut flipped = file.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(Backup::decode(&flipped), Err(BackupError::Damaged(_))), "bit {bit}");
        }
    }

    #[test]
    fn the_file_of_a_newer_version_is_named_as_such() {
        let mut file = backup().encode().to_vec();
        file[MAGIC.len()] += 1;
        let error = Backup::decode(&file).unwrap_err();
        assert!(matches!(error, BackupError::Newer(_)), "{error}");
        let state = Some(pb::State { features: vec![1_000], ..pb::State::default() });
        let wire = pb::Backup { state, ..pb::Backup::default() };
        let file = [MAGIC, &record::seal(RecordKind::Backup, 0, &wire)].concat();
        let error = Backup::decode(&file).unwrap_err().to_string();
        assert!(error.contains("1000 is enabled, but only newer versions"), "{error}");
    }

    #[test]
    fn a_directory_with_a_node_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let free = dir.path().join("a/b");
        let used = dir.path();
        place(&free, b"one").unwrap();
        place(&free, b"two").unwrap();
        assert_eq!(std::fs::read(pending(&free).unwrap().unwrap()).unwrap(), b"two");
        std::fs::write(used.join(disk::FILE), "").unwrap();
        assert!(matches!(place(used, b"one"), Err(BackupError::InUse(_))));
        assert_eq!(pending(used).unwrap(), None);
    }
}
