//! A task: one incarnation of a server process that can own slices.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use crate::model::abilities::Abilities;
use crate::model::exemption::Exemption;
use crate::model::name::TaskName;

/// The longest label key, label value or revision, in bytes. That is twice the limit of Kubernetes
/// for label names.
pub const LABEL_MAX_BYTES: usize = 128;
/// The most labels of a task in a message. A task that starts may have a few less, because its
/// other fields take some of that room.
pub const LABELS_MAX: usize = 32;
/// The most tasks of a job.
pub const TASKS_MAX: usize = 10_000;

/// The identity of a session: one life of a task. `ClusterState::apply` mints it at registration,
/// and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(number) = self;
        write!(f, "s{number}")
    }
}

/// A network address: `host:port`, or `[v6]:port`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(Arc<str>);

text_type!(Address);

impl Address {
    /// Returns true if both name the same port of the same host. Host names have no case.
    pub fn is_same(&self, other: &Self) -> bool {
        self.0.eq_ignore_ascii_case(&other.0)
    }
}

/// The error for an invalid address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no address: give host:port, such as 10.0.0.7:9000 or [::1]:9000")]
pub struct AddressError(String);

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let bad = || AddressError(text.chars().take(300).collect());
        let (host, port) = text.rsplit_once(':').ok_or_else(bad)?;
        let host_is_good = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(v6) => v6.parse::<std::net::Ipv6Addr>().is_ok(),
            // 253 bytes is the longest host name (RFC 1035, 2.3.4).
            None => {
                (1..=253).contains(&host.len())
                    && host
                        .bytes()
                        .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'))
            }
        };
        let port_is_good = port.bytes().all(|b| b.is_ascii_digit())
            && port.parse::<u16>().is_ok_and(|port| port > 0);
        if host_is_good && port_is_good { Ok(Self(text.into())) } else { Err(bad()) }
    }
}

/// The load that a task can carry, in thousandths of an ordinary task. Never zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Capacity(u32);

/// The error for a capacity that is not positive, not a number, or above a million ordinary tasks.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[error("the capacity {0} is out of range: give 0.001 to 1000000, where 1 is an ordinary task")]
pub struct CapacityError(pub f64);

impl Capacity {
    /// The capacity of an ordinary task.
    pub const ONE: Self = Self(1_000);

    /// Creates a capacity from a multiple of an ordinary task.
    pub fn new(times: f64) -> Result<Self, CapacityError> {
        if (0.001..=1_000_000.0).contains(&times) {
            Ok(Self((times * 1_000.0).round() as u32))
        } else {
            Err(CapacityError(times))
        }
    }

    /// Returns the capacity in thousandths of an ordinary task.
    pub const fn thousandths(self) -> u32 {
        self.0
    }
}

/// The digest of the secret that a task draws at its start. Everyone may read the digest, but only
/// the process itself knows the secret. So the secret proves that a session is its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecretDigest(pub u128);

/// The public Ed25519 key of a task with state to move. By its signature the task proves to the old
/// owner of a slice that the state is for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PullKey(pub [u8; 32]);

/// Whether a task may be given slices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskPhase {
    /// The task serves its slices and may be given more.
    Serving,
    /// The task is about to stop. It serves its slices until they have moved.
    Draining,
}

/// The description of a task, as registered by its process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskInfo {
    /// The stable name, kept over restarts.
    pub name: TaskName,
    /// A random number drawn at the start of the process. It identifies repeated registrations of
    /// the same process.
    pub incarnation: u64,
    /// The address for requests.
    pub address: Address,
    /// The address at which peers can watch assignments, if there is one.
    pub watch: Option<Address>,
    /// The user's labels, such as `zone` and `region`.
    pub labels: BTreeMap<String, String>,
    /// The capacity.
    pub capacity: Capacity,
    /// The version of the program, or empty if unknown.
    pub revision: String,
    /// Whether the task prepares for a slice before it serves it. Until then callers stay with the
    /// current task.
    pub prepares: bool,
    /// The digest of the task's secret. `None`: the task has none, so everyone who can reach an
    /// assigner can speak for its session.
    pub secret_digest: Option<SecretDigest>,
    /// The key that signs the task's pulls of state. `None`: it pulls none, or shows the token of
    /// the old owner.
    pub pull_key: Option<PullKey>,
    /// What the task can do, and what it asks for.
    pub abilities: Abilities,
    /// Its keys that must not spill. The assigners set this.
    pub exemption: Exemption,
}

