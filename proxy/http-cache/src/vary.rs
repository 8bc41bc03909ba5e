//! The header `Vary`: which requests a stored response answers.
//!
//! A response that depends on a few cookies can name them in the extension `vary-cookie` of
//! `Cache-Control`. Caches that do not know it go by `Vary: Cookie`, and compare all cookies.

use http::HeaderMap;
use http::header::{CACHE_CONTROL, COOKIE, HeaderName, HeaderValue, VARY};

use crate::directives::{CDN_CACHE_CONTROL, Items};

/// The extension of `Cache-Control` with the cookies that choose a response.
const EXTENSION: &[u8] = b"vary-cookie";

/// The names of the cookies that choose a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CookieNames(Vec<Box<[u8]>>);

/// The request headers that chose a response, with their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection(Vec<(HeaderName, VaryValue)>);

/// The value that the original request had for one header in `Vary`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum VaryValue {
    Lines(Vec<HeaderValue>),
    Cookies(Vec<VaryCookie>),
}

/// The name of a cookie, and its values in the request.
type VaryCookie = (Box<[u8]>, Vec<Box<[u8]>>);

impl CookieNames {
    /// Takes the extension out of a response. It is for this cache, and not for clients.
    pub fn take(response: &mut HeaderMap) -> Option<Self> {
        let mut names: Option<Self> = None;
        for field in [CDN_CACHE_CONTROL, CACHE_CONTROL] {
            let lines: Vec<HeaderValue> = response.get_all(&field).iter().cloned().collect();
            if !lines
                .iter()
                .any(|line| Items(line.as_bytes()).any(|item| extension(item).is_some()))
            {
                continue;
            }
            response.remove(&field);
            for line in lines {
                let mut others = Vec::new();
                for item in Items(line.as_bytes()) {
                    match extension(item) {
                        Some(list) => names.get_or_insert_default().add(list),
                        None => others.push(item),
                    }
                }
                // A part of a valid header is valid.
                let rest = HeaderValue::from_bytes(&others.join(&b", "[..])).ok();
                if let Some(rest) = rest.filter(|rest| !rest.is_empty()) {
                    response.append(&field, rest);
                }
            }
        }
        // Other caches must still know that the response is not for everyone.
        let is_named = |name: &[u8]| name == b"*" || name.eq_ignore_ascii_case(b"cookie");
        let mut vary = response.get_all(VARY).iter().flat_map(|line| Items(line.as_bytes()));
        if names.is_some() && !vary.any(is_named) {
            response.append(VARY, HeaderValue::from_static("cookie"));
        }
        names
    }

    fn add(&mut self, list: &[u8]) {
        let names = list.split(|byte| b" ,".contains(byte)).filter(|name| !name.is_empty());
        for name in names.map(Box::from) {
            if !self.0.contains(&name) {
                self.0.push(name);
            }
        }
    }
}

/// Returns the names in the extension, if the item of `Cache-Control` is one.
fn extension(item: &[u8]) -> Option<&[u8]> {
    let (name, value) = item.split_at(item.iter().position(|byte| *byte == b'=')?);
    let value = value[1..].trim_ascii();
    let quoted = value.strip_prefix(b"\"").and_then(|value| value.strip_suffix(b"\""));
    name.trim_ascii().eq_ignore_ascii_case(EXTENSION).then_some(quoted.unwrap_or(value))
}

impl Selection {
    /// Notes the headers of `request` that the response names. Of the cookies, only the `cookies`
    /// count if they are given. Returns `None` if the response answers no other request.
    pub fn of(
        response: &HeaderMap,
        request: &HeaderMap,
        cookies: Option<&CookieNames>,
    ) -> Option<Self> {
        let mut selection = Vec::new();
        for name in response.get_all(VARY).iter().flat_map(|line| Items(line.as_bytes())) {
            // With `*` or an invalid name, the response matches no other request.
            let name = HeaderName::from_bytes(name).ok().filter(|name| name.as_str() != "*")?;
            if name != COOKIE || cookies.is_none() {
                let values = request.get_all(&name).iter().map(copy).collect();
                selection.push((name, VaryValue::Lines(values)));
            }
        }
        if let Some(CookieNames(names)) = cookies {
            let chosen = names.iter().map(|name| (name.clone(), cookie(request, name)));
            selection.push((COOKIE, VaryValue::Cookies(chosen.collect())));
        }
        Some(Self(selection))
    }

    /// Limits a response that says nothing about cookies to requests without any. Returns `None`
    /// if its own request had one, because the response may then be for that user alone.
    pub(crate) fn without_unnamed_cookies(mut self, request: &HeaderMap) -> Option<Self> {
        if self.names().any(|name| name == COOKIE) {
            return Some(self);
        }
        self.0.push((COOKIE, VaryValue::Lines(Vec::new())));
        (!request.contains_key(COOKIE)).then_some(self)
    }

    /// Returns the names of the headers.
    pub fn names(&self) -> impl Iterator<Item = &HeaderName> {
        self.0.iter().map(|(name, _)| name)
    }

    /// Returns true if the response answers a request with these headers.
    pub fn matches(&self, request: &HeaderMap) -> bool {
        self.0.iter().all(|(name, chosen)| match chosen {
            VaryValue::Lines(lines) => lines.iter().eq(request.get_all(name)),
            VaryValue::Cookies(cookies) => {
                cookies.iter().all(|(name, values)| *values == cookie(request, name))
            }
        })
    }
}

/// Copies a value for the cache. A clone would keep the whole buffer that its message was read
/// into.
pub(crate) fn copy(value: &HeaderValue) -> HeaderValue {
    let mut copy = HeaderValue::from_bytes(value.as_bytes()).expect("a header's value is valid");
    copy.set_sensitive(value.is_sensitive());
    copy
}

/// Returns the values of a cookie. A client can send several with the same name.
fn cookie(request: &HeaderMap, name: &[u8]) -> Vec<Box<[u8]>> {
    let lines = request.get_all(COOKIE).iter();
    let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let value = |pair: &[u8]| {
        let rest = pair.trim_ascii().strip_prefix(name)?;
        rest.strip_prefix(b"=").map(Box::from)
    };
    pairs.filter_map(value).collect()
}
