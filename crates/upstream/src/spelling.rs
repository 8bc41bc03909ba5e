//! The plain form of a path or a query. Servers and applications decode more than they should, so
//! that a request can hide what it asks for: `/%2e%2e/` and `/%252e%252e/` may both become `/../`.

use std::borrow::Cow;

use memchr::memmem;

/// How often to decode a text. Scanners encode it up to three times.
const ROUNDS: usize = 3;

/// The forms that servers may take a path for.
#[derive(Debug)]
pub struct PathForms<'a> {
    /// The path as `plain_path` returns it.
    pub plain: Cow<'a, [u8]>,
    /// The forms that differ from the plain one. Most paths have none.
    pub others: Vec<Vec<u8>>,
}

impl<'a> PathForms<'a> {
    /// Finds the forms of a path.
    pub fn of(path: &'a str) -> Self {
        if is_plain_path(path.as_bytes()) && (path.len() < 2 || !path.ends_with('/')) {
            return Self { plain: path.as_bytes().into(), others: Vec::new() };
        }
        let plain = plain_path(path);
        let mut others = Vec::from_iter(resolved_path(&plain));

        // A parameter ends at the next slash, so it matters when a server drops it. `/;%2fa/b` is
        // `/a/b` if it is decoded first, but `/b` for Tomcat, which decodes afterwards.
        let mut text = path.as_bytes().to_vec();
        for _ in 0..ROUNDS {
            if text.contains(&b';') {
                let form = simplified(&without_parameters(&text).collect::<Vec<u8>>());
                if form != *plain && !others.contains(&form) {
                    others.extend(resolved_path(&form));
                    others.push(form);
                }
            }
            text = decode_once(&text);
        }
        Self { plain, others }
    }

    /// Returns true if any form passes a test.
    pub fn any(&self, test: impl Fn(&[u8]) -> bool) -> bool {
        test(&self.plain) || self.others.iter().any(|form| test(form))
    }
}

/// Decodes a path as far as a careless server might. A backslash becomes a slash, and several
/// slashes become one. `.` between slashes is dropped, and so are parameters, as in `/admin;x=1/`.
/// `..` stays.
pub fn plain_path(path: &str) -> Cow<'_, [u8]> {
    if is_plain_path(path.as_bytes()) {
        return path.as_bytes().into();
    }
    simplified(path.as_bytes()).into()
}

fn simplified(path: &[u8]) -> Vec<u8> {
    let mut joined = Vec::with_capacity(path.len());
    for byte in without_parameters(&decoded(path)) {
        if byte == b'/' && joined.ends_with(b"/.") {
            joined.pop();
        } else if byte != b'/' || !joined.ends_with(b"/") {
            joined.push(byte);
        }
    }
    if joined.ends_with(b"/.") {
        joined.pop();
    }
    joined
}

/// Leaves out each part from a semicolon up to the next slash.
fn without_parameters(path: &[u8]) -> impl Iterator<Item = u8> {
    let mut is_parameter = false;
    path.iter().copied().filter(move |byte| {
        is_parameter = *byte == b';' || (is_parameter && *byte != b'/');
        !is_parameter
    })
}

/// Returns true if a path has nothing to decode, to join or to drop, as most have.
fn is_plain_path(path: &[u8]) -> bool {
    // Blocks of a fixed size let the compiler look at many bytes at a time.
    const BLOCK: usize = 32;
    let mut rest = path;
    loop {
        let mut block = [0; BLOCK];
        let length = rest.len().min(BLOCK);
        block[..length].copy_from_slice(&rest[..length]);
        let is_special =
            |byte: u8| (byte == b'%') | (byte == b'\\') | (byte == b';') | !byte.is_ascii();
        let has_special =
            block.iter().fold(false, |has_special, byte| has_special | is_special(*byte));
        let has_slash_sequence = (1..BLOCK).fold(false, |has_slash_sequence, at| {
            has_slash_sequence
                | ((block[at - 1] == b'/') & ((block[at] == b'/') | (block[at] == b'.')))
        });
        if has_special | has_slash_sequence {
            return false;
        }
        if rest.len() <= BLOCK {
            return true;
        }
        // The next block begins with the last byte of this one.
        rest = &rest[BLOCK - 1..];
    }
}

/// Returns where a path with `..` leads, and a path without its final slash. Returns `None` if that
/// is the same path.
fn resolved_path(plain: &[u8]) -> Option<Vec<u8>> {
    let has_dots = memmem::find(plain, b"/..").is_some();
    if !has_dots && (plain.len() < 2 || !plain.ends_with(b"/")) {
        return None;
    }
    let mut names: Vec<&[u8]> = Vec::new();
    for name in plain.split(|byte| *byte == b'/') {
        match name {
            b".." => {
                names.pop();
            }
            b"" => {}
            name => names.push(name),
        }
    }
    let resolved = [b"/", &*names.join(&b'/')].concat();
    (resolved != plain).then_some(resolved)
}

/// Decodes percent-encoding, once.
pub fn percent_decoded(text: &str) -> Vec<u8> {
    decode_once(text.as_bytes())
}

/// Decodes a query as far as a careless application might. `+` is a space, and a backslash becomes
/// a slash.
pub fn plain_query(query: &str) -> Cow<'_, [u8]> {
    if !query.contains('+') {
        return decoded(query.as_bytes());
    }
    // An encoded `+` is a plus, so this comes first.
    decoded(query.replace('+', " ").as_bytes()).into_owned().into()
}

