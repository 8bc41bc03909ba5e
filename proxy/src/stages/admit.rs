//! The stage `admit`: finds the route of a request.

use std::rc::Rc;

use http::header::{self, HeaderValue};
use http::request::Parts;
use mandoline::http::rejection::is_grpc;
use mandoline_config_values::units::ByteSize;
use mandoline_distributor::spans::record_request_id;

use crate::config::cors::requested_method;
use crate::config::headers::TemplateValue;
use crate::config::route_table::NoMatch;
use crate::identity::client::Host;
use crate::identity::header_rewrite::{REQUEST_ID, request_id};
use crate::messages::permit::Permit;
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::stages::compression::AcceptedCoding;
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest};
use crate::stages::upgrade::accepted_upgrade;
use crate::workers::{RouteSetup, Worker, WorkerSetup};

/// Finds the route of the request, and checks its upgrade and the length of its body.
pub(crate) fn admit<E: Effects>(
    request: &mut IncomingRequest<E>,
    host: Host,
) -> Result<Box<Admitted>, ProxyError> {
    if let Some(route) = preflight_route(request, &host) {
        enter_route(request, &route, &host);
        let cors = route.options().cors.as_ref().expect("the route was found by it");
        return Err(ProxyError::Preflight(Box::new(
            cors.preflight_response(&request.head.headers),
        )));
    }

    let found = request.setup.route(&request.head, host.as_str());
    request.exchange.explain(|draft| {
        draft.begin_stage("admit");
        draft.route(&request.setup, &request.head, &host, found.as_ref().ok().copied());
    });
    let route = Rc::clone(found.map_err(refusal)?);
    let request_id = enter_route(request, &route, &host);
    let IncomingRequest { worker, setup, head, body, exchange, switch, .. } = &*request;
    let body_bytes = || body_bytes(&route, setup, head);
    exchange.explain(|draft| draft.messages(&route, body_bytes()));

    // An explanation is for clients of any protocol.
    let protocol = if switch.is_some() || exchange.explanation().is_some() {
        accepted_upgrade(head, !body.is_empty(), route.options().upgrades())?
    } else {
        None
    };
    exchange.explain(|draft| draft.upgrade(protocol));
    let upgrade = match protocol {
        Some(protocol) if switch.is_some() => {
            Some((protocol.clone(), tunnel_permit(worker, setup)?))
        }
        _ => None,
    };

    if !body.is_empty()
        && let Some(max_bytes) = body_bytes()
    {
        body.limit_size(max_bytes, &worker.counters)?;
    }

    let accepted = (!route.options().compress.is_empty())
        .then(|| Box::new(AcceptedCoding::of(&head.headers, &route.options().compress)));
    let job = Rc::clone(&route.job);
    Ok(Box::new(Admitted {
        host,
        route,
        job,
        request_id,
        upgrade,
        caller: None,
        accepted,
        cache_key: None,
        session: None,
    }))
}

/// Records the route, and keeps what its headers need for any response. Returns the ID of the
/// request, if the route uses one.
fn enter_route<E: Effects>(
    request: &mut IncomingRequest<E>,
    route: &Rc<RouteSetup>,
    host: &Host,
) -> HeaderValue {
    let id = if route.uses(TemplateValue::RequestId) {
        request_id(&request.head.headers, &mut request.worker.prng.borrow_mut())
    } else {
        HeaderValue::from_static("")
    };
    if let Some(IncomingRequest { exchange, head, .. }) = E::real(request) {
        exchange.set_route(route);
        record_request_id(&exchange.span, || {
            if id.is_empty() { head.headers.get(REQUEST_ID) } else { Some(&id) }
        });
        if route.options().cors.is_some() {
            exchange.origin = head.headers.get(header::ORIGIN).cloned();
        }
        if route.options().response.is_some() {
            exchange.id_and_host = Some(Box::new((id.clone(), host.clone())));
        }
    }
    id
}

/// For a CORS preflight, finds the route of the announced request, if that route has CORS rules.
fn preflight_route<E: Effects>(
    request: &mut IncomingRequest<E>,
    host: &Host,
) -> Option<Rc<RouteSetup>> {
    let wanted = requested_method(&request.head)?;
    let own = std::mem::replace(&mut request.head.method, wanted);
    let found = request.setup.route(&request.head, host.as_str()).ok();
    let found = found.filter(|route| route.options().cors.is_some()).map(Rc::clone);
    request.head.method = own;
    found
}

fn tunnel_permit(worker: &Worker, setup: &WorkerSetup) -> Result<Permit, ProxyError> {
    let permit = Permit::take(&worker.tunnels, setup.config.limits.tunnels);
    if permit.is_none() {
        worker.counters.count(CounterId::TunnelsRefused);
    }
    permit.ok_or(ProxyError::TooManyTunnels)
}

/// Returns the longest allowed request body, if there is a limit. A gRPC stream has none, because
/// it may last as long as both sides like.
fn body_bytes(route: &RouteSetup, setup: &WorkerSetup, head: &Parts) -> Option<u64> {
    let usual = setup.config.limits.body_bytes;
    match route.options().body_bytes {
        Some(ByteSize(max_bytes)) => Some(max_bytes),
        None => (!is_grpc(&head.headers)).then_some(usual),
    }
}

fn refusal(no_match: NoMatch) -> ProxyError {
    match no_match {
        NoMatch::NoRoute => ProxyError::NoRoute,
        NoMatch::Method(methods) => ProxyError::MethodNotRouted(methods),
        NoMatch::Dots => {
            ProxyError::Malformed("the path has a . or .. segment: send the resolved path")
        }
    }
}
