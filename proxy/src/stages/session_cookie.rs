//! The first request of a session: the proxy makes the cookie that is its key, so that the second
//! request has the same one.

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use mandoline::clerk::Clerk;
use mandoline::http::headers::lists;
use mandoline::http::key::KeyInput;
use mandoline_core::key_hash::SliceKey;
use mandoline_core::key_source::KeyError;
use mandoline_core::sticky::choose_new_key;
use mandoline_upstream::session_cookie::{NEW_SESSION, SessionCookie};

/// A session that begins with this request.
pub(crate) struct NewSession {
    name: Box<str>,
    set_cookie: HeaderValue,
}

impl NewSession {
    /// Adds a new cookie to a request that has none. The task sees it as if the client had sent it.
    /// `clerk` is that of the request's job.
    pub(crate) fn begin(
        cookie: &SessionCookie,
        clerk: &Clerk,
        head: &mut Parts,
        is_https: bool,
    ) -> Option<Self> {
        let known = cookie.key().bytes_in(&KeyInput { head, host: None, client: None, body: None });
        if !matches!(known, Err(KeyError::NoKey | KeyError::Empty)) {
            return None;
        }
        let value = new_value(clerk);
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
        Some(Self {
            name: cookie.name().into(),
            set_cookie: set_cookie.expect("the cookie was checked"),
        })
    }

    /// Gives the cookie to the client with the response, unless the task sets it itself.
    pub(crate) fn add_to(self, response: &mut HeaderMap) {
        if SessionCookie::is_set_by(&self.name, response) {
            return;
        }
        response.append(header::SET_COOKIE, self.set_cookie);
        // A cache between client and proxy would give the same session to others.
        let is_kept_out = |directive| lists(response.get_all(header::CACHE_CONTROL), directive);
        if !is_kept_out("private") && !is_kept_out("no-store") {
            response.append(header::CACHE_CONTROL, HeaderValue::from_static("private"));
        }
    }
}

/// Returns a random value whose key is not about to move. The candidates are consecutive numbers,
/// which are as hard to guess as the first one.
fn new_value(clerk: &Clerk) -> String {
    let mut random = [0; 16];
    getrandom::fill(&mut random).expect("the system has random numbers");
    let first = u128::from_ne_bytes(random);
    let candidate = |number: usize| format!("{:032x}", first.wrapping_add(number as u128));
    let hash = |number| SliceKey::of(candidate(number).as_bytes());
    candidate(clerk.assignment().map_or(0, |assignment| choose_new_key(&assignment, hash)))
}
