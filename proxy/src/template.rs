//! Templates: text with values in braces, such as `{client}`.

use std::mem::take;

/// A part of a template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TemplatePart<V> {
    /// Literal text.
    Text(Box<str>),
    /// A value that the template names.
    Value(V),
}

/// Splits a template at its values, which `value` finds by their names. A literal brace is written
/// twice; `unmatched` is the error for any other one.
pub(crate) fn parse_template<V, E>(
    text: &str,
    value: impl Fn(&str) -> Result<V, E>,
    unmatched: impl Fn() -> E,
) -> Result<Vec<TemplatePart<V>>, E> {
    let mut parts = Vec::new();
    let mut plain = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(['{', '}']) {
        plain.push_str(&rest[..at]);
        let (brace, after) = rest[at..].split_at(1);
        if let Some(after) = after.strip_prefix(brace) {
            plain.push_str(brace);
            rest = after;
            continue;
        }
        let name = after.split_once('}').filter(|_| brace == "{");
        let (name, after) = name.ok_or_else(&unmatched)?;
        if !plain.is_empty() {
            parts.push(TemplatePart::Text(take(&mut plain).into()));
        }
        parts.push(TemplatePart::Value(value(name)?));
        rest = after;
    }
    plain.push_str(rest);
    if !plain.is_empty() {
        parts.push(TemplatePart::Text(plain.into()));
    }
    Ok(parts)
}
