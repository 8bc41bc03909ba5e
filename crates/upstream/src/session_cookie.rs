//! The cookie that a route gives to clients without a session, as a user writes it.

use std::fmt;
use std::str::FromStr;

use http::header::{HeaderMap, HeaderName, SET_COOKIE};
use mandoline::http::key::KeyFrom;
use mandoline_config_values::invalid_text::{InvalidText, shown};
use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use mandoline_core::model::key_source::KeySource;

/// In a request to a task: the proxy has just made the cookie, so the client has yet to return it.
pub const NEW_SESSION: HeaderName = HeaderName::from_static("mandoline-new-session");

/// A cookie in the syntax of `Set-Cookie`, without a value: `cart; Max-Age=86400`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionCookie {
    text: Box<str>,
    name: Box<str>,
    key: KeyFrom,
    // The attributes, each after `; `. `Secure` is left out if only the client's connection decides
    // about it.
    attributes: Box<str>,
    is_secure: bool,
    /// Whether it has `SameSite=None`.
    is_cross_site: bool,
}

impl SessionCookie {
    /// Returns the name.
    pub const fn name(&self) -> &str {
        &self.name
    }

    /// Returns the cookie as the key of a request.
    pub const fn key(&self) -> &KeyFrom {
        &self.key
    }

    /// Returns true if browsers accept the cookie only over HTTPS.
    pub const fn needs_https(&self) -> bool {
        self.is_secure
    }

    /// Returns true if browsers send the cookie with all requests from other sites.
    pub const fn is_cross_site(&self) -> bool {
        self.is_cross_site
    }

    /// Returns true if a response sets a cookie of this name.
    pub fn is_set_by(name: &str, response: &HeaderMap) -> bool {
        response.get_all(SET_COOKIE).iter().any(|line| {
            let set = line.as_bytes().split(|byte| *byte == b'=').next().unwrap_or_default();
            set.trim_ascii() == name.as_bytes()
        })
    }

    /// Returns the value of `Set-Cookie` for a new session.
    pub fn with_value(&self, value: &str, is_https: bool) -> String {
        let Self { name, attributes, is_secure, .. } = self;
        let secure = if is_https || *is_secure { "; Secure" } else { "" };
        format!("{name}={value}{attributes}{secure}")
    }
}

read_from_text!(schema if feature = "schema"; SessionCookie);

impl TextForm for SessionCookie {}

impl FromStr for SessionCookie {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let mut parts = text.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let key = format!("cookie:{name}").parse::<KeySource>();
        let key = key.map_err(|_| {
            InvalidText::new(name, "is not the name of a cookie: use letters, digits, - and _")
        })?;
        let mut path = "/";
        let mut same_site = "Lax";
        let mut others = String::new();
        let mut is_secure = false;
        let mut has_domain = false;
        for part in parts.filter(|part| !part.is_empty()) {
            let (attribute, value) = part.split_once('=').unwrap_or((part, ""));
            let value = value.trim();
            let bad = |name, hint| InvalidText(format!("{name} is {:?}: {hint}", shown(value)));
            match &*attribute.trim().to_ascii_lowercase() {
                "max-age" => {
                    let seconds = value.parse::<u32>().ok().filter(|seconds| *seconds > 0);
                    let seconds =
                        seconds.ok_or_else(|| bad("Max-Age", "use a number of seconds above 0"))?;
                    others += &format!("; Max-Age={seconds}");
                }
                "domain" => {
                    let is_domain_byte =
                        |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'.';
                    if value.is_empty() || !value.bytes().all(is_domain_byte) {
                        return Err(bad("Domain", "use a name such as example.com"));
                    }
                    others += &format!("; Domain={value}");
                    has_domain = true;
                }
                "path" => {
                    let is_plain = value.bytes().all(|b| b.is_ascii_graphic());
                    if !value.starts_with('/') || !is_plain {
                        return Err(bad("Path", "begin it with /, without spaces"));
                    }
                    path = value;
                }
                "samesite" => {
                    let known = SAME_SITE.into_iter().find(|one| one.eq_ignore_ascii_case(value));
                    same_site = known.ok_or_else(|| bad("SameSite", SAME_SITE_ADVICE))?;
                }
                "secure" => is_secure = true,
                "httponly" => {}
                "partitioned" => {
                    others += "; Partitioned";
                    is_secure = true;
                }
                _ => {
                    return Err(InvalidText(format!(
                        "a session cookie has no attribute {:?}: use Max-Age, Domain, Path, SameSite, Secure, HttpOnly or Partitioned",
                        shown(attribute)
                    )));
                }
            }
        }
        let has_prefix = |prefix: &str| name.to_ascii_lowercase().starts_with(prefix);
        if has_prefix("__host-") && (has_domain || path != "/") {
            let why =
                "browsers accept a cookie named __Host-.. only with Path=/ and without Domain";
            return Err(InvalidText(why.to_owned()));
        }
        let is_cross_site = same_site == "None";
        // Browsers accept these only with `Secure`, also behind a proxy that ends TLS and does not
        // say so.
        let needs_secure = is_cross_site || SECURE_PREFIXES.into_iter().any(has_prefix);
        Ok(Self {
            text: text.into(),
            name: name.into(),
            key: key.into(),
            attributes: format!("; Path={path}{others}; HttpOnly; SameSite={same_site}").into(),
            is_secure: is_secure || needs_secure,
            is_cross_site,
        })
    }
}

