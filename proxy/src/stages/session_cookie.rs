//! The first request of a session: the proxy makes the cookie that is its key, so that the second
//! request has the same one.

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use mandoline::http::headers::lists;
use mandoline::http::key::KeyInput;
use mandoline_core::key_source::KeyError;

use crate::config::session_cookie::SessionCookie;

/// A session that begins with this request.
pub(crate) struct NewSession {
    name: Box<str>,
    set_cookie: HeaderValue,
}

impl NewSession {
    /// Adds a new cookie to a request that has none. The task sees it as if the client had sent it.
    pub(crate) fn begin(cookie: &SessionCookie, head: &mut Parts, is_https: bool) -> Option<Self> {
        let known = cookie.key().bytes_in(&KeyInput { head, host: None, client: None, body: None });
        if !matches!(known, Err(KeyError::NoKey | KeyError::Empty)) {
            return None;
        }
        let mut random = [0; 16];
        getrandom::fill(&mut random).expect("the system has random numbers");
        let value = format!("{:032x}", u128::from_ne_bytes(random));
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
        let sets_it = |line: &HeaderValue| {
            let name = line.as_bytes().split(|b| *b == b'=').next().unwrap_or_default();
            name.trim_ascii() == self.name.as_bytes()
        };
        if response.get_all(header::SET_COOKIE).iter().any(sets_it) {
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
