//! Builds a key from a request: from one part, from several joined parts, or from the first part
//! that is there.
//!
//! Two programs must never get different keys from the same request. So a part that appears twice
//! is refused. Joined parts are encoded such that different lists give different keys. And a
//! fallback is used only if a part is missing, not if it is unusable.

mod text;

use std::borrow::Cow;
use std::net::IpAddr;

use crate::model::key_hash::{KEY_MAX_BYTES, SliceKey};
use crate::model::key_source::{
    Headers, KeyError, KeyResult, KeySource, RequestParts, lower_case, only,
};

pub use text::{LLM_SESSION, RecipeError, group_and_member};

/// How to build a key from a request.
///
/// Flags and configuration use its text form: a source such as `path:1` or `header:x-user`, or a
/// function such as `join(header:x-tenant, path:1)`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyRecipe {
    /// One part of the request.
    Part(KeySource),
    /// `path(/shops/{key}/*)`: the path segment at `{key}`, percent-decoded.
    Pattern(PathTemplate),
    /// `client`, `client:24`, `client:24:56`: the client's address, or its network with a prefix of
    /// this length.
    Client(AddressPrefix),
    /// `method`: the request's method, in upper case.
    Method,
    /// `metadata:NAME`: an entry of a gRPC call's metadata. It is decoded if its name ends with
    /// `-bin`, and unchanged otherwise.
    Metadata(KeySource),
    /// `jwt(CLAIM)`, `jwt(CLAIM, header:x-token)`: a claim of a token, by default the bearer token.
    /// The signature is not checked.
    Claim(JsonPointer, TokenSource),
    /// `json(/user/id)`: a field of a small JSON body.
    Field(JsonPointer),
    /// `json(/id, header:x-meta)`: a field of the JSON text in a header, a cookie or a query
    /// parameter.
    FieldIn(JsonPointer, KeySource),
    /// `conversation`: a hash of the beginning of the prompt in a request to a language model.
    Conversation,
    /// `llm-session`: the name of the recipe [`LLM_SESSION`].
    LlmSession(Box<Self>),
    /// `'text'`: a constant.
    Text(Box<str>),
    /// `lower(...)`: ASCII letters in lower case.
    Lower(Box<Self>),
    /// `prefix(..., 2KiB)`: at most this many of the first bytes. A multi-byte character may be
    /// cut.
    Prefix(Box<Self>, usize),
    /// `cut(..., './;')`: the part before the first of these ASCII characters. So `7` and `7.json`
    /// are one key.
    Cut(Box<Self>, Box<str>),
    /// `hash(...)`: the hash in sixteen hex digits, for a text that is long or secret.
    Hash(Box<Self>),
    /// `first(..., ...)`: the first one that is there.
    First(Box<[Self]>),
    /// `any(..., ...)`: the first one that is there and not empty.
    Any(Box<[Self]>),
    /// `join(..., ...)`: all of them, each after its length, so that `a` and `bc` differ from `ab`
    /// and `c`.
    Join(Box<[Self]>),
}

/// The part of a request that has a token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TokenSource {
    /// After `Bearer ` in the header `authorization`.
    Bearer,
    /// In a header, a cookie or a query parameter.
    In(KeySource),
}

/// The length of a network prefix, for IPv4 and IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AddressPrefix {
    v4: u8,
    v6: u8,
}

/// A path with one segment for the key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PathTemplate {
    // The segments without the leading slash. `None` matches any segment.
    segments: Box<[Option<Box<str>>]>,
    key: u8,
    // Whether more segments may follow.
    is_open: bool,
}

/// The path to a JSON field, from the outside in.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JsonPointer(Box<[Box<str>]>);

/// The parts of a request that keys can be built from.
#[derive(Debug)]
pub struct RequestView<'a, H: ?Sized> {
    /// The parts of its head.
    pub parts: RequestParts<'a, H>,
    /// Its method, in upper case.
    pub method: &'a str,
    /// The client's address, if known.
    pub client: Option<IpAddr>,
    /// Its body, if it was read.
    pub body: Option<&'a [u8]>,
}

/// Reads JSON. Core has no JSON parser of its own.
pub trait JsonReader {
    /// Returns the text of the string, number or boolean at `path`. Fails with `NoKey` if there is
    /// none, with `Twice` if a field name is repeated, and with `Unreadable` for invalid JSON or
    /// another type.
    fn field(&self, json: &[u8], path: &[Box<str>]) -> Result<Vec<u8>, KeyError>;

    /// Returns a hash of the part of a prompt that all turns of a conversation share. Fails as
    /// `field` does.
    fn conversation(&self, _json: &[u8]) -> Result<SliceKey, KeyError> {
        Err(KeyError::Unreadable)
    }
}

/// Reads no JSON, for callers without bodies and tokens.
#[derive(Clone, Copy, Debug)]
pub struct NoJson;

