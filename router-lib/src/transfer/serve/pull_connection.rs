//! Sends a pass over one connection.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mandoline_proto::pb;
use mandoline_proto::transfer::{
    PassEnd, PullRefusal, PullReply, PullRequest, PullStart, RefusalCode,
};
use tokio::sync::watch;
use tonic::{Status, Streaming};

use crate::transfer::PassStats;
use crate::transfer::send_window::{ExportPart, WindowReader, refusal};
use crate::transfer::serve::ExportsInner;
use crate::transfer::serve::pending_exports::PendingExports;

/// A connection that pulls. If it breaks and is dropped, its window stays for the next one.
pub(super) struct PullConnection {
    shared: Arc<ExportsInner>,
    outgoing: watch::Receiver<PendingExports>,
    requests: Streaming<pb::PullRequest>,
    pull: PullStart,
    reader: WindowReader,
    phase: SendPhase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SendPhase {
    Beginning,
    Sending,
    // Everything is sent, and the other side has yet to confirm the import.
    Sent { bytes: u64 },
    Over,
}

impl PullConnection {
    /// Makes the connection. It first confirms the pull.
    pub(super) fn new(
        shared: Arc<ExportsInner>,
        requests: Streaming<pb::PullRequest>,
        pull: PullStart,
        reader: WindowReader,
    ) -> Self {
        let outgoing = shared.outgoing.clone();
        Self { shared, outgoing, requests, pull, reader, phase: SendPhase::Beginning }
    }

    /// Returns the next message, or `None` at the end.
    pub(super) async fn next(&mut self) -> Option<Result<pb::PullReply, Status>> {
        if self.phase == SendPhase::Beginning {
            self.phase = SendPhase::Sending;
            let server = self.pull.server;
            return Some(Ok(PullReply::Begun { server, offset: self.reader.at }.into()));
        }
        while self.phase != SendPhase::Over {
            let result = tokio::select! {
                biased;
                request = self.requests.message() => match request {
                    Ok(Some(request)) => self.handle_request(request),
                    // The other side has disconnected, and may come back.
                    Ok(None) | Err(_) => return None,
                },
                changed = self.outgoing.changed() => Ok(self.check_hand_off(changed.is_ok()).map(|refusal| self.end(refusal))),
                part = self.reader.next(), if self.phase == SendPhase::Sending => Ok(Some(self.reply_with(part))),
            };
            match result {
                Ok(Some(reply)) => return Some(Ok(reply.into())),
                Ok(None) => {}
                Err(status) => {
                    self.phase = SendPhase::Over;
                    return Some(Err(status));
                }
            }
        }
        None
    }

    fn handle_request(&mut self, request: pb::PullRequest) -> Result<Option<PullReply>, Status> {
        let request = PullRequest::try_from(request);
        let request = request.map_err(|error| Status::invalid_argument(error.to_string()))?;
        match (request, self.phase) {
            (PullRequest::Consumed(taken), _) if taken <= self.reader.at => {
                self.acknowledge(taken);
                Ok(None)
            }
            (PullRequest::Imported, SendPhase::Sent { bytes }) => {
                self.acknowledge(bytes);
                self.shared.record_outcome(&self.pull, Ok(PassStats { bytes, resumed: 0 }));
                self.phase = SendPhase::Over;
                Ok(None)
            }
            (PullRequest::Consumed(_) | PullRequest::Imported, _) => {
                Err(Status::invalid_argument("acknowledged data that was not sent yet"))
            }
            (PullRequest::Pull(_), _) => {
                Err(Status::invalid_argument("a stream has only one pull"))
            }
        }
    }

    fn acknowledge(&self, bytes: u64) {
        self.reader.acknowledge(bytes);
        self.shared.acknowledgements.fetch_add(1, Ordering::Relaxed);
    }

    fn reply_with(&mut self, part: Result<ExportPart, PullRefusal>) -> PullReply {
        match part {
            Ok(ExportPart::Chunk(bytes)) => {
                PullReply::Chunk { offset: self.reader.at - bytes.len() as u64, bytes }
            }
            Ok(ExportPart::End { length, checksum }) => {
                self.phase = SendPhase::Sent { bytes: length };
                let hand_off = self.pull.hand_off;
                let pass = self.pull.wanted.pass();
                PullReply::End(PassEnd { hand_off, pass, length, checksum })
            }
            Err(refusal) => self.end(refusal),
        }
    }

    /// Checks that the hand-off goes on.
    fn check_hand_off(&self, is_running: bool) -> Option<PullRefusal> {
        if !is_running {
            return Some(refusal(RefusalCode::Over, "this task is stopping"));
        }
        self.shared.check_pull(&self.pull, &self.outgoing.borrow()).err()
    }

    fn end(&mut self, refusal: PullRefusal) -> PullReply {
        self.phase = SendPhase::Over;
        if refusal.code != RefusalCode::Superseded {
            tracing::warn!(hand_off = %self.pull.hand_off, pass = %self.pull.wanted.pass(), %refusal, "Export ended early");
            self.reader.close(&refusal);
            self.shared.record_outcome(&self.pull, Err(refusal.clone()));
        }
        PullReply::Refused(refusal)
    }
}
