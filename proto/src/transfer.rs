//! Messages between two tasks while the state of a slice moves from one to the other.

use std::fmt;

use bytes::Bytes;
use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{PullKey, SessionId};

use crate::error::{WireError, need};
use crate::field::{Field, message, nested, numbered, read};
use crate::pb;
use crate::pb::pull_reply::Reply as ReplyKind;
use crate::pb::pull_request::Request as RequestKind;
use crate::task_secret::{PullKeyPair, Signature, is_signed_by};

/// The most bytes of a chunk: small beside the 4 MiB limit of a message, and large beside the
/// overhead of a message.
pub const CHUNK_MAX_BYTES: usize = 256 * 1024;

/// One side of a transfer: its session and its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Party {
    /// The session of the task.
    pub session: SessionId,
    /// The random id of the process. Another process at the same address is another party.
    pub incarnation: u64,
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "session {} of process {:016x}", self.session, self.incarnation)
    }
}

/// A pass over the state of a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pass {
    /// The whole state, while the old owner still serves the slice.
    Bulk,
    /// The changes since the start of the bulk pass, after the old owner has stopped serving the
    /// slice.
    Last,
}

impl fmt::Display for Pass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Bulk => "bulk",
            Self::Last => "last",
        })
    }
}

/// A request for a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassRequest {
    /// The whole state.
    Bulk,
    /// The changes since the bulk pass of an attempt.
    Last {
        /// The number of that attempt, from 1 on.
        after: u32,
    },
}

impl PassRequest {
    /// Returns the kind of the pass.
    pub const fn pass(self) -> Pass {
        match self {
            Self::Bulk => Pass::Bulk,
            Self::Last { .. } => Pass::Last,
        }
    }
}

/// The start of a pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PullStart {
    /// The job.
    pub job: JobName,
    /// The hand-off.
    pub hand_off: HandOffId,
    /// The side that pulls the state.
    pub puller: Party,
    /// The side that has the state.
    pub server: Party,
    /// The requested pass.
    pub wanted: PassRequest,
    /// The number of the attempt, from 1 on. Each start from the beginning is a new attempt.
    pub attempt: u32,
    /// The number of bytes of this attempt that the puller already has.
    pub offset: u64,
    /// The signature of the puller, if it has a key.
    pub signature: Option<Signature>,
}

impl PullStart {
    /// Signs the pull.
    #[must_use]
    pub fn signed(self, key: &PullKeyPair) -> Self {
        Self { signature: Some(key.sign(&self.signed_bytes())), ..self }
    }

    /// Returns true if the owner of this key has signed the pull.
    pub fn is_signed_by(&self, key: PullKey) -> bool {
        let signature = self.signature.as_ref();
        signature.is_some_and(|signature| is_signed_by(key, &self.signed_bytes(), signature))
    }

    /// Returns what the signature covers: all fields that this version knows. So later versions can
    /// add others.
    fn signed_bytes(&self) -> Vec<u8> {
        let pb::Pull { attempt, after, offset, pass, .. } = self.into();
        let HandOffId { began, first } = self.hand_off;
        let numbers = [
            began.incarnation,
            began.number,
            first.0,
            self.puller.session.0,
            self.puller.incarnation,
            self.server.session.0,
            self.server.incarnation,
            u64::from(pass.unsigned_abs()),
            attempt.into(),
            after.into(),
            offset,
        ];
        let mut bytes = b"mandoline pull".to_vec();
        bytes.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
        bytes.extend_from_slice(self.job.as_str().as_bytes());
        bytes
    }
}

/// A message of the puller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PullRequest {
    /// The first message, sent once.
    Pull(PullStart),
    /// The number of bytes that the puller has processed.
    Consumed(u64),
    /// The puller has imported the whole pass, and its checksum matched.
    Imported,
}

/// A message of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PullReply {
    /// Bytes follow.
    Begun {
        /// The server that answers.
        server: Party,
        /// The offset of the first byte.
        offset: u64,
    },
    /// Some bytes, never none.
    Chunk {
        /// The offset of the first byte.
        offset: u64,
        /// The bytes.
        bytes: Bytes,
    },
    /// All bytes were sent.
    End(PassEnd),
    /// The pull was rejected or broken off. No more messages follow.
    Refused(PullRefusal),
}

