//! Sends an admitted request to the server, with the headers that only the gate may set.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderName};
use http::request::Parts;
use http::{Request, Response, StatusCode, Version};
use hyper::body::{Body as _, Incoming};
use mandoline::http::forwarding::{
    HeldBody, NextHop, asked_upgrade, hold_body, join_cookies, join_lines, prepare_request,
};
use mandoline::http::headers::{COST, OWN_EXPECT, remove_rare};
use mandoline::http::verdict::answer_kind;
use mandoline::key_engine::{ClosingSocket, Conditions, PauseEnd, ServerState};
use mandoline_core::model::answers::AnswerKind;
use mandoline_core::model::user_error::chain;
use mandoline_core::owner::canary::Endpoint;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::gate::admission::{Admission, is_stream, refusal_by};
use crate::gate::config::GateConfig;
use crate::gate::error::GateError;
use crate::gate::head::remove_path_overrides;
use crate::gate::key_headers::{remove_forged, set_key, set_ownership, value};
use crate::gate::reply::{
    Reply, WEBSOCKET, count, cut_error, is_websocket, pass_on_body, pass_on_socket,
};
use crate::gate::request_kind::{POLL_AFTER, RequestKind, RequestKinds};
use crate::gate::server_address::ServerAddress;
use crate::gate::state::LoggedRequest;
use crate::gate::transport::{Reuse, SendError, Transport};
use crate::gate::upload::Upload;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Most responses come sooner, and so spare the cost of watching for all that can end a request.
/// The lease is checked for each response all the same.
const WATCH_AFTER: Duration = Duration::from_millis(50);
/// How long the gate waits for a response that goes to no caller. Until then the server may load or
/// change the key, so the hook has to wait, too.
const ABANDONED_WAIT: Duration = Duration::from_secs(60);
/// How long a request waits for a new server that is rejected because it hangs. Its key returns to
/// the old server only when no request is in flight.
const HUNG_SERVER_WAIT: Duration = Duration::from_secs(1);

/// The client of the server.
pub(super) struct ServerClient {
    is_http2: bool,
    transport: Transport<HeldBody<Upload>>,
    kinds: RequestKinds,
}

impl ServerClient {
    pub(super) fn new(server: &ServerAddress, config: &GateConfig) -> Self {
        Self {
            is_http2: server.is_grpc,
            transport: Transport::new(&server.endpoint, server.is_grpc, Reuse::Always),
            kinds: RequestKinds::new(config),
        }
    }

