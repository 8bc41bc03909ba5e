//! Authenticates the caller of a request, and writes the headers that name the caller to the task.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use mandoline::http::headers::lists;
use mandoline_core::model::key_source::KeyError;
use mandoline_core::model::name::JobName;
use mandoline_identity::token::{Claims, LIFETIME, TokenError};
use serde_json::Value;
use tokio::time::Instant;
use tracing::debug;

use crate::identity::auth_method::{AcceptedHead, AuthMethod, Proof, RouteAuth, TokenKeys};
use crate::identity::header_rewrite::encoded;
use crate::messages::verified_headers::{ASSERTION, AUTH, SUBJECT, VerifiedHeaders};
use crate::own_responses::proxy_error::ProxyError;
use crate::own_responses::refusals::AuthError;

/// The reason to reject a request.
pub(crate) struct CheckError {
    pub(crate) error: AuthError,
    /// The key sets whose refresh may change the result.
    pub(crate) keys: Vec<TokenKeys>,
}

/// Checks a request by the methods that its route accepts, without waiting. A service is asked
/// elsewhere.
pub(crate) fn check(
    auth: &RouteAuth,
    head: &Parts,
    callers: &KnownCallers,
) -> Result<Option<Rc<Caller>>, CheckError> {
    let mut best_error = None;
    let mut keys = Vec::new();
    for method in auth.methods.iter().filter(|method| !is_service(method)) {
        let found = match method.from.find(head) {
            Ok(None) => continue,
            Ok(Some(credential)) => callers.find(method, &credential),
            Err(KeyError::Twice) => Err(AuthError::Twice(method.name.clone())),
            Err(_) => Err(AuthError::Token(method.name.clone(), TokenError::Malformed)),
        };
        match found {
            Ok(caller) => return Ok(Some(caller)),
            Err(error) => {
                if let Some(token_keys) = outdated_keys(method, &error) {
                    keys.push(token_keys.clone());
                }
                best_error = Some(more_specific(best_error, error));
            }
        }
    }
    match best_error {
        Some(error) => Err(CheckError { error, keys }),
        None if auth.allows_anonymous => Ok(None),
        None => Err(CheckError { error: missing(auth), keys }),
    }
}

fn is_service(method: &Arc<AuthMethod>) -> bool {
    matches!(method.proof, Proof::Service(_))
}

fn missing(auth: &RouteAuth) -> AuthError {
    let is_token = |method: &Arc<AuthMethod>| matches!(method.proof, Proof::Token(..));
    let proofs = auth.methods.iter().filter(|method| !is_service(method));
    let proofs = proofs.map(|method| {
        let what = if is_token(method) { "a token" } else { "an API key" };
        format!("{what} in {}", method.from)
    });
    let proofs = proofs.collect::<Vec<String>>().join(", or ").into();
    AuthError::Missing { proofs, accepts_token: auth.methods.iter().any(is_token) }
}

/// Chooses between the reasons of two methods. An error about an unknown key is less specific than
/// other errors.
fn more_specific(known: Option<AuthError>, next: AuthError) -> AuthError {
    let is_vague = |error: &AuthError| {
        matches!(error, AuthError::Token(_, TokenError::UnknownKey) | AuthError::ApiKey(_))
    };
    known.filter(|known| !is_vague(known) || is_vague(&next)).unwrap_or(next)
}

/// An authenticated caller.
pub(crate) struct Caller {
    method: Arc<AuthMethod>,
    claims: Claims,
    /// The latest assertion, for reuse.
    assertion: RefCell<Option<SignedAssertion>>,
    /// The cookies that an auth service gives to the client.
    cookies: Vec<HeaderValue>,
    /// The headers that an auth service keeps from the task.
    removed: Vec<HeaderName>,
}

/// A token that tells the tasks of one job who the caller is.
struct SignedAssertion {
    job: JobName,
    value: HeaderValue,
    signed_at: Instant,
}

