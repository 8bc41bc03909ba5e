//! The stage `authenticate`: finds out who sends a request, and tells the task in headers that only
//! the proxy sets.
//!
//! A request with the same credential header twice gets a 401. A known caller that lists a verified
//! header in `Connection` gets a 400. Verified headers that a client or another proxy sends are
//! removed, also as trailers, and count in `mandoline_proxy_forged_headers`. In the proxy's own
//! values, spaces and other characters that a header does not hold well are percent-encoded.

use std::rc::Rc;

use crate::identity::auth_method::{AuthVerdict, RequestHead, RouteAuth, TokenKeys};
use crate::identity::callers::{Caller, check};
use crate::metrics::counters::CounterId;
use crate::own_responses::proxy_error::ProxyError;
use crate::own_responses::refusals::AuthError;
use crate::stages::incoming_request::{Admitted, Effects, IncomingRequest};

/// Removes identity headers that the client has set itself.
pub(crate) fn strip_forged_headers<E: Effects>(request: &mut IncomingRequest<E>) {
    let verified = &request.setup.config.verified;
    if verified.strip(&mut request.head.headers) {
        request.count(CounterId::ForgedHeaders);
        request.exchange.explain(|draft| {
            draft.add_sentence(
                "it has headers that only the proxy may set, so the proxy removes them",
            );
        });
    }
    if !request.body.is_empty() && verified.has_claims() {
        request.body.strip_trailers(verified);
    }
}

/// Finds out who sends the request.
pub(crate) async fn authenticate<E: Effects>(
    request: &IncomingRequest<E>,
    admitted: &Admitted,
    auth: &RouteAuth,
) -> Result<Option<Rc<Caller>>, ProxyError> {
    request.exchange.explain(|draft| draft.begin_stage("authenticate"));
    let error = match (find_caller(request, auth).await, auth.service()) {
        (Ok(Some(caller)), _) => return Ok(Some(caller)),
        (Ok(None), None) => return Ok(None),
        (_, Some((method, _))) => {
            if let Some(draft) = request.exchange.explanation() {
                let name = &method.name;
                draft.add_sentence(format!(
                    "the service of {name} decides about it, and is not asked now"
                ));
                return Ok(None);
            }
            return ask_service(request, admitted, auth).await.map(Some);
        }
        (Err(error), None) => error,
    };
    Err(refuse(request, error))
}

fn refuse<E: Effects>(request: &IncomingRequest<E>, error: AuthError) -> ProxyError {
    request.count(if error.is_unavailable() {
        CounterId::AuthUnavailable
    } else {
        CounterId::Unauthenticated
    });
    ProxyError::NotAuthenticated(error)
}

async fn find_caller<E: Effects>(
    request: &IncomingRequest<E>,
    auth: &RouteAuth,
) -> Result<Option<Rc<Caller>>, AuthError> {
    let callers = &request.setup.callers;
    let mut failure = match check(auth, &request.head, callers) {
        Ok(caller) => return Ok(caller),
        Err(failure) => failure,
    };
    if failure.keys.is_empty() || request.exchange.explanation().is_some() {
        return Err(failure.error);
    }
    // The issuer may have begun to use a new key. It may even have come since the check, which then
    // must be repeated.
    failure.keys.iter_mut().for_each(TokenKeys::mark_seen);
    if let Ok(caller) = check(auth, &request.head, callers) {
        return Ok(caller);
    }
    let mut is_newer = false;
    for keys in &mut failure.keys {
        is_newer |= keys.wait_for_newer().await;
    }
    if is_newer {
        return check(auth, &request.head, callers).map_err(|failure| failure.error);
    }
    Err(failure.error)
}

/// Lets the route's auth service decide.
async fn ask_service<E: Effects>(
    request: &IncomingRequest<E>,
    admitted: &Admitted,
    auth: &RouteAuth,
) -> Result<Rc<Caller>, ProxyError> {
    let IncomingRequest { head, client, setup, .. } = request;
    let (method, service) = auth.service().expect("the caller has seen the service");
    let mut headers = head.headers.clone();
    // The auth service must not see forged identity headers either.
    setup.config.verified.strip(&mut headers);
    let head = RequestHead {
        method: head.method.clone(),
        target: head.uri.clone(),
        version: head.version,
        headers,
        host: admitted.host.0.clone(),
        is_https: client.is_https(),
        client: client.address(),
    };
    match service.decide(head).await {
        Ok(AuthVerdict::Allowed(accepted)) => {
            Ok(Rc::new(Caller::accepted(method, service.subject.as_ref(), accepted)))
        }
        Ok(AuthVerdict::Denied(response)) => {
            request.count(CounterId::Unauthenticated);
            Err(ProxyError::Denied(response))
        }
        // `decide` has logged why.
        Err(_) => Err(refuse(request, AuthError::NoDecision(method.name.clone()))),
    }
}
