//! What a task can do, and what it asks of assigners and callers.

use std::time::Duration;

use crate::model::request_tls::RequestTls;

/// The abilities and requests of a task. They are fixed for the life of its session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Abilities {
    /// Whether the task is a gate. A gate always answers `Expect: 100-continue`, once it has
    /// admitted the request.
    pub is_gate: bool,
    /// How long the task may take to finish its work on a moving slice, in whole seconds. `None`:
    /// a move does not wait for its consent.
    pub finish_within: Option<Duration>,
    /// What happens to the state of its keys when they move.
    pub state: TaskState,
    /// What proxies do with its connections when their keys move.
    pub on_move: OnMove,
    /// What its port for requests demands. `None`: it announces nothing, and if it is a linked
    /// task, it cannot speak TLS to other tasks.
    pub request_tls: Option<RequestTls>,
    /// Whether only operators may read the texts of its keys. Gates ask for that.
    pub has_private_key_texts: bool,
    /// The number of the reload that has started its server. The first server of a gate has 0.
    pub reload: u64,
    /// Whether its server has failed some health checks, and passes them again. It gets its former
    /// slices back.
    pub has_recovered: bool,
}

impl Abilities {
    /// Returns true if the task has a `Keyed<T>`: it carries state, and is no gate.
    pub const fn is_keyed(&self) -> bool {
        self.state.is_carried() && !self.is_gate
    }
}

/// What happens to the state of a task's keys when they move.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TaskState {
    /// The application has none, or looks after it.
    #[default]
    Unmanaged,
    /// It cannot move, so a key stays for as long as it is in use.
    Sticky(Stickiness),
    /// The application sends it to the next owner, slice by slice, and may have the only copy.
    Transferred,
    /// The task sends it to the next owner, and accepts the state of other tasks. Its memory has
    /// the only copy.
    Carried(PeerTransport),
    /// The task carries it, and also saves it in a store.
    Stored {
        /// How other tasks connect to this one.
        transport: PeerTransport,
        /// The id of the database.
        store: String,
    },
}

impl TaskState {
    /// Returns how other tasks connect to carry state, if the task carries it.
    pub const fn transport(&self) -> Option<PeerTransport> {
        match self {
            Self::Unmanaged | Self::Sticky(_) | Self::Transferred => None,
            Self::Carried(transport) | Self::Stored { transport, .. } => Some(*transport),
        }
    }

    /// Returns true if the task carries state, with or without a store.
    pub const fn is_carried(&self) -> bool {
        self.transport().is_some()
    }

    /// Returns true if the task carries state, and has no store.
    pub const fn is_carried_without_store(&self) -> bool {
        matches!(self, Self::Carried(_))
    }

    /// Returns true if only the task's memory has the state, so it is lost with the task's keys.
    pub const fn is_only_copy(&self) -> bool {
        matches!(self, Self::Sticky(_) | Self::Transferred | Self::Carried(_))
    }

    /// Returns true if keys stay while they are in use.
    pub const fn is_sticky(&self) -> bool {
        matches!(self, Self::Sticky(_))
    }

    /// Returns the id of the task's store, if it has one.
    pub fn store(&self) -> Option<&str> {
        match self {
            Self::Stored { store, .. } => Some(store),
            _ => None,
        }
    }

    /// Returns true if this task would miss the state that an owner has saved, because it has
    /// another store or none. It would serve those keys as empty.
    pub fn lacks_store_of(&self, owner: &Self) -> bool {
        owner.store().is_some() && self.store() != owner.store()
    }
}

/// How long a key that is in use stays with its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stickiness {
    /// It even delays a drain, because it is a browser's session.
    Sessions,
    /// It moves as soon as its task drains.
    UntilDrain,
}

/// How other tasks connect to a task to carry state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerTransport {
    /// Without TLS.
    Plain,
    /// With TLS.
    Tls,
}

/// What proxies do with a task's long connections when their keys move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnMove {
    /// They leave them open.
    #[default]
    Keep,
    /// They close its WebSockets.
    CloseSockets,
    /// They also end its event streams that answer a GET.
    CloseAll,
}

impl OnMove {
    /// Returns true if proxies close WebSockets.
    pub const fn closes_sockets(self) -> bool {
        !matches!(self, Self::Keep)
    }

    /// Returns true if proxies end event streams.
    pub const fn ends_streams(self) -> bool {
        matches!(self, Self::CloseAll)
    }
}
