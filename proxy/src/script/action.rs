//! What a script asks the proxy to do.

use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use mandoline::http::key::KeyFrom;
use mlua::{FromLuaMulti, Lua, LuaString, MultiValue, Table, Value};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::config::headers::{FieldName, HeaderKey};
use crate::own_responses::refusals::ReadyResponse;
use crate::script::counts::NAME_MAX_BYTES;
use crate::script::objects::{final_status, header_value};

/// What a script asks the proxy to do.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    /// Ends the script, and answers the request.
    Answer(Box<ReadyResponse>),
    /// Reads the request's body, and returns all of it or the part that a key expression finds.
    Body(Option<KeyFrom>),
    /// Adds to a counter that all workers share, and returns it.
    Count { name: Vec<u8>, by: u64, window: Duration },
    /// Asks a lookup of the configuration.
    Lookup { name: String, key: Vec<u8> },
    /// Holds the request for a while.
    Pause(Duration),
    /// Counts the request under a name.
    Tag(String),
}

/// The longest pause by a script. Clients and other proxies rarely wait longer.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// How long a counter lasts by default, and at most.
const WINDOW: Duration = Duration::from_secs(60);
const WINDOW_MAX: Duration = Duration::from_secs(86_400);

/// The longest tag: a label in metrics.
const TAG_MAX_BYTES: usize = 63;

impl Action {
    /// Parses the arguments of a function.
    pub(super) fn parse(lua: &Lua, name: &str, arguments: MultiValue) -> Result<Self, String> {
        match name {
            "answer" => {
                let (status, body, headers): (u16, Option<LuaString>, Option<Table>) =
                    unpack(lua, arguments, "answer(status, text, headers)")?;
                answer(lua, status, body.as_ref(), headers.as_ref())
            }
            "redirect" => {
                let (to, status): (LuaString, Option<u16>) =
                    unpack(lua, arguments, "redirect(url, status)")?;
                redirect(&to.as_bytes(), status.unwrap_or(302))
            }
            "body" => {
                let part: Option<String> = unpack(lua, arguments, "body(part)")?;
                let part = part.map(|part| part.parse()).transpose();
                part.map(Self::Body).map_err(|error| format!("body: {error}"))
            }
            "count" => {
                let (name, window, by): (LuaString, Option<f64>, Option<u64>) =
                    unpack(lua, arguments, "count(name, seconds, by)")?;
                let name = name.as_bytes().to_vec();
                if name.len() > NAME_MAX_BYTES {
                    return Err(format!("count: the name is longer than {NAME_MAX_BYTES} bytes"));
                }
                let window = window.map_or(Ok(WINDOW), |window| {
                    seconds(window, WINDOW_MAX).ok_or("count: the time is not 0 to 86400 seconds")
                })?;
                Ok(Self::Count { name, by: by.unwrap_or(1), window })
            }
            "lookup" => {
                let (name, key): (String, LuaString) = unpack(lua, arguments, "lookup(name, key)")?;
                Ok(Self::Lookup { name, key: key.as_bytes().to_vec() })
            }
            "pause" => {
                let length: f64 = unpack(lua, arguments, "pause(seconds)")?;
                let length = seconds(length, PAUSE_MAX);
                length.map(Self::Pause).ok_or_else(|| "pause: use 0 to 60 seconds".to_owned())
            }
            "tag" => {
                let tag: String = unpack(lua, arguments, "tag(name)")?;
                if !(1..=TAG_MAX_BYTES).contains(&tag.len()) {
                    return Err(format!("tag: use a name of 1 to {TAG_MAX_BYTES} bytes"));
                }
                // A tag may come from the request, and people read metrics in a terminal.
                Ok(Self::Tag(printable(&tag)))
            }
            other => unreachable!("{other} is no function of the proxy"),
        }
    }
}

/// Escapes control characters, and marks for the direction of writing.
fn printable(tag: &str) -> String {
    let needs_escape = |c: &char| {
        c.is_control()
            || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    let shown =
        |c: char| if needs_escape(&c) { c.escape_unicode().to_string() } else { c.to_string() };
    tag.chars().map(shown).collect()
}

fn unpack<T: FromLuaMulti>(lua: &Lua, arguments: MultiValue, usage: &str) -> Result<T, String> {
    lua.unpack_multi(arguments).map_err(|error| format!("wrong arguments: use {usage} ({error})"))
}

fn seconds(length: f64, max: Duration) -> Option<Duration> {
    Duration::try_from_secs_f64(length).ok().filter(|length| *length <= max)
}

fn answer(
    lua: &Lua,
    status: u16,
    body: Option<&LuaString>,
    given: Option<&Table>,
) -> Result<Action, String> {
    let status = final_status(status)?;
    let body = body.map(|body| Bytes::copy_from_slice(&body.as_bytes())).unwrap_or_default();
    let mut headers = HeaderMap::new();
    if !body.is_empty() {
        let text = HeaderValue::from_static("text/plain; charset=utf-8");
        headers.insert(header::CONTENT_TYPE, text);
    }
    for pair in given.into_iter().flat_map(Table::pairs::<String, Value>) {
        let (name, value) = pair.map_err(|error| format!("answer: {error}"))?;
        let FieldName(HeaderKey(name)) =
            name.parse().map_err(|error| format!("answer: {error}"))?;
        let value = header_value(lua, &name, value).map_err(|error| format!("answer: {error}"))?;
        headers.insert(name, value);
    }
    Ok(Action::Answer(Box::new(ReadyResponse { status, headers, body })))
}

/// Makes a redirect. A URL from the request may have characters that no header should hold.
fn redirect(to: &[u8], status: u16) -> Result<Action, String> {
    if !matches!(status, 301 | 302 | 303 | 307 | 308) {
        return Err(format!("redirect: {status} is no redirect: use 301, 302, 303, 307 or 308"));
    }
    let url = percent_encode(to, NOT_GRAPHIC).to_string();
    let url = HeaderValue::try_from(url).expect("the URL is visible ASCII");
    Ok(Action::Answer(Box::new(ReadyResponse {
        status: final_status(status)?,
        headers: [(header::LOCATION, url)].into_iter().collect(),
        body: Bytes::new(),
    })))
}

/// The characters to encode in the URL of a redirect.
const NOT_GRAPHIC: &AsciiSet = &CONTROLS.add(b' ');
