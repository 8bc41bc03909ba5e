//! The first request of a session: the proxy makes the cookie that is its key, so that the second
//! request has the same one.

use std::net::Ipv4Addr;

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Uri};
use mandoline::http::headers::lists;
use mandoline::http::key::KeyInput;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_source::KeyError;
use mandoline_core::model::sticky::choose_new_key;
use mandoline_upstream::session_cookie::{NEW_SESSION, SessionCookie};
use tokio::time::Instant;

use crate::workers::WorkerJob;

/// A session that begins with this request.
pub(crate) struct NewSession {
    name: Box<str>,
    /// `None` if the client may have a cookie that its browser has left out of this request.
    set_cookie: Option<HeaderValue>,
}

impl NewSession {
    /// Adds a new cookie to a request that has none. The task sees it as if the client had sent it.
    /// `host` is the one that the client has asked for.
    pub(crate) fn begin(
        cookie: &SessionCookie,
        job: &WorkerJob,
        head: &mut Parts,
        host: &HeaderValue,
        is_https: bool,
    ) -> Option<Self> {
        let known = cookie.key().bytes_in(&KeyInput { head, host: None, client: None, body: None });
        if !matches!(known, Err(KeyError::NoKey | KeyError::Empty)) {
            return None;
        }
        let value = new_value(job);
        head.headers.insert(NEW_SESSION, HeaderValue::from_static("1"));

        // The first cookie of a name counts.
        let mut pairs = format!("{}={value}", cookie.name()).into_bytes();
        for line in head.headers.get_all(header::COOKIE) {
            pairs.extend_from_slice(b"; ");
            pairs.extend_from_slice(line.as_bytes());
        }
        let pairs =
            HeaderValue::from_bytes(&pairs).expect("joined header values are a valid value");
        head.headers.insert(header::COOKIE, pairs);

        let set_cookie = HeaderValue::try_from(cookie.with_value(&value, is_https));
        let set_cookie = set_cookie.expect("the cookie was checked");
        let has_no_cookie = cookie.is_cross_site() || !hides_lax_cookies(head, host);
        Some(Self { name: cookie.name().into(), set_cookie: has_no_cookie.then_some(set_cookie) })
    }

    /// Gives the cookie to the client with the response, unless the task sets it itself.
    pub(crate) fn add_to(self, response: &mut HeaderMap) {
        let set_cookie =
            self.set_cookie.filter(|_| !SessionCookie::is_set_by(&self.name, response));
        let Some(set_cookie) = set_cookie else { return };
        response.append(header::SET_COOKIE, set_cookie);
        // A cache between client and proxy would give the same session to others.
        let is_kept_out = |directive| lists(response.get_all(header::CACHE_CONTROL), directive);
        if !is_kept_out("private") && !is_kept_out("no-store") {
            response.append(header::CACHE_CONTROL, HeaderValue::from_static("private"));
        }
    }
}

/// Returns true if a browser leaves `SameSite=Lax` cookies out of this request: it comes from
/// another site, and is no top-level GET. After a form's POST, the browser would still store a new
/// cookie, and so replace that of a live session.
fn hides_lax_cookies(head: &Parts, host: &HeaderValue) -> bool {
    let has = |name: &str, value: &str| head.headers.get(name).is_some_and(|it| it == value);
    if head.headers.contains_key("sec-fetch-site") {
        let is_top_level_get = head.method == Method::GET && has("sec-fetch-dest", "document");
        return has("sec-fetch-site", "cross-site") && !is_top_level_get;
    }
    // Over plain HTTP, browsers say only where a POST comes from. A page with HTTPS is `null`
    // there.
    let origin = head.headers.get(header::ORIGIN).filter(|_| !head.method.is_safe());
    origin.is_some_and(|origin| site(origin) != site(host))
}

/// Returns the registrable domain of an origin or a host, such as `example.co.uk`.
fn site(value: &HeaderValue) -> Option<String> {
    let host = Uri::try_from(value.as_bytes()).ok()?.host()?.to_ascii_lowercase();
    let is_name = host.parse::<Ipv4Addr>().is_err();
    Some(psl::domain_str(&host).filter(|_| is_name).unwrap_or(&host).to_owned())
}

/// Returns a random value whose key is not about to move. The candidates are consecutive numbers,
/// which are as hard to guess as the first one.
fn new_value(job: &WorkerJob) -> String {
    let mut random = [0; 16];
    getrandom::fill(&mut random).expect("the system has random numbers");
    let first = u128::from_ne_bytes(random);
    let candidate = |number: usize| format!("{:032x}", first.wrapping_add(number as u128));
    let hash = |number| SliceKey::of(candidate(number).as_bytes());
    let now = Instant::now();
    let load = |task| job.session_loads.of(now, task);
    candidate(job.owners.clerk.assignment().map_or(0, |it| choose_new_key(&it, hash, load)))
}