/// The end of a pass. The puller must not trust any data before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassEnd {
    /// The hand-off.
    pub hand_off: HandOffId,
    /// The pass.
    pub pass: Pass,
    /// The number of bytes in the pass.
    pub length: u64,
    /// XXH3-64, seed 0, of all bytes.
    pub checksum: u64,
}

/// A reason why the server rejected or broke off a pull.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct PullRefusal {
    /// The kind of the rejection.
    pub code: RefusalCode,
    /// A message for people.
    pub message: String,
}

/// The kinds of rejections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalCode {
    /// The hand-off does not lead to this puller.
    NotThePeer,
    /// The request was for another server.
    WrongServer,
    /// The hand-off, or its bulk pass, is over.
    Over,
    /// It is too early for this pass.
    NotDue,
    /// The application has no export function.
    NoExporter,
    /// The bulk pass that this last pass extends is missing.
    NoBulk,
    /// The data from this offset on is gone.
    CannotResume,
    /// A newer pull of the same hand-off has taken over.
    Superseded,
    /// The application's export failed.
    ExportFailed,
    /// The application's export panicked.
    ExportPanicked,
    /// The application's export has written nothing for too long.
    ExportStalled,
}

message!(Party = Party { session, incarnation });
message!(PassEnd = PassEnd { hand_off, pass, length, checksum });
message!(PullRefusal = PullRefused { code, message });
nested!(PullStart = Pull, PullRequest = PullRequest);
numbered!(Pass = Pass { Bulk, Last });
numbered!(
    RefusalCode = PullRefusedCode {
        NotThePeer,
        WrongServer,
        Over,
        NotDue,
        NoExporter,
        NoBulk,
        CannotResume,
        Superseded,
        ExportFailed,
        ExportPanicked,
        ExportStalled,
    }
);

impl Field<pb::Pull> for PullStart {
    fn to_wire(&self) -> pb::Pull {
        let after = match self.wanted {
            PassRequest::Bulk => 0,
            PassRequest::Last { after } => after,
        };
        pb::Pull {
            job: self.job.to_string(),
            hand_off: self.hand_off.to_wire(),
            puller: self.puller.to_wire(),
            server: self.server.to_wire(),
            pass: self.wanted.pass().to_wire(),
            attempt: self.attempt,
            after,
            offset: self.offset,
            signature: self.signature.map_or_else(Bytes::new, |it| Bytes::copy_from_slice(&it)),
        }
    }

    fn from_wire(pull: pb::Pull) -> Result<Self, WireError> {
        let wanted = match (read(pull.pass, "pass")?, pull.after) {
            (Pass::Bulk, 0) => PassRequest::Bulk,
            (Pass::Last, after @ 1..) => PassRequest::Last { after },
            (Pass::Bulk, _) => return Err(WireError::new("after", "a bulk pass comes first")),
            (Pass::Last, 0) => return Err(WireError::new("after", "is missing")),
        };
        if pull.attempt == 0 {
            return Err(WireError::new("attempt", "is zero: attempts count from 1"));
        }
        let signature = match &*pull.signature {
            [] => None,
            bytes => Some(Signature::try_from(bytes).map_err(|_| {
                WireError::new("signature", format!("has {} bytes instead of 64", bytes.len()))
            })?),
        };
        Ok(Self {
            job: read(pull.job, "job")?,
            hand_off: read(pull.hand_off, "hand_off")?,
            puller: read(pull.puller, "puller")?,
            server: read(pull.server, "server")?,
            wanted,
            attempt: pull.attempt,
            offset: pull.offset,
            signature,
        })
    }
}

impl Field<pb::PullRequest> for PullRequest {
    fn to_wire(&self) -> pb::PullRequest {
        let request = match self {
            Self::Pull(pull) => RequestKind::Pull(pull.into()),
            Self::Consumed(taken) => RequestKind::Taken(*taken),
            Self::Imported => RequestKind::Imported(pb::Imported {}),
        };
        pb::PullRequest { request: Some(request) }
    }