impl Caller {
    fn new(method: &Arc<AuthMethod>, claims: Claims) -> Self {
        debug!(method = %method.name, "Caller authenticated");
        let method = Arc::clone(method);
        let assertion = RefCell::default();
        Self { method, claims, assertion, cookies: Vec::new(), removed: Vec::new() }
    }

    /// Creates the caller that an auth service has accepted. The headers of the service's response
    /// are the claims.
    pub(crate) fn accepted(
        method: &Arc<AuthMethod>,
        subject: Option<&HeaderName>,
        accepted: AcceptedHead,
    ) -> Self {
        let AcceptedHead { headers, cookies, removed } = accepted;
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let mut claims: Claims = headers
            .keys()
            .map(|name| {
                let lines: Vec<String> = headers.get_all(name).iter().map(text).collect();
                (name.as_str().to_owned(), lines.join(",").into())
            })
            .collect();
        claims.remove("sub");
        if let Some(subject) = subject.and_then(|name| headers.get(name)) {
            claims.insert("sub".to_owned(), text(subject).into());
        }
        Self { cookies, removed, ..Self::new(method, claims) }
    }

    /// Adds the cookies of the auth service to a response.
    pub(crate) fn set_cookies(&self, response: &mut HeaderMap) {
        for cookie in &self.cookies {
            response.append(header::SET_COOKIE, cookie.clone());
        }
    }

    /// Returns a claim. The names of headers have no letter case.
    fn claim(&self, name: &str) -> Option<&Value> {
        if is_service(&self.method) {
            self.claims.get(&*name.to_ascii_lowercase())
        } else {
            self.claims.get(name)
        }
    }

    /// Returns the claim `sub`, for explanations.
    pub(crate) fn subject(&self) -> &str {
        self.claims.get("sub").and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the name of the method that accepted it.
    pub(crate) fn method(&self) -> &str {
        &self.method.name
    }

    /// Writes the headers that a script, a key and the task may read, and removes those that an
    /// auth service keeps from them.
    pub(crate) fn set_headers(
        &self,
        verified: &VerifiedHeaders,
        headers: &mut HeaderMap,
    ) -> Result<(), ProxyError> {
        // `Connection` names headers that end here, and the client must not remove these.
        if headers.contains_key(header::CONNECTION)
            && verified
                .names()
                .any(|name| lists(headers.get_all(header::CONNECTION), name.as_str()))
        {
            return Err(ProxyError::Malformed(
                "Connection names a header that only the proxy may set: leave it out",
            ));
        }
        for name in &self.removed {
            headers.remove(name);
        }
        if !self.subject().is_empty() {
            headers.insert(SUBJECT, encoded(self.subject().as_bytes()));
        }
        headers.insert(AUTH, encoded(self.method.name.as_bytes()));
        for (claim, name) in verified.claims() {
            if let Some(value) = self.claim(claim).and_then(claim_text) {
                headers.insert(name.clone(), value);
            }
        }
        Ok(())
    }

    /// Adds the assertion for the service of a job, if the proxy has a key to sign it.
    pub(crate) fn set_assertion(
        &self,
        verified: &VerifiedHeaders,
        job: &JobName,
        headers: &mut HeaderMap,
    ) {
        let Some(signer) = verified.signer() else { return };
        let mut latest = self.assertion.borrow_mut();
        if let Some(signed) = &*latest
            && signed.job == *job
            && signed.signed_at.elapsed() < LIFETIME / 2
        {
            headers.insert(ASSERTION, signed.value.clone());
            return;
        }

        let claims = self.assertion_claims(verified, job);
        let assertion =
            HeaderValue::try_from(signer.sign(claims)).expect("a token is visible text");
        headers.insert(ASSERTION, assertion.clone());
        *latest =
            Some(SignedAssertion { job: job.clone(), value: assertion, signed_at: Instant::now() });
    }

    /// Returns the claims of an assertion for the tasks of `job`.
    fn assertion_claims(&self, verified: &VerifiedHeaders, job: &JobName) -> Claims {
        let mut claims = Claims::new();
        let named = verified.claims().iter().map(|(claim, _)| &**claim).chain(["sub"]);
        for claim in named {
            if let Some(value) = self.claim(claim) {
                claims.insert(claim.to_owned(), value.clone());
            }
        }
        for (claim, value) in [("iss", ISSUER), ("aud", job.as_str()), ("auth", &*self.method.name)]
        {
            claims.insert(claim.to_owned(), value.into());
        }
        claims
    }
}

/// The issuer of assertions.
const ISSUER: &str = "mandoline";

/// Writes a claim for a header: text as it is, a list with commas, everything else as JSON.
fn claim_text(value: &Value) -> Option<HeaderValue> {
    fn text(value: &Value) -> Cow<'_, str> {
        match value {
            Value::String(text) => Cow::Borrowed(&**text),
            other => Cow::Owned(other.to_string()),
        }
    }
    match value {
        Value::Null => None,
        Value::Array(all) => {
            let all = all.iter().map(|one| encoded(text(one).as_bytes()));
            // A comma in a name must not make two names of it.
            let all: Vec<String> =
                all.filter_map(|one| Some(one.to_str().ok()?.replace(',', "%2C"))).collect();
            HeaderValue::try_from(all.join(",")).ok()
        }
        one => Some(encoded(text(one).as_bytes())),
    }
}

