//! Sends a request to one task or gateway, and classifies a failure for the retry loop.

use std::error::Error;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use h2::Reason;
use http::header::HeaderValue;
use http::request::Parts;
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri};
use http_body::Body;
use hyper_util::client::legacy;
use mandoline_core::caller::retry::Idempotence;
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::Address;
use tokio::time::sleep;
use tower::{Service, ServiceExt};
use tracing::debug;

use crate::clerk::Clerk;
use crate::gateways::Region;
use crate::http::connect::DemandsTls;
use crate::http::grpc_timeout;
use crate::http::headers::{HOPS, LOAD, SPILL, has_request_id, hops, is_broken};
use crate::http::http2::NotConnected;
use crate::http::rejection::Rejection;
use crate::http::replay::{BodyBuffer, BoxError, ReplayBody};
use crate::http::route::error::RouteError;
use crate::http::route::{Idempotent, NextTask, Routing, ToGateway, ToTask};
use crate::http::verdict::verdict;
use crate::replica_choice::Verdict;
use crate::retry::Refusal;
use crate::spill::Utilisation;

/// The reason why one attempt failed.
pub(super) enum SendError {
    /// The task rejected the request, and has done nothing.
    Refused(Refusal),
    /// The request reached no task.
    Unreached(RouteError),
    /// The leader declared the task lost before it answered.
    Lost(RouteError),
    /// The exchange broke, and the request may have had an effect.
    BrokeOff(RouteError),
    /// No retry is possible.
    Final(RouteError),
}

/// A request with all its attempts.
pub(super) struct RoutedRequest<'a, S, B> {
    pub(super) routing: &'a Routing,
    pub(super) client: S,
    pub(super) key: SliceKey,
    pub(super) head: Parts,
    pub(super) body: BodyBuffer<B>,
}

impl<S, B, R> RoutedRequest<'_, S, B>
where
    S: Service<Request<ReplayBody<B>>, Response = Response<R>> + Clone,
    S::Error: Into<BoxError>,
    B: Body<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    /// Sends the request to a task.
    // Takes `&mut`, because the client need not be `Sync`.
    pub(super) async fn send_to_task(
        &mut self,
        task: NextTask,
        is_idempotent: bool,
    ) -> Result<Response<R>, SendError> {
        let NextTask { to, mut call, receipt, is_spilled, demands_tls } = task;
        let mut request = self.task_request(&to, is_spilled)?;
        if demands_tls {
            request.extensions_mut().insert(DemandsTls);
        }
        if let (Some(call), Some(limit)) = (&mut call, grpc_timeout::of(&self.head.headers)) {
            call.set_timeout(limit);
        }

        let client = self.client.clone();
        let mut sending = pin!(async { client.oneshot(request).await.map_err(S::Error::into) });
        let result = tokio::select! {
            biased;
            result = &mut sending => result,
            () = wait_until_gone(self.routing.clerk(), &to) => {
                if is_idempotent && self.body.rewind() {
                    let source = "the task was declared lost before it answered".into();
                    return Err(SendError::Lost(RouteError::Task { address: to.address, source }));
                }
                sending.await
            }
        };

        match result {
            Ok(response) => {
                if let Some(utilisation) = load_header(&response) {
                    if let Some(call) = &call {
                        call.record_served(utilisation.requests);
                    }
                    if let Some(receipt) = receipt {
                        self.routing.clerk().record_utilisation(receipt, utilisation);
                    }
                }
                if let Some(call) = call
                    && Rejection::read(&response).is_none()
                {
                    call.finish(verdict(&response));
                }

                if is_broken(&response) && is_idempotent && self.body.rewind() {
                    let source = "the server behind its gate broke off".into();
                    return Err(SendError::BrokeOff(RouteError::Task {
                        address: to.address,
                        source,
                    }));
                }
                let Some(refusal) = self.rewind_if_refused(&response) else { return Ok(response) };
                debug!(key = %self.key, task = %to.address, ?refusal, "Request was not taken");
                Err(SendError::Refused(refusal))
            }
            Err(error) => {
                if let Some(call) = call
                    && !is_caller_error(&*error)
                {
                    if is_unreached(&*error) {
                        call.finish_unreached();
                    } else {
                        call.finish(Verdict::Failed);
                    }
                }
                Err(self.rewind_after_error(to.address, error))
            }
        }
    }

    /// Sends the request to a gateway of the key's region, or to the next one if that is
    /// unreachable. The gateway may forward it once more, to its task.
    pub(super) async fn send_to_gateway(
        &mut self,
        region: &Region,
        generation: Generation,
    ) -> Result<Response<R>, SendError> {
        if hops(&self.head.headers).is_some_and(|left| left < 2) {
            return Err(SendError::Final(RouteError::Crossed {
                region: region.clone(),
                generation,
            }));
        }

        let gateways =
            self.routing.0.gateways.as_ref().expect("a route through a gateway has gateways");
        let mut tried = Vec::new();
        while let Some(gateway) = gateways.next(region, self.key, &tried) {
            let mut request = self.request(&gateway.address)?;
            request.headers_mut().insert(HOPS, HeaderValue::from_static("1"));
            request.extensions_mut().insert(ToGateway(gateway.clone()));
            let error: BoxError = match self.client.clone().oneshot(request).await {
                Ok(response) => {
                    gateways.answered(&gateway);
                    return match self.rewind_if_refused(&response) {
                        None => Ok(response),
                        // The gateway has our assignment, and still does not consider itself a
                        // gateway of the region.
                        Some(Refusal::NotOwner(known)) if known == generation => {
                            Err(SendError::Final(RouteError::Astray(gateway)))
                        }
                        Some(refusal) => Err(SendError::Refused(refusal)),
                    };
                }
                Err(error) => error.into(),
            };
            if !is_unreached(&*error) {
                return Err(self.rewind_after_error(gateway.address, error));
            }
            gateways.failed(&gateway, &*error);
            tried.push(gateway.address);
            if !self.body.rewind() {
                break;
            }
        }
        gateways.lost();
        Err(SendError::Final(RouteError::Lost(region.clone())))
    }

    /// Starts an attempt, with the headers for the last hop.
    fn task_request(
        &mut self,
        to: &ToTask,
        is_spilled: bool,
    ) -> Result<Request<ReplayBody<B>>, SendError> {
        let mut request = self.request(&to.address)?;
        if let Some(left) = request.headers_mut().get_mut(HOPS) {
            *left = HeaderValue::from_static("0");
        }
        if is_spilled {
            let generation = HeaderValue::try_from(to.generation.to_string());
            let generation = generation.expect("a generation is two numbers and a dot");
            request.headers_mut().insert(SPILL, generation);
        }
        request.extensions_mut().insert(to.clone());
        Ok(request)
    }

    fn request(&mut self, address: &Address) -> Result<Request<ReplayBody<B>>, SendError> {
        let mut request = Request::from_parts(self.head.clone(), self.body.start_attempt());
        set_destination(&mut request, address).map_err(SendError::Final)?;
        Ok(request)
    }

    /// Returns the refusal in a response, if the body could be rewound for another attempt.
    fn rewind_if_refused(&mut self, response: &Response<R>) -> Option<Refusal> {
        let refusal = Rejection::read(response)?;
        if self.body.rewind() { Some(refusal) } else { None }
    }

    /// Returns in which jobs the request may take effect twice.
    pub(super) fn idempotence(&self) -> Idempotence {
        let Parts { method, extensions, .. } = &self.head;
        if extensions.get::<Idempotent>().is_some() || self.has_trusted_id() {
            return Idempotence::Always;
        }
        Idempotence::of_method(method.as_str())
    }

    /// Returns true if the request has an id, and the user has said that the tasks remember ids.
    pub(super) fn has_trusted_id(&self) -> bool {
        self.routing.0.trusts_request_ids && has_request_id(&self.head.headers)
    }

    /// Classifies an error. It is final if the body cannot be rewound.
    fn rewind_after_error(&mut self, address: Address, source: BoxError) -> SendError {
        let unreached = is_unreached(&*source);
        debug!(key = %self.key, %address, error = %source, unreached, "No answer");
        let error = RouteError::Task { address, source };
        if !self.body.rewind() {
            SendError::Final(error)
        } else if unreached {
            SendError::Unreached(error)
        } else {
            SendError::BrokeOff(error)
        }
    }
}