    /// Carries out a request. If a hook or a next owner waits for its handler, the exchange goes on
    /// after the caller has left, because the handler may do so too.
    pub(super) async fn exchange(
        &self,
        request: Request<Incoming>,
        caller: IpAddr,
        mut admission: Admission,
        mut reply: Reply,
    ) {
        let is_write = !request.method().is_safe();
        let endpoint = Endpoint::new(request.method().as_str(), request.uri().path());
        let logged = LoggedRequest::begin(&admission.state, endpoint);
        let (mut head, body) = request.into_parts();
        let kind = self.kinds.of(&head, !body.is_end_stream());
        let is_socket = asked_upgrade(&head).is_some() && is_websocket(&head.headers);
        self.rewrite(&mut head, !body.is_end_stream(), is_socket, caller, &admission);

        let cut = CancellationToken::new();
        // The server sees the end of a call only when its upload ends, too.
        let is_call = matches!(kind, RequestKind::Call | RequestKind::Subscription);
        let _call = is_call.then(|| cut.clone().drop_guard());
        let mut request = Request::from_parts(head, Upload::new(body, cut.clone()));
        let upgrade = is_socket.then(|| hyper::upgrade::on(&mut request));

        let clock = request.body().clock();
        let mut pending = Box::pin(self.transport.send(hold_body(request)));
        let response = loop {
            match self
                .await_head(&mut pending, kind, is_socket, &cut, &admission, &mut reply)
                .await
                .transpose()
            {
                Some(response) => break response,
                None => match Box::pin(pause_poll(admission, kind)).await {
                    Ok(resumed) => admission = resumed,
                    Err((closing, error)) => {
                        // The server's side closes before the hook can be called.
                        cut.cancel();
                        drop(pending);
                        closing.key_use.abandon();
                        return drop(reply.send(Err(error)));
                    }
                },
            }
        };
        drop(pending);
        let latency = clock.elapsed();
        let response = match response {
            Ok(response) => {
                logged.note_head();
                if let Some(session) = admission.new_session {
                    session.protect(&admission.permit.slicelet, response.headers());
                }
                admission.check_mark(response, is_write).await
            }
            Err(error) => Err(error),
        };
        if let Some(latency) = latency {
            report_outcome(&admission, kind, response.as_ref(), latency);
        }
        match response {
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                Box::pin(pass_on_socket(response, upgrade, admission, reply)).await;
            }
            Ok(response) => pass_on_body(response, kind, admission, reply).await,
            Err(error) => {
                count(&admission, None);
                drop(reply.send(Err(error)));
            }
        }
    }

    /// Waits for the head of the server's response. If the key is lost meanwhile, the caller gets
    /// its error at once, and `reply` is replaced by a closed channel. `cut` ends the upload.
    /// Returns `None` if the request has to pause.
    async fn await_head(
        &self,
        pending_response: &mut (impl Future<Output = Result<Response<Incoming>, SendError>> + Unpin),
        kind: RequestKind,
        is_socket: bool,
        cut: &CancellationToken,
        admission: &Admission,
        reply: &mut Reply,
    ) -> Result<Option<Response<Incoming>>, GateError> {
        let may_repeat =
            kind == RequestKind::Get && self.kinds.repeats_gets && admission.is_exclusive;
        let is_subscription = kind == RequestKind::Subscription;
        let poll_given_up = async {
            sleep(POLL_AFTER).await;
            admission.leaving_responsive_server().await;
        };
        let caller_gone = async {
            reply.closed().await;
            if !is_subscription && !admission.is_unwatched() {
                sleep(ABANDONED_WAIT).await;
            }
        };
        let is_on_trial = admission.state.is_on_trial.load(Ordering::Relaxed);
        let has_hung = async {
            sleep(HUNG_SERVER_WAIT).await;
            admission.state.has_hung.cancelled().await;
        };
        let prompt_response = timeout(WATCH_AFTER, &mut *pending_response).await;
        let response = async {
            match prompt_response {
                Ok(response) => response,
                Err(_) => (&mut *pending_response).await,
            }
        };
        let late_response = tokio::select! {
            biased;
            response = response => {
                let response = response.map_err(|error| self.failure(&error, kind, admission))?;
                admission.state.note_response();
                if admission.may_respond() {
                    return Ok(Some(response));
                }
                Some(response)
            }
            () = poll_given_up, if may_repeat => None,
            () = admission.permit.leaving(), if is_subscription => None,
            () = admission.permit.overdue() => None,
            () = has_hung, if is_on_trial => None,
            () = caller_gone => None,
        };

        let Conditions { server, has_server_ended, .. } = admission.state.task.conditions();
        let is_void = admission.is_void() && !has_server_ended;
        let is_open_poll =
            (may_repeat || is_subscription) && late_response.is_none() && !reply.is_closed();
        if is_open_poll && admission.has_store() && !is_void && server == ServerState::Responsive {
            return Ok(None);
        }

        let is_handshake =
            is_socket || is_subscription || late_response.as_ref().is_some_and(is_stream);
        if is_handshake && (!reply.is_closed() || admission.is_orphan()) {
            admission.undo_handshake();
        }
        cut.cancel();
        if is_subscription {
            admission.abandon();
            return Err(GateError::SubscriptionEnded);
        }
        if may_repeat && server == ServerState::Responsive {
            admission.abandon();
            return Err(if is_void { admission.void_error() } else { admission.refusal().into() });
        }

        // The end of a server may show before the break of its connections.
        let error = if has_server_ended { self.broken(kind) } else { cut_error(admission) };
        if std::mem::replace(reply, oneshot::channel().0).send(Err(error)).is_ok() {
            admission.note_cut();
        }
        // The hook saves nothing for a lost key, so there is time to let its handler finish before
        // the key is evicted.
        let late_response = match late_response {
            None if !admission.may_respond() => {
                timeout(ABANDONED_WAIT, pending_response).await.ok().and_then(Result::ok)
            }
            late_response => late_response,
        };
        late_response.map(Some).ok_or(GateError::Cut).inspect_err(|_| admission.abandon())
    }

    fn rewrite(
        &self,
        head: &mut Parts,
        has_body: bool,
        is_socket: bool,
        caller: IpAddr,
        admission: &Admission,
    ) {
        join_cookies(head);
        let upgrade = is_socket.then_some(&WEBSOCKET);
        let next = if self.is_http2 { NextHop::Http2 } else { NextHop::Http1(upgrade) };
        prepare_request(head, has_body, next);

        let Parts { headers, version, .. } = head;
        // Trailers could carry the gate's headers. Without this header, HTTP/1.1 sends none.
        remove_rare(headers, &header::TRAILER);
        // Without `Expect` the body is read at once, and that makes hyper ask the caller for it.
        if remove_rare(headers, &OWN_EXPECT).is_some()
            || self.is_http2
            || *version != Version::HTTP_11
        {
            headers.remove(header::EXPECT);
        }
        if admission.has_hook() {
            remove_path_overrides(headers);
        }
        set_trusted_headers(headers, caller, admission);
        *version = Version::HTTP_11;
    }

    fn failure(&self, error: &SendError, kind: RequestKind, admission: &Admission) -> GateError {
        debug!(key = %admission.key, error = chain(error), "Server gave no response");
        match error {
            SendError::Connect(_) => GateError::Unreachable(admission.permit.slicelet.generation()),
            SendError::Invalid(_) => GateError::InvalidResponse,
            SendError::Broken(_) => self.broken(kind),
        }
    }

    /// Returns the error for a server that broke off. Callers may repeat only a `Broken` request.
    fn broken(&self, kind: RequestKind) -> GateError {
        let is_once = kind == RequestKind::Get && !self.kinds.repeats_gets;
        if is_once { GateError::InvalidResponse } else { GateError::Broken }
    }
}