/// A cache of recently authenticated callers. Checking a signature costs more than forwarding a
/// request.
#[derive(Default)]
pub(crate) struct KnownCallers(RefCell<HashMap<Credential, (Rc<Caller>, Instant)>>);

/// The name of an auth method, and the token or API key that a client has sent for it.
type Credential = (Arc<str>, Box<[u8]>);

/// The most callers to remember. Each takes a few kilobytes, and all of them are forgotten when
/// there are more.
const CALLERS_MAX: usize = 8192;
/// The longest credential to remember.
const CREDENTIAL_MAX_BYTES: usize = 4096;
/// How long a proof counts without a new check. A token may expire in the meantime, or its key may
/// be withdrawn.
const CALLER_TTL: Duration = Duration::from_secs(10);

impl KnownCallers {
    fn find(&self, method: &Arc<AuthMethod>, credential: &[u8]) -> Result<Rc<Caller>, AuthError> {
        let key = (Arc::clone(&method.name), credential.into());
        let mut known = self.0.borrow_mut();
        if let Some((caller, checked_at)) = known.get(&key)
            && checked_at.elapsed() < CALLER_TTL
        {
            return Ok(Rc::clone(caller));
        }
        let caller = Rc::new(Caller::new(method, check_proof(method, credential)?));
        if credential.len() <= CREDENTIAL_MAX_BYTES {
            if known.len() >= CALLERS_MAX {
                known.clear();
            }
            known.insert(key, (Rc::clone(&caller), Instant::now()));
        }
        Ok(caller)
    }
}

fn check_proof(method: &AuthMethod, credential: &[u8]) -> Result<Claims, AuthError> {
    let name = || method.name.clone();
    match &method.proof {
        Proof::ApiKey(keys) => {
            let holder = keys.holder(credential).ok_or_else(|| AuthError::ApiKey(name()))?;
            Ok([("sub".to_owned(), holder.into())].into_iter().collect())
        }
        Proof::Token(rules, keys) => {
            let current = keys.current().ok_or_else(|| AuthError::NoKeys(name()))?;
            let token = std::str::from_utf8(credential).unwrap_or_default();
            rules.check(token, &current).map_err(|why| AuthError::Token(name(), why))
        }
        Proof::Service(_) => unreachable!("`check` leaves services out"),
    }
}

/// Returns the keys that a method has used, if newer ones may change its result.
fn outdated_keys<'a>(method: &'a AuthMethod, error: &AuthError) -> Option<&'a TokenKeys> {
    let Proof::Token(_, keys) = &method.proof else { return None };
    let is_outdated =
        matches!(error, AuthError::NoKeys(_) | AuthError::Token(_, TokenError::UnknownKey));
    is_outdated.then_some(keys)
}