/// The delay before the first check if the task still exists. Nearly all responses come sooner, and
/// need no check.
const LIVENESS_CHECK_AFTER: Duration = Duration::from_millis(100);

/// Waits until a task is no longer part of the job: it has left, or the leader declared it lost.
pub(crate) async fn wait_until_gone(clerk: &Clerk, to: &ToTask) {
    sleep(LIVENESS_CHECK_AFTER).await;
    let mut changes = clerk.changes();
    loop {
        let is_gone = changes.borrow_and_update().as_ref().is_some_and(|newest| {
            newest.generation >= to.generation && !newest.tasks.contains_key(&to.session)
        });
        if is_gone {
            return;
        }
        if changes.changed().await.is_err() {
            return pending().await; // no more changes
        }
    }
}

/// Sets the address of a request.
fn set_destination<B>(request: &mut Request<B>, address: &Address) -> Result<(), RouteError> {
    let none = || RouteError::Address(address.clone());
    let authority: Authority = address.as_str().parse().map_err(|_| none())?;
    let mut parts = std::mem::take(request.uri_mut()).into_parts();
    parts.scheme.get_or_insert(Scheme::HTTP);
    parts.authority = Some(authority);
    parts.path_and_query.get_or_insert_with(|| http::uri::PathAndQuery::from_static("/"));
    *request.uri_mut() = Uri::from_parts(parts).map_err(|_| none())?;
    Ok(())
}

/// Parses a task's load from its response. An invalid one counts as missing.
fn load_header<R>(response: &Response<R>) -> Option<Utilisation> {
    response.headers().get(LOAD)?.to_str().ok()?.parse().ok()
}

/// Returns true if the caller itself broke the request off, such as in the middle of its body.
fn is_caller_error(error: &(dyn Error + 'static)) -> bool {
    causes(error).filter_map(<dyn Error>::downcast_ref).any(hyper::Error::is_user)
}

/// Returns true if the request reached no task. Either no connection was accepted, or it closed
/// before the task took the request, as connections of a leaving task do.
fn is_unreached(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(|error| {
        error.is::<tonic::ConnectError>()
            || error.is::<NotConnected>()
            || error.downcast_ref::<legacy::Error>().is_some_and(legacy::Error::is_connect)
            || error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
            || error.downcast_ref::<h2::Error>().is_some_and(is_unprocessed)
    })
}

/// Returns true if an HTTP/2 server guarantees that it has not processed a request (RFC 9113, 8.7).
/// `h2` fails a stream with the server's GOAWAY only if the stream is beyond the last one that the
/// server took. REFUSED_STREAM does not count, because hyper also sends it for a handler that has
/// run, if the handler's own call was refused.
fn is_unprocessed(error: &h2::Error) -> bool {
    error.is_go_away() && error.is_remote() && error.reason() == Some(Reason::NO_ERROR)
}

/// Returns an error and all its causes.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}
