//! Words, quoted text and escapes, shared by most formats.

use std::borrow::Cow;

/// Splits off the next word.
pub(super) fn word(text: &str) -> Option<(&str, &str)> {
    let text = text.trim_ascii_start();
    let end = text.bytes().position(|b| b.is_ascii_whitespace()).unwrap_or(text.len());
    (end > 0).then(|| text.split_at(end))
}

/// Splits off the next quoted text, without removing its escapes.
pub(super) fn quoted(text: &str) -> Option<(&str, &str)> {
    let text = text.trim_ascii_start().strip_prefix('"')?;
    let mut escaped = false;
    let end = text.bytes().position(|b| {
        let ends = b == b'"' && !escaped;
        escaped = b == b'\\' && !escaped;
        ends
    })?;
    Some((&text[..end], &text[end + 1..]))
}

/// Splits off the next word or quoted text.
pub(super) fn field(text: &str) -> Option<(&str, &str)> {
    if text.trim_ascii_start().starts_with('"') { quoted(text) } else { word(text) }
}

/// Replaces the escapes `\"`, `\\` and `\xhh`. Bytes outside UTF-8 are replaced, too.
pub(super) fn unescape(text: &str) -> Cow<'_, str> {
    decode(text, '\\', |rest| match rest {
        [b'\\', b'x', high, low, ..] => Some((hex_byte(*high, *low)?, 4)),
        [b'\\', second @ (b'"' | b'\\'), ..] => Some((*second, 2)),
        _ => None,
    })
}

/// Replaces escapes, which begin with `mark`. `escape` returns the byte for the escape at the start
/// of a text, and the length of the escape.
pub(super) fn decode(
    text: &str,
    mark: char,
    escape: fn(&[u8]) -> Option<(u8, usize)>,
) -> Cow<'_, str> {
    if !text.contains(mark) {
        return Cow::Borrowed(text);
    }
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some(first) = rest.first() {
        let (byte, length) = escape(rest).unwrap_or((*first, 1));
        out.push(byte);
        rest = &rest[length..];
    }
    Cow::Owned(String::from_utf8_lossy(&out).into_owned())
}

/// Returns the byte that two hex digits stand for.
pub(super) fn hex_byte(high: u8, low: u8) -> Option<u8> {
    let digit = |digit: u8| char::from(digit).to_digit(16);
    Some((digit(high)? * 16 + digit(low)?) as u8)
}
