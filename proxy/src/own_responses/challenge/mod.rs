//! Asks suspicious clients for a proof of work, and gives them a pass for it.
//!
//! Browsers get a page, and other clients JSON. Both send the proof in a header, and get the pass
//! as a cookie.
//!
//! A pass belongs to the client's network and `User-Agent`. So browsers behind one address are each
//! asked once, and a script there that copies both a pass and its `User-Agent` gets in. The page
//! tells visitors without JavaScript or cookies what to turn on, and asks those who sent a form to
//! send it again.

mod page;

use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};
use mandoline_shield::challenge::{ANSWERS, Challenge};
use mandoline_shield::client_hash::ClientParts;
use serde_json::json;

use crate::own_responses::refusals::{ChallengeReason, ChallengeResponse, ReadyResponse};

/// The header with a proof of work.
const PROOF: HeaderName = HeaderName::from_static("mandoline-proof");
/// The cookie with a pass.
const PASS: &str = "mandoline-pass";

/// Answers a request that brings a proof, whatever its path is.
pub(crate) fn answer_proof(
    challenge: &Challenge,
    (head, client): (&Parts, IpAddr),
    is_https: bool,
) -> Option<ChallengeResponse> {
    let proof = head.headers.get(PROOF)?.to_str().unwrap_or_default();
    let pass = match challenge.pass(proof, &identity(head, client), now()) {
        Ok(pass) => pass,
        Err(error) => return Some(ask(challenge, (head, client), ChallengeReason::Proof(error))),
    };
    // The page sends its proof twice, to see whether the browser keeps the cookie.
    if has_pass(challenge, (head, client)) {
        return Some(build_response(
            ChallengeReason::Solved,
            StatusCode::NO_CONTENT,
            HeaderMap::new(),
            "",
        ));
    }
    // Also sent when another site leads here by a form, as after a payment, or shows the page in a
    // frame.
    let scope = if is_https { "; SameSite=None; Secure; Partitioned" } else { "; SameSite=Lax" };
    let seconds = challenge.lifetime().as_secs();
    let cookie = format!("{PASS}={pass}; Path=/; Max-Age={seconds}; HttpOnly{scope}");
    let cookie = HeaderValue::try_from(cookie).expect("a pass is visible text");
    let headers = [(header::SET_COOKIE, cookie)].into_iter().collect();
    Some(build_response(ChallengeReason::Solved, StatusCode::CREATED, headers, ""))
}

/// Returns true if a request has a pass of its client.
pub(crate) fn has_pass(challenge: &Challenge, (head, client): (&Parts, IpAddr)) -> bool {
    let lines = head.headers.get_all(header::COOKIE).iter();
    let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let passes = cookies.filter_map(|cookie| {
        let value = cookie.trim_ascii().strip_prefix(PASS.as_bytes())?.strip_prefix(b"=")?;
        std::str::from_utf8(value).ok()
    });
    // The browser may have several, from other parts of the site.
    let mut passes = passes.take(PASSES_MAX).peekable();
    if passes.peek().is_none() {
        return false;
    }
    let identity = identity(head, client);
    let now = now();
    passes.any(|pass| challenge.admits(pass, &identity, now))
}

/// The most passes to look at in a request.
const PASSES_MAX: usize = 4;

/// Returns the response that asks for a proof of work.
pub(crate) fn ask(
    challenge: &Challenge,
    (head, client): (&Parts, IpAddr),
    reason: ChallengeReason,
) -> ChallengeResponse {
    let text = challenge.issue(&identity(head, client), now());
    let bound = challenge.bound();
    let mut headers = HeaderMap::new();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let body = if takes_pages(&head.headers) {
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        headers.insert(header::CONTENT_TYPE, html);
        headers.insert(header::CONTENT_SECURITY_POLICY, page::policy());
        let is_form = !matches!(head.method, Method::GET | Method::HEAD);
        page::page(&text, bound, ANSWERS, is_form)
    } else {
        let json = HeaderValue::from_static("application/problem+json");
        headers.insert(header::CONTENT_TYPE, json);
        let problem = json!({
            "title": "Proof of work needed",
            "status": 403,
            "detail": reason.advice(),
            "challenge": text,
            "bound": bound,
            "answers": ANSWERS,
        });
        format!("{problem}\n")
    };
    build_response(reason, StatusCode::FORBIDDEN, headers, &body)
}

fn build_response(
    reason: ChallengeReason,
    status: StatusCode,
    headers: HeaderMap,
    body: &str,
) -> ChallengeResponse {
    let body = body.to_owned().into();
    ChallengeResponse { reason, response: ReadyResponse { status, headers, body } }
}

/// Returns true for a browser that wants a page, and not a part of one.
fn takes_pages(headers: &HeaderMap) -> bool {
    let mut accepted = headers.get_all(header::ACCEPT).iter();
    accepted.any(|line| line.to_str().is_ok_and(|line| line.contains("text/html")))
}

/// Returns what a pass is bound to: the client's network and browser. A client may take any address
/// of its network.
fn identity(head: &Parts, client: IpAddr) -> Vec<u8> {
    let mut identity = Vec::new();
    identity.add_network(client, 32, 64);
    identity.add(head.headers.get(header::USER_AGENT).map_or(&[][..], HeaderValue::as_bytes));
    identity
}

/// Returns the seconds since 1970.
fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}
