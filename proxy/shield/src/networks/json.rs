//! A scanner that finds the networks in a JSON list. It does not validate the JSON.

/// The fields that have a network.
const JSON_FIELDS: [&str; 5] = ["cidr", "ip_prefix", "ipv6_prefix", "ipv4Prefix", "ipv6Prefix"];

/// Finds the networks in a list as JSON, as Spamhaus, AWS, Google and Bing publish theirs. Returns
/// each with its line, from 1. Several objects may follow each other. Returns `None` if the text is
/// not complete.
pub(super) fn json_networks(text: &str) -> Option<Vec<(usize, String)>> {
    let mut found = Vec::new();
    let mut line = 1;
    let mut depth = 0_usize;
    // The latest string, and the one before the latest colon.
    let mut latest = "";
    let mut field = "";
    let mut rest = text;
    while let Some(at) = rest.find(['\n', '{', '[', '}', ']', ':', ',', '"']) {
        let mark = rest.as_bytes()[at];
        rest = &rest[at + 1..];
        match mark {
            b'\n' => line += 1,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.checked_sub(1)?,
            b':' => field = latest,
            b',' => field = "",
            _ => {
                (latest, rest) = split_at_closing_quote(rest)?;
                if JSON_FIELDS.contains(&field) {
                    found.push((line, latest.replace("\\/", "/")));
                }
            }
        }
    }
    (depth == 0).then_some(found)
}

/// Takes the text after an opening quote. Returns the content of the string, still escaped, and the
/// text after its closing quote.
fn split_at_closing_quote(text: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    let end = text.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    })?;
    Some((&text[..end], &text[end + 1..]))
}
