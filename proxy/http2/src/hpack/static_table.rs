//! The fields that both sides know beforehand (RFC 7541, appendix A).

use std::sync::LazyLock;

use bytes::Bytes;

use crate::hpack::{Field, Http2FieldName};

/// The static table. Its first index is 1.
pub(super) static FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let field = |(name, value): &(&str, &'static str)| {
        let value = Bytes::from_static(value.as_bytes());
        Field::new(Http2FieldName::new(name.as_bytes()), name.len(), value)
    };
    LINES.iter().map(field).collect()
});

/// Returns the index of the first field with this name.
pub(super) fn index_of(name: &str) -> Option<usize> {
    let &(start, end) = BY_LENGTH.bounds.get(name.len())?;
    let of_length = &BY_LENGTH.offsets[start..end];
    of_length.iter().find(|offset| LINES[**offset].0 == name).map(|offset| offset + 1)
}

/// Finds entries by the length of their name. Few names share a length.
struct LengthIndex {
    /// For each length, the start and the end of its part of `offsets`.
    bounds: [(usize, usize); LONGEST_NAME + 1],
    /// Offsets into `LINES`, sorted by the length of the name.
    offsets: [usize; LINES.len()],
}

static BY_LENGTH: LengthIndex = {
    let mut bounds = [(0, 0); LONGEST_NAME + 1];
    let mut offsets = [0; LINES.len()];
    let mut length = 0;
    let mut next = 0;
    while length <= LONGEST_NAME {
        bounds[length].0 = next;
        let mut offset = 0;
        while offset < LINES.len() {
            if LINES[offset].0.len() == length {
                offsets[next] = offset;
                next += 1;
            }
            offset += 1;
        }
        bounds[length].1 = next;
        length += 1;
    }
    LengthIndex { bounds, offsets }
};

/// The length of `access-control-allow-origin`.
const LONGEST_NAME: usize = 27;

/// The number of pseudo-headers at the start of `LINES`.
pub(super) const PSEUDO_LINES: usize = 14;

pub(super) const LINES: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];