/// Why a task's description was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TaskInfoError {
    /// A label or the revision is longer than `LABEL_MAX_BYTES`.
    #[error("{field} is {len} bytes long: use at most {LABEL_MAX_BYTES}")]
    TooLong {
        /// The field.
        field: &'static str,
        /// Its length.
        len: usize,
    },
    /// There are too many labels.
    #[error("{count} labels are too many: this task may have {max}")]
    Labels {
        /// The number of labels.
        count: usize,
        /// The most that this task may have.
        max: usize,
    },
    /// A label has a name that only Mandoline may use.
    #[error("the label {0} is reserved for Mandoline: remove it, or give it another name")]
    ReservedLabel(&'static str),
}

impl TaskInfo {
    /// Describes an ordinary task with capacity 1 and no labels.
    pub fn new(name: TaskName, incarnation: u64, address: Address) -> Self {
        Self {
            name,
            incarnation,
            address,
            watch: None,
            labels: BTreeMap::new(),
            capacity: Capacity::ONE,
            revision: String::new(),
            prepares: false,
            secret_digest: None,
            pull_key: None,
            abilities: Abilities::default(),
            exemption: Exemption::None,
        }
    }

    /// Checks the limits for labels and the revision.
    pub fn check(&self) -> Result<(), TaskInfoError> {
        if self.labels.len() > LABELS_MAX {
            return Err(TaskInfoError::Labels { count: self.labels.len(), max: LABELS_MAX });
        }
        check_label_lengths(&self.labels)?;
        check_length("the revision", &self.revision)
    }
}

/// Checks that no key or value is longer than `LABEL_MAX_BYTES`.
pub fn check_label_lengths(labels: &BTreeMap<String, String>) -> Result<(), TaskInfoError> {
    labels.iter().try_for_each(|(key, value)| {
        check_length("a label's key", key)?;
        check_length("a label's value", value)
    })
}

const fn check_length(field: &'static str, text: &str) -> Result<(), TaskInfoError> {
    if text.len() > LABEL_MAX_BYTES {
        return Err(TaskInfoError::TooLong { field, len: text.len() });
    }
    Ok(())
}

/// A task in an assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    /// The session, which replicas refer to.
    pub session: SessionId,
    /// The description from its process.
    pub info: TaskInfo,
    /// Whether it may be given slices.
    pub phase: TaskPhase,
    /// How long the task may serve after it sent a renewal. It is set at registration, and `None`
    /// in an affinity job.
    pub lease: Option<Duration>,
}

impl Task {
    /// Creates a serving task of an affinity job.
    pub const fn new(session: SessionId, info: TaskInfo) -> Self {
        Self { session, info, phase: TaskPhase::Serving, lease: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        for good in ["127.0.0.1:80", "[::1]:9000", "task-1.svc.local:65535"] {
            assert_eq!(good.parse::<Address>().unwrap().as_str(), good);
        }
        for bad in [
            "",
            "host",
            "host:",
            "host:0",
            "host:65536",
            ":80",
            "ho st:80",
            "::1:80",
            "[::g]:80",
            "host:+80",
        ] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_capacity_is_a_positive_number() {
        assert_eq!(Capacity::new(2.5).unwrap().thousandths(), 2_500);
        for bad in [0.0, -1.0, f64::NAN, f64::INFINITY, 1e9] {
            assert!(Capacity::new(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn what_has_no_bound_is_refused() {
        let mut info = TaskInfo::new("t".parse().unwrap(), 1, "h:1".parse().unwrap());
        assert_eq!(info.check(), Ok(()));
        info.revision = "r".repeat(129);
        assert_eq!(info.check(), Err(TaskInfoError::TooLong { field: "the revision", len: 129 }));
        info.labels = (0..33).map(|n| (n.to_string(), String::new())).collect();
        assert_eq!(info.check(), Err(TaskInfoError::Labels { count: 33, max: 32 }));
    }
}
