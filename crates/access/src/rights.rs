//! What a call needs, what a right allows, and the check of one against the other.

use std::fmt;

use mandoline_core::model::internal_jobs::internal_spec;
use mandoline_core::named_enum;

use crate::error::CallersError;

/// What a call needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// To follow the assignment of a job, to read its state, and to report load.
    Call(&'a str),
    /// To run tasks of a job, to drain and to restart them.
    Serve(&'a str),
    /// To change a job.
    Operate(&'a str),
    /// To read a document.
    Read(&'a str),
    /// To write a document.
    Write(&'a str),
    /// To purge the cached responses of a host. Empty: of all hosts.
    Purge(&'a str),
    /// What only proxies and distributors need: all documents and pauses, and shares of limits.
    Proxy,
    /// To change the cluster, and to read the record of changes.
    Admin,
    /// To be a node.
    Peer,
}

impl fmt::Display for Need<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, name) = match *self {
            Self::Call(job) => (Verb::Call, job),
            Self::Serve(job) => (Verb::Serve, job),
            Self::Operate(job) => (Verb::Operate, job),
            Self::Read(document) | Self::Write(document) => (Verb::Write, document),
            Self::Purge("") => (Verb::Purge, "*"),
            Self::Purge(host) => (Verb::Purge, host),
            Self::Proxy => (Verb::Proxy, ""),
            Self::Admin => (Verb::Admin, ""),
            Self::Peer => (Verb::Peer, ""),
        };
        f.write_str(format!("{} {name}", verb.as_str()).trim_end())
    }
}

named_enum! {
    /// What a right allows.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Verb {
        Call = "call",
        Serve = "serve",
        Operate = "operate",
        Write = "write",
        Purge = "purge",
        Proxy = "proxy",
        Admin = "admin",
        Peer = "peer",
    }
}

impl Verb {
    /// Returns what the name after the verb is. `None`: it has none.
    const fn scope(self) -> Option<&'static str> {
        match self {
            Self::Call | Self::Serve | Self::Operate => Some("a job"),
            Self::Write => Some("a document"),
            Self::Purge => Some("a host"),
            Self::Proxy | Self::Admin | Self::Peer => None,
        }
    }
}

/// A right, such as `serve carts`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Right {
    verb: Verb,
    scope: Scope,
}

/// The names that a right is for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Scope {
    Name(String),
    /// All names with this prefix.
    Beginning(String),
}

impl Scope {
    fn has(&self, name: &str) -> bool {
        match self {
            Self::Name(known) => name == known,
            Self::Beginning(beginning) => name.starts_with(beginning),
        }
    }
}

impl std::str::FromStr for Right {
    type Err = CallersError;

    fn from_str(text: &str) -> Result<Self, CallersError> {
        let mut words = text.split_whitespace();
        let word = words.next().unwrap_or_default();
        let verb = Verb::ALL.into_iter().find(|verb| verb.as_str() == word);
        let verb = verb.ok_or_else(|| {
            CallersError::Verb(word.to_owned(), Verb::ALL.map(Verb::as_str).join(", "))
        })?;
        let name = match verb.scope() {
            None => "*",
            Some(what) => words
                .next()
                .ok_or_else(|| CallersError::ScopeMissing { verb: verb.as_str(), what })?,
        };
        if words.next().is_some() {
            return Err(CallersError::Words(text.to_owned()));
        }
        if name.trim_end_matches('*').contains('*') || name.ends_with("**") {
            return Err(CallersError::ScopeWildcard(name.to_owned()));
        }
        let scope = match name.strip_suffix('*') {
            Some(beginning) => Scope::Beginning(beginning.to_owned()),
            None => Scope::Name(name.to_owned()),
        };
        Ok(Self { verb, scope })
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.verb.as_str())?;
        match &self.scope {
            _ if self.verb.scope().is_none() => Ok(()),
            Scope::Name(name) => write!(f, " {name}"),
            Scope::Beginning(beginning) => write!(f, " {beginning}*"),
        }
    }
}

impl Right {
    /// Decides whether this right covers a need.
    pub(crate) fn allows(&self, need: Need<'_>) -> bool {
        use Verb::{Admin, Call, Operate, Peer, Proxy, Purge, Serve, Write};
        let has = |name| self.scope.has(name);
        match (self.verb, need) {
            (Peer, _) => true,
            (_, Need::Peer) => false,
            (Admin, _) | (Proxy, Need::Call(_) | Need::Read(_) | Need::Proxy) => true,
            // Proxies share limits as tasks of a job of their own.
            (Proxy, Need::Serve(job)) => job.parse().is_ok_and(|job| internal_spec(&job).is_some()),
            (Call | Serve | Operate, Need::Call(job))
            | (Serve | Operate, Need::Serve(job))
            | (Operate, Need::Operate(job)) => has(job),
            (Write, Need::Read(document) | Need::Write(document)) => has(document),
            (Purge, Need::Purge(host)) => has(host),
            _ => false,
        }
    }
}
