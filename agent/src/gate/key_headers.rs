//! The headers in which the server learns about its key. Only the gate sets them.

use std::sync::Once;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use mandoline::Generation;
use mandoline::http::headers::looks_like;
use mandoline_upstream::new_key::{NEW_KEY, NEW_KEY_SEED};
use mandoline_upstream::request_head::HOOK_MARKER;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use tracing::warn;

/// The key as the gate has read it, percent-encoded. Frameworks may read the same request
/// differently, and the hook only ever names this spelling.
const GATE_KEY: HeaderName = HeaderName::from_static("mandoline-gate-key");
/// The key's fencing token, as 32 hexadecimal digits. So tokens sort as texts.
const FENCING_TOKEN: HeaderName = HeaderName::from_static("mandoline-fencing-token");
/// The generation since which no other task has had the key.
const SINCE: HeaderName = HeaderName::from_static("mandoline-since");
/// Names one copy of a key's state: see `marks`. It never comes with a caller's request, because a
/// server could then return it without looking at its copy.
pub(super) const MARK: HeaderName = HeaderName::from_static("mandoline-mark");
/// In a PUT: the gate reads the next two headers, and the state may have this many bytes.
pub(super) const INLINE: HeaderName = HeaderName::from_static("mandoline-inline");
/// In a response: the version of the state that it shows, and that state. See `inline_state`.
pub(super) const VERSION: HeaderName = HeaderName::from_static("mandoline-version");
pub(super) const STATE: HeaderName = HeaderName::from_static("mandoline-state");
/// A caller that sends one of these gets an error, because a server may echo it to the gate.
pub(super) static ABOUT_STATE: [HeaderName; 4] = [MARK, INLINE, VERSION, STATE];
static RESERVED: [HeaderName; 6] =
    [GATE_KEY, FENCING_TOKEN, SINCE, NEW_KEY, NEW_KEY_SEED, HOOK_MARKER];

/// All bytes but the unreserved characters of RFC 3986, which no decoder changes.
const ENCODED_BYTES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// The longest key in a header. Some servers accept only 8 KiB for a whole head, which has the key
/// once already. So a second copy of a longer key could make them reject the request.
const GATE_KEY_MAX_BYTES: usize = 1_024;

/// Sets the header with the key, unless the key is too long for that.
pub(super) fn set_key(headers: &mut HeaderMap, key: &[u8]) {
    static WARNING: Once = Once::new();
    let encoded = percent_encode(key, ENCODED_BYTES).to_string();
    if encoded.len() <= GATE_KEY_MAX_BYTES {
        let encoded = HeaderValue::try_from(encoded).expect("an encoded key fits a header");
        headers.insert(GATE_KEY, encoded);
        return;
    }
    WARNING.call_once(|| {
        warn!(
            bytes = encoded.len(),
            limit = GATE_KEY_MAX_BYTES,
            "Key is too long for the header mandoline-gate-key, so the server gets no such header; if it needs one, shorten the key by hash(..)"
        );
    });
}

/// Sets the headers that say since when, and with which token, the server has a key.
pub(super) fn set_ownership(headers: &mut HeaderMap, since: Generation, token: Generation) {
    let token = u128::from_be_bytes(token.to_be_bytes());
    headers.insert(FENCING_TOKEN, value(format_args!("{token:032x}")));
    headers.insert(SINCE, value(since));
}

/// Removes all headers that a server might take for one of the gate's.
pub(super) fn remove_forged(headers: &mut HeaderMap) {
    while let Some(forged) = headers.keys().find(|name| is_reserved(name)).cloned() {
        headers.remove(forged);
    }
}

/// Converts a number or an address.
pub(super) fn value(text: impl ToString) -> HeaderValue {
    HeaderValue::try_from(text.to_string()).expect("numbers and addresses fit a header")
}

fn is_reserved(name: &HeaderName) -> bool {
    RESERVED.iter().chain(&ABOUT_STATE).any(|own| looks_like(name, own.as_str()))
}