/// Pauses a long poll or a subscription as a socket is paused, in a gate with a store. A server may
/// take its end for that of a player, and the row must not get the room without that player.
/// Returns the caller's error unless the key stays.
async fn pause_poll(
    admission: Admission,
    kind: RequestKind,
) -> Result<Admission, (ClosingSocket, GateError)> {
    let (key, state) = (admission.key, Arc::clone(&admission.state));
    let closing = match admission.pause().await {
        PauseEnd::Resumed(admission) => return Ok(admission),
        PauseEnd::Closing(closing) => closing,
    };
    let error = match state.task.slicelet() {
        _ if kind == RequestKind::Subscription => GateError::SubscriptionEnded,
        Some(slicelet) => refusal_by(&slicelet, key).into(),
        None => GateError::Cut,
    };
    Err((closing, error))
}

/// Sets the headers that the server relies on, and removes a caller's forgeries of them.
fn set_trusted_headers(headers: &mut HeaderMap, caller: IpAddr, admission: &Admission) {
    remove_forged(headers);
    set_ownership(headers, admission.permit.guard.since(), admission.permit.guard.fencing_token());
    if let Some(key) = &admission.key_bytes {
        set_key(headers, key);
    }
    if let Some(key) = &admission.new_key {
        key.add_to(headers);
    }
    // Servers trust this header from loopback, and some read only one of its lines.
    headers.append(FORWARDED_FOR, value(caller.to_canonical()));
    join_lines(headers, FORWARDED_FOR, ", ");
}

/// Records the server's response for the balancer. The gate's own refusals say nothing about it.
fn report_outcome(
    admission: &Admission,
    request: RequestKind,
    response: Result<&Response<Incoming>, &GateError>,
    latency: Duration,
) {
    let may_time = request != RequestKind::Subscription;
    let kind = match response {
        Ok(response) => answer_kind(response, may_time && !response.headers().contains_key(COST)),
        Err(GateError::Broken | GateError::InvalidResponse | GateError::Unproven(_)) => {
            Some(AnswerKind::Failed)
        }
        Err(_) => None,
    };
    let Some(kind) = kind else { return };
    admission.state.note_outcome(admission.key, kind.is_failure());
    admission.permit.slicelet.note_answer(admission.key, latency, kind);
}
