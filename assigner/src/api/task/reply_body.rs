//! The replies of a session on the wire. All sessions of a job share the bytes of its assignment.
//!
//! Generated code would copy each update into a buffer of the session, and the buffer would keep
//! its size.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use mandoline_distributor::serve::grpc_body;
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use mandoline_proto::pb::session_reply::Reply;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

type ReplyReceiver = mpsc::Receiver<Result<pb::SessionReply, Status>>;

/// The replies of a session, as an extension of its response. Extensions must be `Clone`.
#[derive(Clone)]
pub(super) struct SessionReplies(Arc<Mutex<Option<ReplyReceiver>>>);

impl SessionReplies {
    pub(super) fn new(replies: ReplyReceiver) -> Self {
        Self(Arc::new(Mutex::new(Some(replies))))
    }

    fn into_body(self) -> Option<Body> {
        let replies = lock(&self.0).take()?;
        let pieces = ReceiverStream::new(replies).flat_map(|reply| {
            let (first, shared) = match reply.map(encode) {
                Ok((first, shared)) => (Ok(first), shared),
                Err(status) => (Err(status), None),
            };
            stream::iter(std::iter::once(first).chain(shared.map(Ok)))
        });
        Some(grpc_body(pieces))
    }
}

/// A gRPC service whose responses get their body from `SessionReplies`, if they have that
/// extension.
#[derive(Clone, Debug)]
pub struct SharedUpdates<S>(pub(super) S);

impl<S: NamedService> NamedService for SharedUpdates<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for SharedUpdates<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = self.0.call(request);
        Box::pin(async move {
            let mut response = response.await?;
            if let Some(body) =
                response.extensions_mut().remove().and_then(SessionReplies::into_body)
            {
                *response.body_mut() = body;
            }
            Ok(response)
        })
    }
}

/// Returns a reply in its gRPC frame. The bytes of a large update follow as a second piece, without
/// a copy.
fn encode(reply: pb::SessionReply) -> (Bytes, Option<Bytes>) {
    let len = reply.encoded_len();
    let mut frame = Vec::with_capacity(len.min(COPY_MAX_BYTES) + HEAD_MAX_BYTES);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(len).expect("a reply is at most a few MiB"));
    match reply.reply {
        Some(Reply::Update(update)) if update.len() > COPY_MAX_BYTES => {
            encode_key(UPDATE_FIELD, WireType::LengthDelimited, &mut frame);
            encode_varint(update.len() as u64, &mut frame);
            (frame.into(), Some(update))
        }
        _ => {
            reply.encode(&mut frame).expect("a vector grows");
            (frame.into(), None)
        }
    }
}

/// A copy of this size costs less than a second frame of HTTP/2.
const COPY_MAX_BYTES: usize = 4 << 10;
/// The prefix of gRPC, the key of a field, and its length.
const HEAD_MAX_BYTES: usize = 16;
/// The number of `update` in `SessionReply`.
const UPDATE_FIELD: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pieces_of_a_reply_are_its_usual_encoding() {
        for len in [0, 1, COPY_MAX_BYTES, COPY_MAX_BYTES + 1, 1 << 20] {
            let reply = pb::SessionReply { reply: Some(Reply::Update(vec![7; len].into())) };
            let message = reply.encode_to_vec();
            let (first, shared) = encode(reply);
            assert_eq!(shared.is_some(), len > COPY_MAX_BYTES);
            let expected = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            assert!([first, shared.unwrap_or_default()].concat() == expected, "{len}");
        }
    }
}