impl JsonReader for NoJson {
    fn field(&self, _: &[u8], _: &[Box<str>]) -> Result<Vec<u8>, KeyError> {
        Err(KeyError::Unreadable)
    }
}

/// Treats unreadable JSON as a missing key. `llm-session` only guesses at a session, so the model
/// server judges the body.
struct LenientJson<'a>(&'a dyn JsonReader);

impl LenientJson<'_> {
    /// An empty text keeps its error, by which callers find out whether a recipe gets as far as the
    /// body.
    const fn soften(json: &[u8], error: KeyError) -> KeyError {
        if json.is_empty() { error } else { KeyError::NoKey }
    }
}

impl JsonReader for LenientJson<'_> {
    fn field(&self, json: &[u8], path: &[Box<str>]) -> Result<Vec<u8>, KeyError> {
        self.0.field(json, path).map_err(|error| Self::soften(json, error))
    }

    fn conversation(&self, json: &[u8]) -> Result<SliceKey, KeyError> {
        self.0.conversation(json).map_err(|error| Self::soften(json, error))
    }
}

/// Returns the key that `llm-session` gives a request with this method if it finds no session.
pub fn key_without_session(method: &str) -> SliceKey {
    SliceKey::of(&hex(SliceKey::of(method.as_bytes())))
}

