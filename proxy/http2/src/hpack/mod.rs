//! Compression of headers (RFC 7541).

mod static_table;
mod huffman;
mod decoder;
mod encoder;

use bytes::Bytes;
use http::header::{HeaderName, HeaderValue};

pub use self::decoder::{BlockError, Decoder};
pub use self::encoder::Encoder;

/// A header or pseudo-header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// Its name.
    pub name: Http2FieldName,
    /// Its value; nothing if HTTP does not allow it.
    pub value: Option<HeaderValue>,
    /// Its size as HTTP/2 counts it: 32 bytes more than name and value.
    pub size: usize,
    name_bytes: usize,
}

/// The name of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Http2FieldName {
    /// Part of the request line or the status line.
    Pseudo(Pseudo),
    /// A header.
    Header(HeaderName),
    /// HTTP/2 does not allow this name.
    Malformed,
}

/// The pseudo-headers (RFC 9113, 8.3 and RFC 8441, 4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pseudo {
    /// `:method`
    Method,
    /// `:scheme`
    Scheme,
    /// `:authority`
    Authority,
    /// `:path`
    Path,
    /// `:protocol`
    Protocol,
    /// `:status`
    Status,
}

/// What a field counts beyond its name and value (RFC 7541, 4.1).
const FIELD_OVERHEAD: usize = 32;

/// Returns true if only HTTP/1 has this header (RFC 9113, 8.2.2).
fn is_connection_specific(name: &str) -> bool {
    matches!(
        name,
        "connection" | "transfer-encoding" | "upgrade" | "keep-alive" | "proxy-connection"
    )
}

impl Field {
    /// Reads a field. One that breaks the rules is a field all the same, so that the table keeps
    /// its order.
    fn new(name: Http2FieldName, name_bytes: usize, value: Bytes) -> Self {
        let size = name_bytes + value.len() + FIELD_OVERHEAD;
        Self { name, value: HeaderValue::from_maybe_shared(value).ok(), size, name_bytes }
    }
}

impl Http2FieldName {
    fn new(name: &[u8]) -> Self {
        match name {
            b":method" => Self::Pseudo(Pseudo::Method),
            b":scheme" => Self::Pseudo(Pseudo::Scheme),
            b":authority" => Self::Pseudo(Pseudo::Authority),
            b":path" => Self::Pseudo(Pseudo::Path),
            b":protocol" => Self::Pseudo(Pseudo::Protocol),
            b":status" => Self::Pseudo(Pseudo::Status),
            name => match HeaderName::from_lowercase(name) {
                Ok(name) if !is_connection_specific(name.as_str()) => Self::Header(name),
                _ => Self::Malformed,
            },
        }
    }
}