    fn from_wire(request: pb::PullRequest) -> Result<Self, WireError> {
        Ok(match need(request.request, "request")? {
            RequestKind::Pull(pull) => Self::Pull(read(pull, "pull")?),
            RequestKind::Taken(taken) => Self::Consumed(taken),
            RequestKind::Imported(pb::Imported {}) => Self::Imported,
        })
    }
}

impl From<PullReply> for pb::PullReply {
    fn from(message: PullReply) -> Self {
        let reply = match message {
            PullReply::Begun { server, offset } => {
                ReplyKind::Begun(pb::Begun { server: server.to_wire(), offset })
            }
            PullReply::Chunk { offset, bytes } => ReplyKind::Chunk(pb::Chunk { offset, bytes }),
            PullReply::End(end) => ReplyKind::End(end.to_wire()),
            PullReply::Refused(refusal) => ReplyKind::Refused(refusal.to_wire()),
        };
        Self { reply: Some(reply) }
    }
}

impl TryFrom<pb::PullReply> for PullReply {
    type Error = WireError;

    fn try_from(reply: pb::PullReply) -> Result<Self, WireError> {
        Ok(match need(reply.reply, "reply")? {
            ReplyKind::Begun(pb::Begun { server, offset }) => {
                Self::Begun { server: read(server, "begun.server")?, offset }
            }
            ReplyKind::Chunk(chunk) => {
                let len = chunk.bytes.len();
                if !(1..=CHUNK_MAX_BYTES).contains(&len) {
                    let problem = format!("has {len} bytes: 1 to {CHUNK_MAX_BYTES} are allowed");
                    return Err(WireError::new("chunk.bytes", problem));
                }
                Self::Chunk { offset: chunk.offset, bytes: chunk.bytes }
            }
            ReplyKind::End(end) => Self::End(read(end, "end")?),
            ReplyKind::Refused(refused) => Self::Refused(read(refused, "refused")?),
        })
    }
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::key_hash::SliceKey;
    use prost::Message;

    use super::*;
    use crate::error::decode;
    use crate::task_secret::TaskSecret;

    fn id() -> HandOffId {
        HandOffId { began: Generation { incarnation: 1, number: 7 }, first: SliceKey(255) }
    }

    fn party(session: u64) -> Party {
        Party { session: SessionId(session), incarnation: u64::MAX - session }
    }

    fn pull(wanted: PassRequest) -> PullStart {
        let job = "kv".parse().unwrap();
        let puller = party(2);
        let server = party(1);
        let hand_off = id();
        let attempt = 3;
        let offset = 1 << 40;
        let signature = None;
        PullStart { job, hand_off, puller, server, wanted, attempt, offset, signature }
    }

