//! Where a request has its key: a header, the path, gRPC metadata, or the extensions of a typed
//! call.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_recipe::{KeyRecipe, RecipeError, RequestView, group_and_member};
use mandoline_core::model::key_source::{self, KeyError, KeySource};

/// The key of a typed call. Put it into the request's extensions, for [`KeyFrom::typed`].
///
/// ```
/// use mandoline::http::key::Key;
///
/// let mut request = tonic::Request::new(());
/// request.extensions_mut().insert(Key::of(b"user-42"));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key(pub SliceKey);

impl Key {
    /// Hashes a key's bytes.
    pub fn of(key: &[u8]) -> Self {
        Self(SliceKey::of(key))
    }
}

/// The place of the key in a request. A duplicate, empty or too long key is refused, because two
/// programs might read it differently. So is a key with a broken `%` code.
///
/// `json(/items/0/id)` takes a pointer of RFC 6901, and needs the feature `json`. `prefix(.., N)`
/// takes 1B to 8KiB. `first(..)` fails if a part is empty or ambiguous.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyFrom(KeyRule);

#[derive(Clone, Debug, PartialEq, Eq)]
enum KeyRule {
    Typed,
    Part(KeyRecipe),
    Group { group: KeyRecipe, member: KeyRecipe },
}

impl KeyFrom {
    /// Takes the key from a metadata entry of a gRPC call, which is a header of its request.
    ///
    /// # Panics
    ///
    /// If the header name is invalid. For names from outside the source code, parse `header:NAME`
    /// instead.
    pub fn metadata(name: &'static str) -> Self {
        Self::header(name)
    }

    /// Takes the key from a header.
    ///
    /// # Panics
    ///
    /// If the header name is invalid. For names from outside the source code, parse `header:NAME`
    /// instead.
    pub fn header(name: &'static str) -> Self {
        format!("header:{name}").parse().expect("the source code names a header")
    }

    /// Takes the key from a segment of the path, counted from 0: segment 1 of `/kv/apple` is
    /// `apple`.
    ///
    /// # Panics
    ///
    /// If `segment` is above `SEGMENT_MAX`: deeper paths are rare.
    pub fn path(segment: u8) -> Self {
        format!("path:{segment}").parse().expect("the source code names a valid segment")
    }

    /// Takes the key from the request's extensions, as a [`Key`]. Extensions are not sent, so this
    /// works for clients and not for servers.
    pub const fn typed() -> Self {
        Self(KeyRule::Typed)
    }

    /// Groups keys. All keys of one group, such as a tenant, lie together and can still be split.
    ///
    /// # Panics
    ///
    /// If either key is typed or already grouped.
    #[must_use]
    pub fn within(self, group: Self) -> Self {
        match (group.0, self.0) {
            (KeyRule::Part(group), KeyRule::Part(member)) => Self(KeyRule::Group { group, member }),
            _ => panic!("take the group and the member from the request, such as from a header"),
        }
    }

    /// Finds a request's key.
    pub fn find(&self, head: &Parts) -> Result<SliceKey, KeyError> {
        self.find_of(head, host(head))
    }

    /// Finds a request's key, with the host from elsewhere, such as from a target that was absolute
    /// before.
    pub fn find_of(&self, head: &Parts, host: Option<&str>) -> Result<SliceKey, KeyError> {
        self.find_in(&KeyInput { head, host, client: None, body: None })
    }

    /// Finds a request's key with more than its head, such as its body.
    pub fn find_in(&self, input: &KeyInput<'_>) -> Result<SliceKey, KeyError> {
        let fields = HeaderFields(&input.head.headers);
        let view = input.view(&fields);
        match &self.0 {
            KeyRule::Typed => {
                input.head.extensions.get::<Key>().map(|key| key.0).ok_or(KeyError::NoKey)
            }
            KeyRule::Part(part) => Ok(SliceKey::of(&part.key(&view, &JSON_READER)?)),
            KeyRule::Group { group, member } => Ok(SliceKey::grouped(
                &group.key(&view, &JSON_READER)?,
                &member.key(&view, &JSON_READER)?,
            )),
        }
    }

    /// Returns true if the key is a single run of bytes, usable for other look-ups: neither typed
    /// nor grouped.
    pub const fn is_whole(&self) -> bool {
        matches!(self.0, KeyRule::Part(_))
    }

    /// Returns true if the key can only come from the host, the path or a constant. Other parts of
    /// a request often hold secrets.
    pub const fn is_public(&self) -> bool {
        matches!(&self.0, KeyRule::Part(part) if part.is_public())
    }

    /// Returns true if the key, or a part of it, may be in the request's path.
    pub fn reads_path(&self) -> bool {
        match &self.0 {
            KeyRule::Typed => false,
            KeyRule::Part(part) => part.reads_path(),
            KeyRule::Group { group, member } => group.reads_path() || member.reads_path(),
        }
    }

