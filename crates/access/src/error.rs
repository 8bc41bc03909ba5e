//! What can be wrong in an access file.

/// A reason why an access file is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallersError {
    /// The verb is unknown.
    #[error("{0:?} is not a permission: use {1}")]
    Verb(String, String),
    /// The name is missing.
    #[error(
        "`{verb}` needs {what}, such as `{verb} shop`, or `{verb} shop*` for all whose names begin so"
    )]
    ScopeMissing {
        /// The verb.
        verb: &'static str,
        /// What the name is for.
        what: &'static str,
    },
    /// There is more text than a right has.
    #[error("{0:?} has more words than a permission: write each permission as an item of its own")]
    Words(String),
    /// A wildcard stands elsewhere than at its end.
    #[error("{0:?} has a `*` elsewhere than at its end")]
    ScopeWildcard(String),
    /// A certificate's name has a wildcard in the wrong place.
    #[error("{0:?}: a `*` may only be the first part of a host name, such as *.example.org")]
    CertificateWildcard(String),
    /// A name that no certificate has.
    #[error(
        "{0:?} is neither a host name nor a URI, and only those count in a certificate: write one without a prefix, such as ann.example.org or spiffe://example.org/people/ann"
    )]
    CertificateForm(String),
    /// A token stands in the file itself.
    #[error(
        "a token is written as its SHA-256 digest of 64 hexadecimal digits, from `printf %s \"$TOKEN\" | sha256sum`"
    )]
    Digest,
    /// A token's last day is no date.
    #[error("{0:?} is no day of the calendar: write `DIGEST until 2027-03-01`")]
    Day(String),
    /// A caller has no way to prove its name.
    #[error("{0} has neither tokens nor certificates, so nobody can be this caller")]
    NoProof(String),
    /// A caller has too many tokens.
    #[error("{0} has {1} tokens: keep at most 2, the one in use and the next one")]
    Tokens(String, usize),
    /// The name of a caller would not fit into a header or a list.
    #[error("{0:?} is no name for a caller: use up to {CALLER_NAME_MAX} letters, digits and -_.@/")]
    Name(String),
    /// Two callers share a proof.
    #[error("{0} and {1} have the same {2}: give each caller its own")]
    Shared(String, String, &'static str),
    /// Nobody could change the cluster, or nodes could not reach each other.
    #[error("no caller may `{0}`: add one, or the cluster {1}")]
    Nobody(&'static str, &'static str),
}

/// The most characters of a caller's name.
pub(crate) const CALLER_NAME_MAX: usize = 64;
