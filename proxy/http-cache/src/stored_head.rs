//! The head of a stored response.

use std::time::{Duration, SystemTime};

use http::header::{
    AGE, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, HeaderMap, HeaderName, HeaderValue,
    SET_COOKIE,
};
use http::{StatusCode, header};

use crate::conditional::has_validator;
use crate::directives::Directives;
use crate::freshness::{Freshness, Usability};
use crate::groups::{CACHE_GROUPS, groups};
use crate::vary::{CookieNames, Selection, copy};

/// The head of a stored response, and the requests that it answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredHead {
    /// The status.
    pub status: StatusCode,
    /// The headers, without those of a single hop and without `Age`.
    pub headers: HeaderMap,
    /// Whether the response says that it is the same for all users.
    pub is_for_all: bool,
    selection: Selection,
    freshness: Freshness,
    /// The arrival, on the caller's steady clock.
    arrived: Duration,
}

/// The moment at which a response arrives.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// By the wall clock, to compare with `Date` and `Expires`.
    pub wall: SystemTime,
    /// By a steady clock with any beginning.
    pub steady: Duration,
    /// The time since the request was sent.
    pub delay: Duration,
}

impl StoredHead {
    /// Returns the head to store for a response to GET, or `None` if it must not be stored or would
    /// be of no use. `has_credentials`: the request says who sends it, so the response may be for
    /// this client alone. `cookies`: those that choose the response, if it names them.
    pub fn new(
        request: &HeaderMap,
        has_credentials: bool,
        cookies: Option<&CookieNames>,
        status: StatusCode,
        response: &HeaderMap,
        arrival: Arrival,
    ) -> Option<Self> {
        let directives = Directives::of(response);
        let is_for_all = directives.is_for_all();
        let is_partial = matches!(status, StatusCode::PARTIAL_CONTENT | StatusCode::NOT_MODIFIED);
        let is_uncacheable = directives.no_store
            || directives.private
            || is_partial
            || status.is_informational()
            // A cookie is for one client.
            || response.contains_key(SET_COOKIE)
            || (has_credentials && !is_for_all);
        if is_uncacheable {
            return None;
        }
        let freshness = Freshness::of(response, arrival.wall, arrival.delay)?;
        if freshness.useful_for().is_zero() && !has_validator(response) {
            return None;
        }
        let mut selection = Selection::of(response, request, cookies)?;
        if !is_for_all {
            selection = selection.without_unnamed_cookies(request)?;
        }
        Some(Self {
            status,
            is_for_all,
            selection,
            headers: storable(response),
            freshness,
            arrived: arrival.steady,
        })
    }

    /// Returns true if the response was chosen by a header of which `is_changed` is true.
    pub fn varies_by(&self, is_changed: impl Fn(&HeaderName) -> bool) -> bool {
        self.selection.names().any(is_changed)
    }

    /// Returns true if the response answers a request with these headers.
    pub fn answers(&self, request: &HeaderMap) -> bool {
        self.selection.matches(request)
    }

    /// Returns the groups of the response. Most have none, so they are read only when a group
    /// becomes invalid.
    pub fn groups(&self) -> Vec<String> {
        groups(&self.headers, &CACHE_GROUPS)
    }

    /// Returns how the response may be used `now`, on the steady clock.
    pub fn usability(&self, now: Duration) -> Usability {
        self.freshness.usability(now.saturating_sub(self.arrived))
    }

    /// Returns the head for a client, with its age.
    pub fn for_client(&self, now: Duration) -> HeaderMap {
        let mut headers = self.headers.clone();
        let age = self.freshness.age(now.saturating_sub(self.arrived)).as_secs();
        headers.insert(AGE, HeaderValue::from(age));
        headers
    }

    /// Returns the head after the server has confirmed it with 304. Returns `None` if it must not
    /// be stored any more.
    #[must_use]
    pub fn confirmed(&self, confirmation: &HeaderMap, arrival: Arrival) -> Option<Self> {
        let mut headers = self.headers.clone();
        let new = storable(confirmation);
        for name in new.keys().filter(|name| !survives_revalidation(name)) {
            headers.remove(name);
        }
        for (name, value) in new.iter().filter(|(name, _)| !survives_revalidation(name)) {
            headers.append(name, value.clone());
        }
        if let Some(date) = headers.get_mut(header::DATE)
            && !new.contains_key(header::DATE)
        {
            // The confirmation is from the time of its arrival (RFC 9110, 6.6.1), and not as old as
            // the response.
            let arrived = httpdate::fmt_http_date(arrival.wall);
            *date = HeaderValue::try_from(arrived).expect("a date is visible text");
        }
        let directives = Directives::of(&headers);
        let has_become_personal = self.is_for_all && !directives.is_for_all();
        if directives.no_store || directives.private || has_become_personal {
            return None;
        }
        // The age is that of the confirmation.
        let mut dated = headers.clone();
        if let Some(age) = confirmation.get(AGE) {
            dated.insert(AGE, age.clone());
        }
        let freshness = Freshness::of(&dated, arrival.wall, arrival.delay)?;
        Some(Self { headers, freshness, arrived: arrival.steady, ..self.clone() })
    }
}

/// Returns true for headers that a 304 does not change: those of the body (RFC 9111, 3.2), and a
/// cookie, which is for one client.
fn survives_revalidation(name: &HeaderName) -> bool {
    [CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, header::CONTENT_TYPE, SET_COOKIE]
        .contains(name)
}

const NOT_STORED: &[&str] = &[
    "age",
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authentication-info",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Returns the headers without those of a single hop and without `Age`.
fn storable(response: &HeaderMap) -> HeaderMap {
    let mut headers = response.clone();
    for name in NOT_STORED {
        headers.remove(*name);
    }
    headers.values_mut().for_each(|value| *value = copy(value));
    headers
}