    /// Returns the key's bytes, for other look-ups by this key. A typed or grouped key has none.
    pub fn bytes_in(&self, input: &KeyInput<'_>) -> Result<Vec<u8>, KeyError> {
        let fields = HeaderFields(&input.head.headers);
        match &self.0 {
            KeyRule::Part(part) => Ok(part.key(&input.view(&fields), &JSON_READER)?.into_owned()),
            KeyRule::Typed | KeyRule::Group { .. } => Err(KeyError::NoKey),
        }
    }

    /// Returns the bytes of the key's group, which are empty if it has none, and those of the key.
    #[doc(hidden)]
    pub fn group_and_bytes_in(&self, input: &KeyInput<'_>) -> Result<[Vec<u8>; 2], KeyError> {
        let KeyRule::Group { group, member } = &self.0 else {
            return Ok([Vec::new(), self.bytes_in(input)?]);
        };
        let fields = HeaderFields(&input.head.headers);
        let read = |part: &KeyRecipe| part.key(&input.view(&fields), &JSON_READER).map(Vec::from);
        Ok([read(group)?, read(member)?])
    }

    /// Returns the key's bytes from the head alone.
    pub fn bytes(&self, head: &Parts) -> Result<Vec<u8>, KeyError> {
        self.bytes_in(&KeyInput { head, host: host(head), client: None, body: None })
    }

    /// Returns true if the key is in the request's body, which must then be read first. Only a
    /// proxy does so.
    pub fn reads_body(&self) -> bool {
        match &self.0 {
            KeyRule::Typed => false,
            KeyRule::Part(part) => part.reads_body(),
            KeyRule::Group { group, member } => group.reads_body() || member.reads_body(),
        }
    }

    /// Returns true if the head of this request does not decide its key, so that its body must be
    /// read.
    pub fn needs_body(&self, input: &KeyInput<'_>) -> bool {
        // An empty body is invalid JSON, so a recipe fails if it gets as far as the body.
        self.reads_body() && self.find_in(&KeyInput { body: Some(b""), ..*input }).is_err()
    }

    /// Returns true if the key names a session with a language model: it has `llm-session` or
    /// `conversation` in it.
    pub fn reads_conversation(&self) -> bool {
        match &self.0 {
            KeyRule::Typed => false,
            KeyRule::Part(part) => part.reads_conversation(),
            KeyRule::Group { group, member } => {
                group.reads_conversation() || member.reads_conversation()
            }
        }
    }

    /// Describes the place of the key, to complete the sentence "the key is".
    pub fn describe(&self) -> String {
        match &self.0 {
            KeyRule::Typed => "the value in the request's extensions".to_owned(),
            KeyRule::Part(part) => part.describe(),
            KeyRule::Group { group, member } => {
                format!("{}, grouped by {}", member.describe(), group.describe())
            }
        }
    }
}

/// The parts of a request in which its key may be.
#[derive(Clone, Copy, Debug)]
pub struct KeyInput<'a> {
    /// The request's head.
    pub head: &'a Parts,
    /// The requested host.
    pub host: Option<&'a str>,
    /// The client's address.
    pub client: Option<IpAddr>,
    /// The request's body, if it was read.
    pub body: Option<&'a [u8]>,
}

impl<'a> KeyInput<'a> {
    fn view(&self, headers: &'a HeaderFields<'a>) -> RequestView<'a, HeaderFields<'a>> {
        let uri = &self.head.uri;
        let parts = key_source::RequestParts {
            path: uri.path(),
            query: uri.query(),
            host: self.host,
            headers,
        };
        RequestView {
            parts,
            method: self.head.method.as_str(),
            client: self.client,
            body: self.body,
        }
    }
}

#[cfg(feature = "json")]
const JSON_READER: crate::http::json_field::SerdeJson = crate::http::json_field::SerdeJson;
#[cfg(not(feature = "json"))]
const JSON_READER: mandoline_core::model::key_recipe::NoJson =
    mandoline_core::model::key_recipe::NoJson;

fn host(head: &Parts) -> Option<&str> {
    let authority = head.uri.authority().map(http::uri::Authority::as_str);
    authority.or_else(|| head.headers.get(header::HOST)?.to_str().ok())
}

impl From<KeySource> for KeyFrom {
    fn from(part: KeySource) -> Self {
        Self(KeyRule::Part(KeyRecipe::Part(part)))
    }
}

/// The error for an invalid description of a key's place.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyFromError {
    /// The recipe is invalid.
    #[error(transparent)]
    Recipe(#[from] RecipeError),
    /// The library was built without the feature `json`.
    #[error(
        "{0} needs a JSON parser: build this program with the feature json of the crate mandoline"
    )]
    Json(String),
}

/// Parses `header:x-shard-key`, `path:1`, `first(cookie:s, client)` and so on, as in flags and
/// configuration. `header:tenant/header:user` is a grouped key.
impl FromStr for KeyFrom {
    type Err = KeyFromError;