const SAME_SITE: [&str; 2] = ["Lax", "None"];
const SAME_SITE_ADVICE: &str = "use Lax or None. Browsers leave a Strict cookie out when a visitor follows a link from another site, which would end the session";
const SECURE_PREFIXES: [&str; 3] = ["__secure-", "__host-", "__http-"];

impl fmt::Display for SessionCookie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(text: &str) -> Result<String, String> {
        let cookie = text.parse::<SessionCookie>().map_err(|error| error.to_string())?;
        Ok(cookie.with_value("1", false))
    }

    #[test]
    fn attributes_are_those_of_set_cookie() {
        for (text, expected) in [
            ("cart", "cart=1; Path=/; HttpOnly; SameSite=Lax"),
            ("cart;max-age=60 ; PATH=/a;", "cart=1; Path=/a; Max-Age=60; HttpOnly; SameSite=Lax"),
            (
                "c; Domain=a.example; HttpOnly",
                "c=1; Path=/; Domain=a.example; HttpOnly; SameSite=Lax",
            ),
            ("__c", "__c=1; Path=/; HttpOnly; SameSite=Lax"),
            ("c; Partitioned", "c=1; Path=/; Partitioned; HttpOnly; SameSite=Lax; Secure"),
            ("c; samesite=none", "c=1; Path=/; HttpOnly; SameSite=None; Secure"),
            ("__Host-c", "__Host-c=1; Path=/; HttpOnly; SameSite=Lax; Secure"),
        ] {
            assert_eq!(written(text).as_deref(), Ok(expected), "{text}");
        }
        let cookie: SessionCookie = "cart".parse().unwrap();
        assert_eq!(cookie.with_value("1", true), "cart=1; Path=/; HttpOnly; SameSite=Lax; Secure");
    }

    #[test]
    fn an_error_says_what_is_valid() {
        for (text, expected) in [
            ("", "is not the name of a cookie"),
            ("my cart", "is not the name of a cookie"),
            ("cart=1", "is not the name of a cookie"),
            ("a/cookie:b", "is not the name of a cookie"),
            ("c; Expires=Thu", "has no attribute \"Expires\": use Max-Age"),
            ("c; Max-Age=1h", "use a number of seconds above 0"),
            ("c; Max-Age=0", "use a number of seconds above 0"),
            ("c; Domain=a b", "use a name such as example.com"),
            ("c; Path=a", "begin it with /"),
            ("c; SameSite=no", "use Lax or None"),
            ("c; SameSite=strict", "would end the session"),
            ("__host-c; Domain=a.example", "only with Path=/"),
        ] {
            let error = written(text).expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
