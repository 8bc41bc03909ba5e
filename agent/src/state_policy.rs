//! What happens to the state of a server's keys when they move, or when the server ends.
//!
//! Flags and the service file both fill `StateOptions`, and only this file knows which of their
//! combinations are valid. The gate, `dev` and `setup` see only the resulting [`StatePolicy`].

use clap::ValueEnum;
use mandoline_core::model::spec::Consistency;
use mandoline_core::model::user_error::UserError;
use serde::Deserialize;

use crate::hook_target::HookTarget;

/// How a gate treats the state of its server.
#[derive(Clone, Debug)]
pub enum StatePolicy {
    /// The server has no hook, so its state cannot move. A live key leaves only with its task.
    InPlace,
    /// The same for browser sessions, for which a drain or a reload waits, too.
    Sessions,
    /// The server can rebuild its state, as a cache can, so keys move freely.
    Rebuilt(Option<HookTarget>),
    /// The server saves its own state: with each change, or when the hook evicts a key.
    SelfSaved(Option<HookTarget>),
    /// The gate asks the hook when the server starts, and then takes `Stored` if the hook has the
    /// three handlers, or `SelfSaved` if it only takes POST.
    ByHook(HookTarget),
    /// The state moves with its key, and memory has the only copy.
    Carried(HookTarget, Sockets),
    /// The state moves with its key, and is saved in the job's store.
    Stored(HookTarget),
}

/// Why a server needs no help with its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StateSetting {
    /// The server can rebuild its state, as a cache can
    Rebuild,
    /// The server saves its own state, with each change or in its hook
    Own,
}

/// Whether a service's tasks use a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreUse {
    /// They do not.
    No,
    /// Only the running server shows it: by the handlers of its hook, or by a `Keyed<T>`.
    Maybe,
    /// They do.
    Yes,
}

/// What a move does first with a key's WebSockets and event streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sockets {
    /// They pause until the gate has copied the state, so close handlers cannot empty a room.
    Pause,
    /// They close, and the gate carries the state that the server's close handlers leave.
    Close,
}

impl StatePolicy {
    /// Returns the server's hook.
    pub const fn hook(&self) -> Option<&HookTarget> {
        match self {
            Self::InPlace | Self::Sessions => None,
            Self::Rebuilt(hook) | Self::SelfSaved(hook) => hook.as_ref(),
            Self::ByHook(hook) | Self::Carried(hook, _) | Self::Stored(hook) => Some(hook),
        }
    }

    /// Returns true if state moves from server to server.
    pub const fn carries(&self) -> bool {
        matches!(self, Self::Carried(..) | Self::Stored(_))
    }

    /// Returns true if state is saved in the job's store.
    pub const fn has_store(&self) -> bool {
        matches!(self, Self::Stored(_))
    }

    /// Returns true if the gate knows that only the server's memory has the state.
    pub const fn has_only_copy(&self) -> bool {
        matches!(self, Self::InPlace | Self::Sessions | Self::Carried(..))
    }

    /// Returns true if the keys are browser sessions that cannot move.
    pub const fn keeps_sessions(&self) -> bool {
        matches!(self, Self::Sessions)
    }

    /// Returns what a move does with sockets. Only state that moves is copied before they close.
    pub const fn sockets(&self) -> Sockets {
        match self {
            Self::Carried(_, sockets) => *sockets,
            Self::Stored(_) => Sockets::Pause,
            _ => Sockets::Close,
        }
    }

    /// Fails if a job of this kind would lose the state in a move.
    pub fn check_job(&self, consistency: Consistency) -> Result<(), UserError> {
        let (need, why) = match self {
            _ if consistency == Consistency::Exclusive => return Ok(()),
            Self::Rebuilt(_) => return Ok(()),
            Self::InPlace | Self::SelfSaved(_) | Self::ByHook(_) => {
                return Err(UserError::new("a gate needs an exclusive job, unless its server can rebuild its state")
                    .because("in an affinity job, two servers may change the same key, so writes get lost")
                    .try_this(format!("{EXCLUSIVE_ADVICE}. For a cache, give the gate `--state rebuild`, or write `state: rebuild` in its service file")));
            }
            Self::Sessions => (
                "browser sessions need an exclusive job",
                "only there does a move wait for a live session",
            ),
            Self::Carried(..) => (
                "carrying state needs an exclusive job",
                "otherwise a key moves before its state has arrived",
            ),
            Self::Stored(_) => return Err(store_needs_exclusive_job()),
        };
        Err(UserError::new(need).because(why).try_this(EXCLUSIVE_ADVICE))
    }
}