impl KeyRecipe {
    /// Builds the key. Allocates only to decode, join or format.
    pub fn key<'a, H: Headers + ?Sized>(
        &'a self,
        request: &RequestView<'a, H>,
        json: &impl JsonReader,
    ) -> KeyResult<'a> {
        let key = self.build(request, json)?;
        match key.len() {
            0 => Err(KeyError::Empty),
            1..=KEY_MAX_BYTES => Ok(key),
            long => Err(KeyError::TooLong(long)),
        }
    }

    fn build<'a, H: Headers + ?Sized>(
        &'a self,
        request: &RequestView<'a, H>,
        json: &impl JsonReader,
    ) -> KeyResult<'a> {
        match self {
            Self::Part(part) => part.find(&request.parts),
            Self::Pattern(pattern) => {
                KeySource::decoded(pattern.find(request.parts.path).ok_or(KeyError::NoKey)?)
            }
            Self::Client(network) => {
                let address = request.client.ok_or(KeyError::NoKey)?;
                Ok(network.of(address).into_bytes().into())
            }
            Self::Method => Ok(request.method.as_bytes().into()),
            Self::Metadata(entry) => metadata(entry, &request.parts),
            Self::Claim(claim, token) => {
                json.field(&token.claims(&request.parts)?, &claim.0).map(Cow::Owned)
            }
            Self::Field(pointer) => {
                json.field(request.body.ok_or(KeyError::NoKey)?, &pointer.0).map(Cow::Owned)
            }
            Self::FieldIn(pointer, part) => {
                json.field(&part.find(&request.parts)?, &pointer.0).map(Cow::Owned)
            }
            Self::Conversation => json.conversation(request.body.ok_or(KeyError::NoKey)?).map(hex),
            Self::LlmSession(recipe) => recipe.build(request, &LenientJson(json)),
            Self::Text(text) => Ok(text.as_bytes().into()),
            Self::Hash(recipe) => Ok(hex(SliceKey::of(&recipe.build(request, json)?))),
            Self::Lower(recipe) => Ok(lower_case(recipe.build(request, json)?)),
            Self::Prefix(recipe, max_bytes) => {
                Ok(first_bytes(recipe.build(request, json)?, *max_bytes))
            }
            Self::Cut(recipe, separators) => before_any(recipe.build(request, json)?, separators),
            Self::First(recipes) => {
                let mut tried = recipes.iter().map(|recipe| recipe.build(request, json));
                // `first()` has at least two arguments.
                tried.find(|tried| *tried != Err(KeyError::NoKey)).unwrap_or(Err(KeyError::NoKey))
            }
            Self::Any(recipes) => {
                let mut tried = recipes.iter().map(|recipe| recipe.build(request, json));
                let found = tried.find(|tried| match tried {
                    Ok(key) => !key.is_empty(),
                    Err(error) => !matches!(error, KeyError::NoKey | KeyError::Empty),
                });
                found.unwrap_or(Err(KeyError::NoKey))
            }
            Self::Join(recipes) => {
                let mut joined = Vec::new();
                for recipe in recipes {
                    append_part(&mut joined, &recipe.build(request, json)?)?;
                }
                Ok(joined.into())
            }
        }
    }

    /// Returns true if the request's body is needed.
    pub fn reads_body(&self) -> bool {
        self.has_part(|part| matches!(part, Self::Field(_) | Self::Conversation))
    }

    /// Returns true if the key is in the path, at least as a fallback.
    pub fn reads_path(&self) -> bool {
        self.has_part(|part| matches!(part, Self::Part(KeySource::Path(_)) | Self::Pattern(_)))
    }

    /// Returns true if the key can only come from the host, the path or a constant. Operators see
    /// such keys by name. Other parts of a request often hold secrets.
    pub const fn is_public(&self) -> bool {
        match self {
            Self::Part(KeySource::Path(_) | KeySource::Host) | Self::Pattern(_) | Self::Text(_) => {
                true
            }
            Self::Cut(recipe, _) | Self::Lower(recipe) => recipe.is_public(),
            Self::First(recipes) | Self::Any(recipes) => Self::are_public(recipes),
            _ => false,
        }
    }

    const fn are_public(recipes: &[Self]) -> bool {
        match recipes {
            [] => true,
            [first, rest @ ..] => first.is_public() && Self::are_public(rest),
        }
    }

    /// Returns true if a JSON parser is needed.
    pub fn reads_json(&self) -> bool {
        self.reads_body()
            || self.has_part(|part| matches!(part, Self::FieldIn(..) | Self::Claim(..)))
    }

    /// Returns true if the key comes from the prompt of a language model, at least as a fallback.
    pub fn reads_conversation(&self) -> bool {
        self.has_part(|part| *part == Self::Conversation)
    }

    fn has_part(&self, is_wanted: fn(&Self) -> bool) -> bool {
        match self {
            Self::Lower(recipe)
            | Self::Prefix(recipe, _)
            | Self::Cut(recipe, _)
            | Self::Hash(recipe)
            | Self::LlmSession(recipe) => recipe.has_part(is_wanted),
            Self::First(all) | Self::Any(all) | Self::Join(all) => {
                all.iter().any(|one| one.has_part(is_wanted))
            }
            part => is_wanted(part),
        }
    }

    /// Describes where the key is, to complete the sentence "the key is".
    pub fn describe(&self) -> String {
        let list = |recipes: &[Self], between: &str| {
            recipes.iter().map(Self::describe).collect::<Vec<_>>().join(between)
        };
        match self {
            Self::Part(part) => part.describe(),
            Self::Pattern(pattern) => format!("the part of the path where {pattern} has {{key}}"),
            Self::Client(network) if *network == AddressPrefix::WHOLE => {
                "the client's address".to_owned()
            }
            Self::Client(network) => format!(
                "the network of the client's address ({} bits, or {} for IPv6)",
                network.v4, network.v6
            ),
            Self::Method => "the method".to_owned(),
            Self::Metadata(part) => part.describe(),
            Self::Claim(claim, _) => format!("the claim {claim} of the token"),
            Self::Field(pointer) => format!("the field {pointer} of the JSON body"),
            Self::FieldIn(pointer, part) => format!("the field {pointer} in {}", part.describe()),
            Self::Conversation => "the beginning of the conversation".to_owned(),
            Self::LlmSession(_) => {
                "the session: a header such as x-session-id, or else a field of the JSON body such as prompt_cache_key, or else the beginning of the conversation".to_owned()
            }
            Self::Hash(recipe) => format!("a hash of {}", recipe.describe()),
            Self::Text(text) => format!("always {text:?}"),
            Self::Lower(recipe) => format!("{}, in lower case", recipe.describe()),
            Self::Prefix(recipe, max_bytes) => {
                format!("the first {max_bytes} bytes of {}", recipe.describe())
            }
            Self::Cut(recipe, separators) => {
                format!("{}, up to any of the characters {separators:?}", recipe.describe())
            }
            Self::First(recipes) | Self::Any(recipes) => list(recipes, ", or else "),
            Self::Join(recipes) => list(recipes, " together with "),
        }
    }
}

impl TokenSource {
    /// Returns the claims of the token: the JSON document between its two dots.
    fn claims<H: Headers + ?Sized>(
        &self,
        parts: &RequestParts<'_, H>,
    ) -> Result<Vec<u8>, KeyError> {
        let token = self.find(parts)?;
        let mut pieces = token.split(|b| *b == b'.');
        let (Some(_), Some(claims), Some(_), None) =
            (pieces.next(), pieces.next(), pieces.next(), pieces.next())
        else {
            return Err(KeyError::Unreadable);
        };
        base64(claims)
    }

    fn find<'a, H: Headers + ?Sized>(&self, parts: &RequestParts<'a, H>) -> KeyResult<'a> {
        match self {
            Self::In(part) => part.key(parts),
            Self::Bearer => {
                let line = only(parts.headers.values("authorization"))?;
                let (scheme, token) = line.split_at(line.len().min(BEARER.len()));
                let is_bearer = scheme.eq_ignore_ascii_case(BEARER);
                if is_bearer { Ok(token.trim_ascii().into()) } else { Err(KeyError::NoKey) }
            }
        }
    }
}