    fn from_str(text: &str) -> Result<Self, KeyFromError> {
        let read = |text: &str| -> Result<KeyRecipe, KeyFromError> {
            let recipe: KeyRecipe = text.parse()?;
            if recipe.reads_json() && !cfg!(feature = "json") {
                return Err(KeyFromError::Json(text.to_owned()));
            }
            Ok(recipe)
        };
        match group_and_member(text) {
            Some((group, member)) => {
                Ok(Self(KeyRule::Group { group: read(group)?, member: read(member)? }))
            }
            None => Ok(Self(KeyRule::Part(read(text)?))),
        }
    }
}

/// Formats the recipe as it is parsed, or `typed` for keys in extensions.
impl fmt::Display for KeyFrom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            KeyRule::Typed => f.write_str("typed"),
            KeyRule::Part(part) => part.fmt(f),
            KeyRule::Group { group, member } => write!(f, "{group}/{member}"),
        }
    }
}

/// The headers of a request, for core's key extraction.
#[derive(Debug)]
pub struct HeaderFields<'a>(pub &'a HeaderMap);

impl key_source::Headers for HeaderFields<'_> {
    fn values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.0.get_all(name).iter().map(HeaderValue::as_bytes)
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn head(request: http::request::Builder) -> Parts {
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn only_the_host_and_the_path_are_public() {
        let is_public = |text: &str| text.parse::<KeyFrom>().unwrap().is_public();
        let public =
            ["host", "path:1", "path(/shops/{key}/*)", "lower(host)", "first(path:1, 'home')"];
        assert!(public.into_iter().all(is_public));
        for secret in [
            "header:a",
            "cookie:a",
            "query:a",
            "jwt(sub)",
            "client",
            "prefix(path:1, 4KiB)",
            "first(path:1, cookie:a)",
            "lower(header:a)",
        ] {
            assert!(!is_public(secret), "{secret}");
        }
    }

    #[test]
    fn a_key_is_found_where_it_is_said_to_be() {
        let request =
            Request::get("http://a.example:80/kv/apple?user=bob").header("tenant", "acme");
        let head = head(request.header("x-shard-key", " k1 ").extension(Key::of(b"t1")));
        for (from, key) in [
            (KeyFrom::header("x-shard-key"), "k1"),
            (KeyFrom::metadata("X-Shard-Key"), "k1"),
            (KeyFrom::path(1), "apple"),
            ("query:user".parse().unwrap(), "bob"),
            ("host".parse().unwrap(), "a.example"),
            (KeyFrom::typed(), "t1"),
        ] {
            assert_eq!(from.find(&head), Ok(SliceKey::of(key.as_bytes())), "{from:?}");
        }
        let client = Some("10.1.2.3".parse().unwrap());
        let body = Some(&br#"{"user": {"id": "u1"}}"#[..]);
        let input = KeyInput { head: &head, host: Some("a.example"), client, body };
        for (from, key) in [
            ("client:8", "10.0.0.0"),
            ("json(/user/id)", "u1"),
            ("first(cookie:c, lower(header:tenant))", "acme"),
        ] {
            let from: KeyFrom = from.parse().unwrap();
            assert_eq!(from.find_in(&input), Ok(SliceKey::of(key.as_bytes())), "{from:?}");
        }
        let grouped = KeyFrom::header("x-shard-key").within(KeyFrom::header("tenant"));
        assert_eq!(grouped, "header:tenant/header:x-shard-key".parse().unwrap());
        assert_eq!(grouped.to_string(), "header:tenant/header:x-shard-key");
        assert_eq!(grouped.find(&head), Ok(SliceKey::grouped(b"acme", b"k1")));
    }

    #[test]
    fn a_key_that_two_programs_might_read_differently_is_refused() {
        let from = KeyFrom::header("k");
        let find = |request: http::request::Builder| from.find(&head(request));
        assert_eq!(find(Request::get("/")), Err(KeyError::NoKey));
        assert_eq!(find(Request::get("/").header("k", "")), Err(KeyError::Empty));
        assert_eq!(find(Request::get("/").header("k", "a").header("k", "a")), Err(KeyError::Twice));
        let long = "x".repeat(1 << 20);
        assert_eq!(find(Request::get("/").header("k", long)), Err(KeyError::TooLong(1 << 20)));
        assert_eq!(KeyFrom::typed().find(&head(Request::get("/"))), Err(KeyError::NoKey));
        for bad in ["", "path:", "header:a b", "header:a/", "header:a/b/c"] {
            assert!(bad.parse::<KeyFrom>().is_err(), "{bad}");
        }
    }

    #[test]
    #[should_panic(expected = "the source code names a header")]
    fn a_name_in_source_code_is_a_name() {
        let _key = KeyFrom::header("no name");
    }
}