/// Decodes a text until nothing changes, with `/` for each backslash.
fn decoded(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.iter().any(|byte| matches!(byte, b'%' | b'\\' | 0x80..)) {
        return text.into();
    }
    let mut plain = text.to_vec();
    for _ in 0..ROUNDS {
        let next = decode_once(&plain);
        if next == plain {
            break;
        }
        plain = next;
    }
    plain.iter_mut().filter(|byte| **byte == b'\\').for_each(|byte| *byte = b'/');
    plain.into()
}

fn decode_once(text: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [byte, after @ ..] = rest {
        (decoded, rest) = match encoded_byte(rest) {
            Some(code) => (push(decoded, code), &rest[3..]),
            None => (push(decoded, *byte), after),
        };
    }
    decoded
}

/// Returns the byte that stands at the beginning of a text in percent-encoding, if there is one.
pub fn encoded_byte(text: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = text else { return None };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    u8::try_from(digit(*high)? * 16 + digit(*low)?).ok()
}

/// Adds a byte. If it completes a longer form of an ASCII character than UTF-8 allows, such as
/// `C0 AE` for a dot, the character takes its place.
fn push(mut text: Vec<u8>, byte: u8) -> Vec<u8> {
    text.push(byte);
    let (length, code) = match text[..] {
        [.., lead @ (0xc0 | 0xc1), last @ 0x80..=0xbf] => (2, (lead & 1) << 6 | (last & 0x3f)),
        [.., 0xe0, lead @ (0x80 | 0x81), last @ 0x80..=0xbf] => {
            (3, (lead & 1) << 6 | (last & 0x3f))
        }
        _ => return text,
    };
    text.truncate(text.len() - length);
    text.push(code);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_one_form_however_it_is_spelled() {
        for (path, plain) in [
            ("/carts/1", "/carts/1"),
            ("/", "/"),
            ("/a.b/c..d/...", "/a.b/c..d/..."),
            ("/%61dmin", "/admin"),
            ("/a/../b", "/a/../b"),
            ("/a/%2e%2e/b", "/a/../b"),
            ("/a/%252e%252E%252fb", "/a/../b"),
            ("/a/%25252e./b", "/a/../b"),
            ("/a/..%c0%afb", "/a/../b"),
            ("/a/%e0%80%ae./b", "/a/../b"),
            ("/a\\..\\b", "/a/../b"),
            ("/a/..%5cb", "/a/../b"),
            ("//admin///x", "/admin/x"),
            ("/./admin/./x/.", "/admin/x/"),
            ("/100%", "/100%"),
            ("/%zz%4", "/%zz%4"),
            ("/caf%C3%A9", "/caf\u{e9}"),
            ("/a%00b", "/a\0b"),
            ("/a+b", "/a+b"),
            ("/admin;x=1/users", "/admin/users"),
            ("/public/..;/admin", "/public/../admin"),
            ("/a;b;c", "/a"),
            ("/a%3bx/b", "/a/b"),
        ] {
            let text = plain_path(path);
            assert_eq!(String::from_utf8_lossy(&text), plain, "{path}");
        }
    }

    #[test]
    fn parameters_are_dropped_before_and_after_decoding() {
        for path in ["/;%2fa/b", "/;%5ca/b", "/;%252fa/b", "/.;%2fa/b", "/%3b%252fa/b", "/;\\a/b"] {
            let forms = PathForms::of(path);
            assert_eq!(*forms.plain, *b"/a/b", "{path}");
            assert_eq!(forms.others, [b"/b"], "{path}");
        }
        assert!(PathForms::of("/a;%2fx/../b").any(|form| form == b"/b"));
        assert!(PathForms::of("/a;v=1/b").others.is_empty());
    }

    #[test]
    fn dots_lead_up_and_a_final_slash_leads_nowhere() {
        for (plain, resolved) in [
            ("/a/../b", Some("/b")),
            ("/../../b/", Some("/b")),
            ("/a/..", Some("/")),
            ("/login/", Some("/login")),
            ("/..a/b", None),
            ("/a/b", None),
            ("/", None),
        ] {
            let found = resolved_path(plain.as_bytes());
            assert_eq!(found.as_deref(), resolved.map(str::as_bytes), "{plain}");
        }
    }

    #[test]
    fn a_query_is_decoded_like_a_form() {
        for (query, plain) in [
            ("q=a+b", "q=a b"),
            ("q=a%2Bb", "q=a+b"),
            ("f=..%2F..%5cetc", "f=../../etc"),
            ("q=%E6%9D%B1", "q=\u{6771}"),
            ("next=//a.org/./b", "next=//a.org/./b"),
        ] {
            assert_eq!(String::from_utf8_lossy(&plain_query(query)), plain, "{query}");
        }
    }

    #[test]
    fn a_long_path_is_read_to_its_end() {
        for length in 0..100 {
            let plain = format!("/{}", "a".repeat(length));
            assert!(matches!(plain_path(&plain), Cow::Borrowed(_)), "{plain}");
            for (end, expected) in
                [("//b", "/b"), ("/./b", "/b"), ("%62", "b"), ("\\b", "/b"), (";b", "")]
            {
                let found = plain_path(&format!("{plain}{end}")).into_owned();
                assert_eq!(found, plain_path(&format!("{plain}{expected}")).as_ref(), "{end}");
            }
        }
    }

    #[test]
    fn an_ordinary_path_costs_no_copy() {
        assert!(matches!(plain_path("/carts/1.json"), Cow::Borrowed(_)));
        assert!(matches!(plain_query("a=1&b=2"), Cow::Borrowed(_)));
    }
}
