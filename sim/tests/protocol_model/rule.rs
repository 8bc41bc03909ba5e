//! The rules of the protocol. The model can leave out each one, and must fail then: otherwise its
//! success would prove nothing.

/// A rule of `docs/internals/protocol.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The holder counts a little less than the lease, the leader a little more (2.2, 2.5).
    DriftMargin,
    /// The holder counts from the time of its request, not from the answer (2.2).
    CountFromSend,
    /// The leader grants only after it has confirmed that it still leads (2.3).
    ConfirmedGrant,
    /// A new leader counts every session as just renewed (2.4).
    NewLeaderWaits,
    /// It does so in each term, even if it never noticed another leader in between (2.4).
    EachTermAnew,
    /// A leader grants nothing to a session after it has proposed its end (2.5, a).
    NoGrantAfterEnd,
    /// The end of a silent session is written only in the term of the decision (2.5, f).
    EndInItsTerm,
    /// A lapsed session never comes back (2.5).
    LapseForGood,
    /// Only the process itself can report that its session has stopped, not a successor with its
    /// name (2.5, b).
    SameProcess,
    /// A grant counts only after its generation is installed (2.2).
    InstallFirst,
    /// A grant does not extend a slice that is being released at its generation (2, iii).
    ReleaseEndsRight,
    /// A grant never gives a released slice back (2.2).
    GrantGivesNothing,
    /// A release is acknowledged only after the last guard has ended (3).
    GuardsFirst,
    /// Without an acknowledgement, a slice is reassigned only after a whole lease (3).
    LapseWaits,
    /// A plan never takes a slice from its owner without a hand-off: the next owner would get it at
    /// once (3).
    NoOneInstead,
    /// An acknowledgement counts only for its own hand-off (3).
    AckNamesHandOff,
    /// An acknowledgement does not count after an abort (3).
    AckEndsWithAbort,
    /// Retained state counts only if the process has had the slice since the same generation (2.9).
    SameSince,
    /// Each owner has its own token (2.7).
    TokenGrows,
    /// A restored cluster holds off before it assigns anything (2.8).
    HoldOff,
    /// No session id is used twice, not even by a restored cluster (2.8, g).
    FreshSessions,
    /// A relay never answers a renewal itself (2.10).
    RelayNeverAnswers,
    /// A relay never lets the grant for one renewal stand for a later one (2.10).
    RelayNeverMerges,
}

/// All rules, in the order of the document.
pub(crate) const RULES: [Rule; 23] = [
    Rule::DriftMargin,
    Rule::CountFromSend,
    Rule::ConfirmedGrant,
    Rule::NewLeaderWaits,
    Rule::EachTermAnew,
    Rule::NoGrantAfterEnd,
    Rule::EndInItsTerm,
    Rule::LapseForGood,
    Rule::SameProcess,
    Rule::InstallFirst,
    Rule::ReleaseEndsRight,
    Rule::GrantGivesNothing,
    Rule::GuardsFirst,
    Rule::LapseWaits,
    Rule::NoOneInstead,
    Rule::AckNamesHandOff,
    Rule::AckEndsWithAbort,
    Rule::SameSince,
    Rule::TokenGrows,
    Rule::HoldOff,
    Rule::FreshSessions,
    Rule::RelayNeverAnswers,
    Rule::RelayNeverMerges,
];