/// How a service's servers take part in their job.
#[derive(Clone, Debug)]
pub enum ServerKind {
    /// Each server runs behind a gate.
    Gated(StatePolicy),
    /// Each server links the library, which moves its state.
    Linked {
        /// Whether the program gets the URL of a store.
        store: StoreUse,
    },
}

impl ServerKind {
    /// Returns the policy of the gates, if there are any.
    pub const fn policy(&self) -> Option<&StatePolicy> {
        match self {
            Self::Gated(policy) => Some(policy),
            Self::Linked { .. } => None,
        }
    }

    /// Returns true if the servers run without gates.
    pub const fn is_linked(&self) -> bool {
        matches!(self, Self::Linked { .. })
    }

    /// Returns the kind of a linked program with these options.
    pub const fn linked(carry: bool, store: bool) -> Self {
        let store = match (store, carry) {
            (true, _) => StoreUse::Yes,
            (false, true) => StoreUse::No,
            (false, false) => StoreUse::Maybe,
        };
        Self::Linked { store }
    }

    /// Returns whether state is saved in the job's store.
    pub const fn store_use(&self) -> StoreUse {
        match self {
            Self::Gated(StatePolicy::Stored(_)) => StoreUse::Yes,
            Self::Gated(StatePolicy::ByHook(_)) => StoreUse::Maybe,
            Self::Gated(_) => StoreUse::No,
            Self::Linked { store } => *store,
        }
    }

    /// Returns true if only the servers' memory has the state of keys, given whether they have a
    /// store.
    pub const fn has_only_copy(&self, has_store: bool) -> bool {
        match self {
            Self::Gated(policy) => policy.has_only_copy(),
            Self::Linked { .. } => !has_store,
        }
    }

    /// Fails if a job of this kind would lose the state in a move.
    pub fn check_job(&self, consistency: Consistency) -> Result<(), UserError> {
        match self {
            Self::Gated(policy) => policy.check_job(consistency),
            Self::Linked { store: StoreUse::Yes } if consistency != Consistency::Exclusive => {
                Err(store_needs_exclusive_job())
            }
            Self::Linked { .. } => Ok(()),
        }
    }
}

/// What the user has said about state, by flags or in a service file.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateOptions {
    pub(crate) hook: Option<HookTarget>,
    pub(crate) carry: bool,
    pub(crate) pause_sockets: Option<bool>,
    pub(crate) store: bool,
    pub(crate) state: Option<StateSetting>,
}

/// Where options were written, so that an error spells them as the user did.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Spelling {
    Flags,
    Fields,
}

impl StateOptions {
    /// Takes the options that are not set from a service file.
    pub(crate) fn or(self, file: Self) -> Self {
        Self {
            hook: self.hook.or(file.hook),
            carry: self.carry || file.carry,
            pause_sockets: self.pause_sockets.or(file.pause_sockets),
            store: self.store || file.store,
            state: self.state.or(file.state),
        }
    }

