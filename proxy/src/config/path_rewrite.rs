//! Another path for the tasks of a route than for its clients.
//!
//! A final slash stays as the client sent it: with `strip: /chat` and `add: /v1/chat`, `/chat`
//! becomes `/v1/chat`, and `/chat/` becomes `/v1/chat/`. `Location` in responses is not changed.
//! Many frameworks read the prefix from `x-forwarded-prefix`, which a header rule can set.

use std::borrow::Cow;
use std::str::FromStr;

use http::Uri;
use http::uri::PathAndQuery;
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use mandoline_upstream::spelling::encoded_byte;
use serde::Deserialize;

/// Another beginning for the path of requests on their way to a task. Keys and conditions see the
/// path of the client.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "rewrite"))]
pub struct PathRewrite {
    /// Whole segments to remove from the start of paths that have them.
    pub strip: Option<PathPrefix>,
    /// Whole segments to put at the start, after `strip`.
    pub add: Option<PathPrefix>,
}

/// Whole segments at the beginning of a path, such as `/api/v1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathPrefix(Box<str>);

read_from_text!(PathPrefix);

impl TextForm for PathPrefix {
    const NAME: Option<&str> = Some("path_prefix");
    const ABOUT: &str = "Whole segments at the start of a path, such as `/api/v1`.";
    const PATTERN: Option<&str> = Some(r"^(/[A-Za-z0-9._~!$&'()*+,;=:@-]+)+/*$");
}

impl FromStr for PathPrefix {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let prefix = text.trim_end_matches('/');
        let allowed = |b: u8| b.is_ascii_alphanumeric() || b"-._~!$&'()+,;=:@/".contains(&b);
        let is_good = prefix.starts_with('/')
            && prefix.bytes().all(allowed)
            && prefix[1..].split('/').all(|name| !matches!(name, "" | "." | ".."));
        let what = "is not the beginning of a path: use whole segments without *, such as /api/v1";
        is_good.then(|| Self(prefix.into())).ok_or_else(|| InvalidText::new(text, what))
    }
}

impl PathRewrite {
    /// Returns the target for a task, or the reason why the request is refused.
    pub(crate) fn apply<'a>(&self, target: &'a Uri) -> Result<Cow<'a, Uri>, &'static str> {
        let path = target.path();
        if !path.starts_with('/') {
            return Ok(Cow::Borrowed(target));
        }
        let strip = self.strip.as_ref().map_or("", |PathPrefix(prefix)| prefix);
        let add = self.add.as_ref().map_or("", |PathPrefix(prefix)| prefix);
        let rest = without_prefix(path, strip).unwrap_or(path);
        let mut rewritten =
            format!("{add}{}", if rest.is_empty() && add.is_empty() { "/" } else { rest });
        // Two slashes at the beginning could pass for a host. With one, the path might be that of
        // another route, with other rules.
        if rewritten.starts_with("//") && !path.starts_with("//") {
            return Err(TWO_SLASHES);
        }
        if let Some(query) = target.query() {
            rewritten.push('?');
            rewritten.push_str(query);
        }
        let mut parts = target.clone().into_parts();
        parts.path_and_query = Some(PathAndQuery::try_from(rewritten).map_err(|_| TOO_LONG)?);
        Uri::from_parts(parts).map(Cow::Owned).map_err(|_| TOO_LONG)
    }
}

const TWO_SLASHES: &str = "the path has two slashes in a row: send it with one";
const TOO_LONG: &str = "the path is too long for this route: send less than 64 KiB";

/// Removes whole segments at the beginning, in any spelling. An encoded slash belongs to its
/// segment, as in the conditions of routes.
fn without_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let mut rest = path.as_bytes();
    for wanted in prefix.bytes() {
        let (found, length) = match encoded_byte(rest) {
            Some(code) => (code, 3),
            None => (*rest.first()?, 1),
        };
        if found != wanted || (length == 3 && found == b'/') {
            return None;
        }
        rest = &rest[length..];
    }
    matches!(rest.first(), None | Some(b'/')).then(|| &path[path.len() - rest.len()..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_stripped_and_added_as_whole_segments() {
        let prefix = |text: &str| Some(text.parse().unwrap());
        let rewrite = PathRewrite { strip: prefix("/api"), add: prefix("/v1/") };
        for (path, rewritten) in [
            ("/api/users?a=/api", "/v1/users?a=/api"),
            ("/api", "/v1"),
            ("/api/", "/v1/"),
            ("/%61pi/caf%C3%A9", "/v1/caf%C3%A9"),
            ("/api//users/", "/v1//users/"),
            ("/apis/users", "/v1/apis/users"),
            ("/api%2Fusers", "/v1/api%2Fusers"),
            ("*", "*"),
        ] {
            let target = path.parse().unwrap();
            assert_eq!(rewrite.apply(&target).unwrap().to_string(), rewritten, "{path}");
        }
        for bad in ["", "/", "api", "/a//b", "/a/../b", "/a?b", "/a b", "/%41", "/api/*"] {
            assert!(bad.parse::<PathPrefix>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_path_that_cannot_be_rewritten_is_refused() {
        let check = |rewrite: &PathRewrite, path: &str| {
            rewrite.apply(&path.parse().unwrap()).map(|target| target.to_string())
        };
        let strips = PathRewrite { strip: "/api".parse().ok(), add: None };
        assert_eq!(check(&strips, "/api//admin/x"), Err(TWO_SLASHES));
        assert_eq!(check(&strips, "/api?a"), Ok("/?a".to_owned()));
        assert_eq!(check(&strips, "/api/a//b"), Ok("/a//b".to_owned()));
        assert_eq!(check(&strips, "//admin/x"), Ok("//admin/x".to_owned()));
        let adds = PathRewrite { strip: None, add: "/v1".parse().ok() };
        assert_eq!(check(&adds, &format!("/{}", "a".repeat(65_532))), Err(TOO_LONG));
    }
}