const BEARER: &[u8] = b"bearer ";

impl AddressPrefix {
    /// The whole address.
    const WHOLE: Self = Self { v4: 32, v6: 128 };

    /// Returns the network of an address as text, or the address itself if the prefix is the whole
    /// address. An IPv4 address mapped to IPv6 counts as IPv4.
    fn of(self, address: IpAddr) -> String {
        match address.to_canonical() {
            IpAddr::V4(v4) => {
                let mask = u32::MAX.checked_shl(32 - u32::from(self.v4)).unwrap_or(0);
                std::net::Ipv4Addr::from_bits(v4.to_bits() & mask).to_string()
            }
            IpAddr::V6(v6) => {
                let mask = u128::MAX.checked_shl(128 - u32::from(self.v6)).unwrap_or(0);
                std::net::Ipv6Addr::from_bits(v6.to_bits() & mask).to_string()
            }
        }
    }
}

impl PathTemplate {
    /// Returns the undecoded segment with the key, if the path matches.
    fn find<'a>(&self, path: &'a str) -> Option<&'a str> {
        let mut found = None;
        let mut given = path.strip_prefix('/')?.split('/');
        for (n, wanted) in self.segments.iter().enumerate() {
            let segment = given.next()?;
            if n == usize::from(self.key) {
                found = Some(segment);
            } else if let Some(wanted) = wanted
                && !segment_matches(segment, wanted)
            {
                return None;
            }
        }
        if self.is_open || given.next().is_none() { found } else { None }
    }
}

/// Compares a segment with a name. Names may be encoded too: a task reads `%73hops` as `shops`.
fn segment_matches(segment: &str, wanted: &str) -> bool {
    segment == wanted || KeySource::decoded(segment).is_ok_and(|plain| *plain == *wanted.as_bytes())
}

/// Returns an entry of a gRPC call's metadata. Names of binary entries end with `-bin`.
fn metadata<'a, H: Headers + ?Sized>(
    entry: &KeySource,
    parts: &RequestParts<'a, H>,
) -> KeyResult<'a> {
    let value = entry.find(parts)?;
    match entry {
        KeySource::Header(name) if name.ends_with("-bin") => base64(&value).map(Cow::Owned),
        _ => Ok(value),
    }
}

fn hex<'a>(hash: SliceKey) -> Cow<'a, [u8]> {
    hash.to_string().into_bytes().into()
}

fn first_bytes(key: Cow<'_, [u8]>, max_bytes: usize) -> Cow<'_, [u8]> {
    match key {
        Cow::Borrowed(key) => Cow::Borrowed(&key[..key.len().min(max_bytes)]),
        Cow::Owned(mut key) => {
            key.truncate(max_bytes);
            Cow::Owned(key)
        }
    }
}

fn before_any<'a>(key: Cow<'a, [u8]>, separators: &str) -> KeyResult<'a> {
    match key.iter().position(|byte| separators.as_bytes().contains(byte)) {
        None => Ok(key),
        Some(0) => Err(KeyError::Empty),
        Some(length) => Ok(first_bytes(key, length)),
    }
}

/// Appends a part of a joined key after its length.
fn append_part(joined: &mut Vec<u8>, part: &[u8]) -> Result<(), KeyError> {
    if part.is_empty() {
        return Err(KeyError::Empty);
    }
    let length = u16::try_from(part.len()).map_err(|_| KeyError::TooLong(part.len()))?;
    joined.extend_from_slice(&length.to_be_bytes());
    joined.extend_from_slice(part);
    Ok(())
}

/// Decodes base64 in either alphabet (RFC 4648, 4 and 5), with or without padding.
fn base64(text: &[u8]) -> Result<Vec<u8>, KeyError> {
    let end = text.iter().rposition(|b| *b != b'=').map_or(0, |last| last + 1);
    let mut plain = Vec::with_capacity(end * 3 / 4);
    let mut bits = 0_u32;
    let mut bit_count = 0;
    for byte in &text[..end] {
        let value = match byte {
            b'A'..=b'Z' => byte - b'A',
            b'a'..=b'z' => byte - b'a' + 26,
            b'0'..=b'9' => byte - b'0' + 52,
            b'+' | b'-' => 62,
            b'/' | b'_' => 63,
            _ => return Err(KeyError::Unreadable),
        };
        bits = (bits << 6) | u32::from(value);
        bit_count += 6;
        if bit_count >= 8 {
            bit_count -= 8;
            plain.push((bits >> bit_count) as u8);
        }
    }
    // The remaining bits must be zero. Otherwise two texts would give the same key.
    if bit_count < 6 && bits & ((1 << bit_count) - 1) == 0 {
        Ok(plain)
    } else {
        Err(KeyError::Unreadable)
    }
}

#[cfg(test)]
mod tests;
