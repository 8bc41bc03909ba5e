//! Carries calls from one task to a key of another.
//!
//! Proxies and clients can reach a task's port too. So a caller signs each call with the key that
//! the assignment has for it, and the callee accepts only the keys of the job's present tasks.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mandoline_core::model::task::{PullKey, Task};
use mandoline_proto::pb::key_calls_client::KeyCallsClient;
use mandoline_proto::pb::{KeyCall, SignedKeyCall};
use mandoline_proto::task_secret::{PullKeyPair, is_signed_by};
use prost::Message as _;
use tonic::{Code, ConnectError, Status};

use crate::key_engine::carry::peers::Peers;

/// The most bytes of a message or a reply. A call shares its connection with moves.
pub const CALL_MAX_BYTES: usize = 1 << 20;

/// The application's side of a call.
pub type AnswerCall =
    Box<dyn Fn(KeyCall) -> BoxFuture<'static, Result<Bytes, Status>> + Send + Sync>;

/// Why a call has no reply.
#[derive(Debug)]
pub enum CallError {
    /// The call has not reached the application, so it may be sent again.
    Unreached(String),
    /// The application has failed, or the connection has broken.
    Failed(Status),
}

/// Both sides of a task's calls.
pub(super) struct Calls {
    pub(super) peers: Arc<Peers>,
    key_pair: PullKeyPair,
    pub(super) handler: OnceLock<AnswerCall>,
}

impl Calls {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        Self { key_pair: peers.key_pair(), peers, handler: OnceLock::new() }
    }

    /// Sends a call to a task in another process.
    pub(super) async fn send(&self, task: &Task, call: KeyCall) -> Result<Bytes, CallError> {
        let callee = task.info.pull_key.filter(|_| task.info.watch.is_some());
        let callee = callee.ok_or_else(|| CallError::Unreached(NO_PORT.to_owned()))?;
        let channel = self.peers.connection(task).map_err(CallError::Unreached)?;
        match KeyCallsClient::new(channel).call(sign(&self.key_pair, callee, call)).await {
            Ok(reply) => Ok(reply.into_inner().message),
            Err(status) => Err(classify(status)),
        }
    }

    /// Answers a call from another process.
    pub(super) async fn receive(&self, signed: SignedKeyCall) -> Result<Bytes, Status> {
        let assignment = self.peers.assignment();
        let tasks = assignment.iter().flat_map(|it| it.tasks.values());
        if !is_from(&signed, self.peers.pull_key, tasks.filter_map(|it| it.info.pull_key)) {
            return Err(Status::unauthenticated(STRANGER));
        }
        self.answer(signed.call.unwrap_or_default()).await
    }

    /// Answers a call from this process.
    pub(super) async fn answer(&self, call: KeyCall) -> Result<Bytes, Status> {
        self.handler.get().ok_or_else(|| Status::unimplemented(NO_HANDLER))?(call).await
    }
}

fn sign(caller: &PullKeyPair, callee: PullKey, call: KeyCall) -> SignedKeyCall {
    SignedKeyCall {
        signature: Bytes::copy_from_slice(&caller.sign(&signed_text(callee, &call))),
        caller: Bytes::copy_from_slice(&caller.public().0),
        callee: Bytes::copy_from_slice(&callee.0),
        call: Some(call),
    }
}

/// Returns true if one of these tasks has signed the call for `me`.
fn is_from(signed: &SignedKeyCall, me: PullKey, tasks: impl IntoIterator<Item = PullKey>) -> bool {
    let caller = tasks.into_iter().find(|key| key.0 == *signed.caller);
    match (caller, &signed.call, signed.signature.as_ref().try_into()) {
        (Some(caller), Some(call), Ok(signature)) => {
            is_signed_by(caller, &signed_text(me, call), signature)
        }
        _ => false,
    }
}

/// A task that does not know its caller may only be behind, and one without a handler may be about
/// to be replaced in a deploy.
pub(super) fn classify(status: Status) -> CallError {
    let mut causes = std::iter::successors(std::error::Error::source(&status), |it| it.source());
    if causes.any(|cause| cause.is::<ConnectError>())
        || matches!(status.code(), Code::Unauthenticated | Code::Unimplemented)
    {
        return CallError::Unreached(status.message().to_owned());
    }
    CallError::Failed(status)
}

/// The callee's key keeps a call from being replayed to another task.
fn signed_text(callee: PullKey, call: &KeyCall) -> Vec<u8> {
    [&b"mandoline call "[..], &callee.0, &call.encode_to_vec()].concat()
}

pub(super) const STRANGER: &str = "the call is not from a task of this job, or not for this task";
const NO_PORT: &str = "the key's owner has no port for other tasks";
const NO_HANDLER: &str = "the key's owner takes no calls: give its kind a handler by on_call";

#[cfg(test)]
mod tests {
    use mandoline_proto::task_secret::TaskSecret;

    use super::*;

    #[test]
    fn only_a_call_that_a_task_of_the_job_has_signed_for_this_task_is_accepted() {
        let [me, caller, stranger] = [(); 3].map(|()| TaskSecret::random().pull_key_pair());
        let call = KeyCall { row_key: "ann".into(), id: None, message: "pay".into() };
        let is_accepted = |signed| is_from(&signed, me.public(), [me.public(), caller.public()]);
        let good = sign(&caller, me.public(), call.clone());
        assert!(is_accepted(good.clone()));

        let forged = sign(&stranger, me.public(), call.clone());
        let other_call = KeyCall { row_key: "bob".into(), ..call.clone() };
        for signed in [
            forged.clone(),
            SignedKeyCall { caller: good.caller.clone(), ..forged },
            SignedKeyCall { callee: good.callee.clone(), ..sign(&caller, stranger.public(), call) },
            SignedKeyCall { call: Some(other_call), ..good.clone() },
            SignedKeyCall { signature: Bytes::new(), ..good },
        ] {
            assert!(!is_accepted(signed));
        }
    }
}
