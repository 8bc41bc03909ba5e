//! Carries a WebSocket while its key is owned.
//!
//! When the key leaves, both sides get a close frame. If the gate carries state, the socket first
//! stands still until the key's state is copied. The gate reads nothing meanwhile, so TCP slows
//! down a side that goes on sending.

use std::future::{pending, ready};
use std::io;
use std::pin::Pin;
use std::pin::pin;
use std::sync::Arc;
use std::task::{self, Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use mandoline::key_engine::PauseEnd;
use mandoline_upstream::tunnel::flow::{TunnelEnd, TunnelFlow, TunnelTraffic};
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf, ReadHalf, WriteHalf, join, split};
use tokio::time::Instant;
use tokio_util::either::Either;
use tokio_util::io::{InspectReader, ReaderStream, StreamReader};
use tracing::debug;

use crate::gate::admission::Admission;
use crate::gate::held_output::{HeldOutput, OutputKind};

/// A WebSocket without any byte for this long has most likely lost its client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// A busy socket counts as a good response this often, so that a reload finds its key active.
const NOTE_ACTIVITY_EVERY: Duration = Duration::from_secs(10);

type Connection = TokioIo<Upgraded>;
type OutputObserver = Box<dyn FnMut(&[u8]) + Send + Sync>;
/// The bytes of the server. With a store they come only once they are saved.
type ServerOutput = Either<
    InspectReader<ReadHalf<Connection>, OutputObserver>,
    StreamReader<HeldOutput<ReaderStream<ReadHalf<Connection>>>, Bytes>,
>;

/// Carries a WebSocket until it ends or its key leaves. Returns after the server has closed its
/// side, so the hook comes after the socket's last message.
pub(super) async fn carry_socket(caller: OnUpgrade, server: OnUpgrade, admission: Admission) {
    // This owns the server's connection, which must stay open until a handshake is undone.
    let mut handshake = pin!(async { tokio::join!(caller, server) });
    let (caller, server) = tokio::select! {
        biased;
        both = &mut handshake => both,
        () = admission.permit.overdue() => return admission.undo_handshake(),
    };
    if caller.is_err() && admission.is_orphan() {
        admission.undo_handshake();
    }
    let (caller, server) = match (caller, server) {
        (Ok(caller), Ok(server)) => (caller, server),
        (Err(error), _) | (_, Err(error)) => return debug!(%error, "Socket ended in its handshake"),
    };
    let (from_server, to_server) = split(TokioIo::new(server));
    let from_server = match admission.hold(OutputKind::Connection) {
        None => {
            let observe = admission.output_observer();
            let observe: OutputObserver = Box::new(move |_| observe());
            Either::Left(InspectReader::new(from_server, observe))
        }
        hold => {
            Either::Right(StreamReader::new(HeldOutput::new(ReaderStream::new(from_server), hold)))
        }
    };
    let mut tunnel = Tunnel {
        flow: TunnelFlow::new(Bytes::new(), Bytes::new(), true),
        caller: TokioIo::new(caller),
        from_server,
        to_server,
        held: Bytes::new(),
    };

    let key = admission.key;
    let state = Arc::clone(&admission.state);
    let socket = admission.permit.slicelet.open_socket(key);
    if let Some(text) = admission.key_bytes.as_ref().filter(|_| admission.is_key_public) {
        socket.name(text);
    }
    let mut noted_at = Instant::now();
    let count = |TunnelTraffic { up, down, messages }| {
        socket.count_traffic(messages, up + down);
        if down > 0 {
            state.note_response();
            if noted_at.elapsed() >= NOTE_ACTIVITY_EVERY {
                noted_at = Instant::now();
                state.note_outcome(key, false);
            }
        }
    };
    let end = if admission.pauses_sockets {
        tunnel.carry_with_pauses(admission, count).await
    } else {
        tunnel.carry(&admission, admission.permit.leaving(), count).await
    };
    debug!(%key, %end, "Socket ended");
}

struct Tunnel {
    flow: TunnelFlow,
    caller: Connection,
    from_server: ServerOutput,
    to_server: WriteHalf<Connection>,
    /// Bytes of the server that were read just as the lease ended.
    held: Bytes,
}

impl Tunnel {
    async fn carry_with_pauses(
        &mut self,
        mut admission: Admission,
        mut count: impl FnMut(TunnelTraffic),
    ) -> TunnelEnd {
        let _closing = loop {
            tokio::select! {
                biased;
                () = admission.until_leaving() => {}
                end = self.carry(&admission, pending(), &mut count) => {
                    if admission.may_respond() && !admission.is_orphan() {
                        return end;
                    }
                }
            }
            match admission.pause().await {
                PauseEnd::Resumed(resumed) => admission = resumed,
                PauseEnd::Closing(closing) => break closing,
            }
        };

        // This passes on only the rest of a frame that began before the pause, so it needs
        // neither a lease nor a save.
        let Self { flow, caller, from_server, to_server, held } = self;
        if let Either::Right(output) = from_server {
            output.get_mut().stop_holding();
        }
        let mut server = join((&held[..]).chain(from_server), to_server);
        flow.carry(caller, &mut server, IDLE_TIMEOUT, ready(()), count).await
    }

    async fn carry(
        &mut self,
        admission: &Admission,
        moved: impl Future<Output = ()>,
        count: impl FnMut(TunnelTraffic),
    ) -> TunnelEnd {
        let Self { flow, caller, from_server, to_server, held } = self;
        let mut server = join(WhileOwned { reader: from_server, held, admission }, to_server);
        let end = flow.carry(caller, &mut server, IDLE_TIMEOUT, moved, count).await;
        if flow.was_dropped_by_task() {
            admission.note_broken_off();
        }
        end
    }
}

/// Reads from the server, and fails once its bytes may not go to the caller. It keeps those bytes,
/// because a paused socket may resume.
struct WhileOwned<'a> {
    reader: &'a mut ServerOutput,
    held: &'a mut Bytes,
    admission: &'a Admission,
}

impl AsyncRead for WhileOwned<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { reader, held, admission } = self.get_mut();
        let before = buffer.filled().len();
        if held.is_empty() {
            task::ready!(Pin::new(reader).poll_read(context, buffer))?;
        } else {
            buffer.put_slice(&held.split_to(held.len().min(buffer.remaining())));
        }
        if admission.may_respond() {
            return Poll::Ready(Ok(()));
        }

        **held = [&buffer.filled()[before..], &held[..]].concat().into();
        buffer.set_filled(before);
        Poll::Ready(Err(io::Error::other("this task has lost the key")))
    }
}