    /// Returns the policy, or says which option is missing.
    pub(crate) fn into_policy(
        self,
        has_session_cookie: bool,
        spelling: Spelling,
    ) -> Result<StatePolicy, UserError> {
        let name = |field: &str| match spelling {
            Spelling::Flags => format!("--{}", field.replace('_', "-")),
            Spelling::Fields => field.to_owned(),
        };
        let carries = self.carry || self.store;
        if self.pause_sockets == Some(true) && !carries {
            return Err(UserError::new(format!(
                "{} needs {}",
                name("pause_sockets"),
                name("carry")
            ))
            .because("the gate pauses sockets while it copies the state of their key"));
        }

        if let Some(state) = self.state {
            if carries {
                let other = name(if self.store { "store" } else { "carry" });
                return Err(UserError::new(format!("{} does not go with {other}", name("state")))
                    .because("it says that the gate need not look after the server's state")
                    .try_this("remove one of them"));
            }
            return Ok(match state {
                StateSetting::Rebuild => StatePolicy::Rebuilt(self.hook),
                StateSetting::Own => StatePolicy::SelfSaved(self.hook),
            });
        }

        match self.hook {
            Some(hook) if self.store => Ok(StatePolicy::Stored(hook)),
            Some(hook) if self.carry => {
                let pauses = self.pause_sockets.unwrap_or(true);
                Ok(StatePolicy::Carried(hook, if pauses { Sockets::Pause } else { Sockets::Close }))
            }
            Some(hook) => Ok(StatePolicy::ByHook(hook)),
            None if carries => {
                let option = name(if self.store { "store" } else { "carry" });
                let advice = match spelling {
                    Spelling::Flags => {
                        "add --hook PATH; under `mandoline dev`, a program that links the library needs --linked instead"
                    }
                    Spelling::Fields => {
                        "add `hook: PATH`, or `linked: true` for a program that links the library"
                    }
                };
                Err(UserError::new(format!("{option} needs a hook"))
                    .because("the gate reads and writes each key's state at the hook's path")
                    .try_this(advice))
            }
            None if has_session_cookie => Ok(StatePolicy::Sessions),
            None => Ok(StatePolicy::InPlace),
        }
    }
}

fn store_needs_exclusive_job() -> UserError {
    UserError::new("a store needs an exclusive job")
        .because("only one server may have a key's state")
        .try_this(EXCLUSIVE_ADVICE)
}

const EXCLUSIVE_ADVICE: &str = "set `consistency: exclusive` in the job's spec";

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the name of the policy for these words, or the error.
    fn describe(words: &str, spelling: Spelling) -> String {
        let has = |word| words.split(' ').any(|it| it == word);
        let options = StateOptions {
            hook: has("hook").then(|| "/h".parse().unwrap()),
            carry: has("carry"),
            pause_sockets: (has("pause") || has("close")).then(|| has("pause")),
            store: has("store"),
            state: words.split(' ').find_map(|word| StateSetting::from_str(word, false).ok()),
        };
        let policy = match options.into_policy(has("cookie"), spelling) {
            Ok(policy) => policy,
            Err(error) => return error.line(),
        };
        let kind = format!("{policy:?}");
        let job = policy.check_job(Consistency::Affinity).map_or("exclusive", |()| "any");
        assert!(policy.check_job(Consistency::Exclusive).is_ok());
        format!("{} {:?} {job}", kind.split('(').next().unwrap(), policy.sockets())
    }

    #[test]
    fn each_combination_of_options_has_one_policy() {
        for (words, expected) in [
            ("", "InPlace Close exclusive"),
            ("close", "InPlace Close exclusive"),
            ("cookie", "Sessions Close exclusive"),
            ("cookie hook", "ByHook Close exclusive"),
            ("rebuild", "Rebuilt Close any"),
            ("cookie hook rebuild", "Rebuilt Close any"),
            ("own", "SelfSaved Close exclusive"),
            ("hook own", "SelfSaved Close exclusive"),
            ("hook carry", "Carried Pause exclusive"),
            ("hook carry close", "Carried Close exclusive"),
            ("hook store", "Stored Pause exclusive"),
            ("hook carry store close", "Stored Pause exclusive"),
        ] {
            assert_eq!(describe(words, Spelling::Flags), expected, "{words}");
        }
    }

    #[test]
    fn an_error_spells_the_options_as_the_user_did() {
        for (words, spelling, expected) in [
            ("carry", Spelling::Flags, "--carry needs a hook"),
            ("cookie store", Spelling::Fields, "store needs a hook"),
            ("hook own carry", Spelling::Flags, "--state does not go with --carry"),
            ("hook pause", Spelling::Flags, "--pause-sockets needs --carry"),
            ("hook pause", Spelling::Fields, "pause_sockets needs carry"),
        ] {
            let error = describe(words, spelling);
            assert!(error.starts_with(expected), "{words}: {error}");
        }
    }
}