    /// Checks that a message survives a round trip, and that a cut leads to an error at worst.
    fn survives<M, T>(value: &T, message: &M)
    where
        M: Message + Default,
        T: TryFrom<M, Error = WireError> + PartialEq + fmt::Debug,
    {
        let bytes = message.encode_to_vec();
        assert_eq!(decode::<M>(&*bytes, "it").and_then(T::try_from).as_ref(), Ok(value));
        for cut in 0..bytes.len() {
            drop(decode::<M>(&bytes[..cut], "it").and_then(T::try_from));
        }
        for at in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[at / 8] ^= 1 << (at % 8);
            drop(decode::<M>(&*flipped, "it").and_then(T::try_from));
        }
    }

    #[test]
    fn everything_said_comes_back() {
        for wanted in [PassRequest::Bulk, PassRequest::Last { after: 2 }] {
            let ask = PullRequest::Pull(pull(wanted));
            survives(&ask, &pb::PullRequest::from(&ask));
            let signed = pull(wanted).signed(&TaskSecret::random().pull_key_pair());
            survives(&signed, &pb::Pull::from(&signed));
        }
        for ask in
            [PullRequest::Consumed(0), PullRequest::Consumed(u64::MAX), PullRequest::Imported]
        {
            survives(&ask, &pb::PullRequest::from(&ask));
        }
        let end = PassEnd { hand_off: id(), pass: Pass::Last, length: 5, checksum: u64::MAX };
        let mut messages = vec![
            PullReply::Begun { server: party(1), offset: 9 },
            PullReply::Chunk { offset: 9, bytes: Bytes::from_static(b"state") },
            PullReply::End(end),
        ];
        let codes = (1..).map_while(|code| pb::PullRefusedCode::try_from(code).ok());
        messages.extend(codes.map(|code| {
            let code = RefusalCode::from_wire(code.into()).unwrap();
            PullReply::Refused(PullRefusal { code, message: "no".to_owned() })
        }));
        assert_eq!(messages.len(), 14, "each kind of refusal is known");
        for message in messages {
            survives(&message, &pb::PullReply::from(message.clone()));
        }
    }

    #[test]
    fn a_signature_covers_each_field_of_a_pull() {
        let key = TaskSecret::random().pull_key_pair();
        let signed = pull(PassRequest::Last { after: 2 }).signed(&key);
        assert!(signed.is_signed_by(key.public()));
        assert!(!signed.is_signed_by(TaskSecret::random().pull_key_pair().public()));
        let later = Generation { incarnation: 1, number: 8 };
        let changes: [fn(&mut PullStart, Generation); 9] = [
            |pull, _| pull.job = "kw".parse().unwrap(),
            |pull, later| pull.hand_off.began = later,
            |pull, _| pull.hand_off.first = SliceKey(0),
            |pull, _| pull.puller = party(3),
            |pull, _| pull.server = party(3),
            |pull, _| pull.wanted = PassRequest::Last { after: 1 },
            |pull, _| pull.wanted = PassRequest::Bulk,
            |pull, _| pull.attempt = 4,
            |pull, _| pull.offset = 0,
        ];
        for (nth, change) in changes.into_iter().enumerate() {
            let mut changed = signed.clone();
            change(&mut changed, later);
            assert!(!changed.is_signed_by(key.public()), "change {nth}");
        }
        let unsigned = PullStart { signature: None, ..signed };
        assert!(!unsigned.is_signed_by(key.public()));
    }

    #[test]
    fn a_pull_that_makes_no_sense_is_refused_by_field() {
        let bad = |change: fn(&mut pb::Pull)| {
            let mut pull = pb::Pull::from(&pull(PassRequest::Last { after: 2 }));
            change(&mut pull);
            PullStart::try_from(pull).unwrap_err().to_string()
        };
        assert!(bad(|pull| pull.job.clear()).starts_with("job: the name is empty"));
        assert_eq!(bad(|pull| pull.hand_off = None), "hand_off: is missing");
        let unbegun = |pull: &mut pb::Pull| pull.hand_off = Some(pb::HandOffId::default());
        assert_eq!(bad(unbegun), "hand_off.began: is missing");
        assert_eq!(bad(|pull| pull.puller = None), "puller: is missing");
        let nobody = |pull: &mut pb::Pull| pull.server = Some(pb::Party::default());
        assert_eq!(bad(nobody), "server.session: is zero");
        assert_eq!(bad(|pull| pull.attempt = 0), "attempt: is zero: attempts count from 1");
        assert_eq!(bad(|pull| pull.after = 0), "after: is missing");
        let early = |pull: &mut pb::Pull| pull.pass = pb::Pass::Bulk.into();
        assert_eq!(bad(early), "after: a bulk pass comes first");
        let short = |pull: &mut pb::Pull| pull.signature = Bytes::from_static(b"me");
        assert_eq!(bad(short), "signature: has 2 bytes instead of 64");
        let unknown = "pass: is unknown to this version";
        assert_eq!(bad(|pull| pull.pass = 9), unknown);
    }

    #[test]
    fn a_chunk_is_neither_empty_nor_large() {
        for len in [0, CHUNK_MAX_BYTES + 1] {
            let chunk = pb::Chunk { offset: 0, bytes: vec![0; len].into() };
            let reply = pb::PullReply { reply: Some(ReplyKind::Chunk(chunk)) };
            let problem = PullReply::try_from(reply).unwrap_err().to_string();
            assert!(problem.starts_with(&format!("chunk.bytes: has {len} bytes")), "{problem}");
        }
    }
}
