//! Encodes header blocks.

use http::header::{HeaderName, HeaderValue};

use crate::hpack::is_connection_specific;
use crate::hpack::static_table::{self, LINES, PSEUDO_LINES};

/// Encodes the header blocks of one direction of a connection. It uses the static table alone: a
/// proxy's fields pass once, so that to index and to compress them costs both sides more than the
/// bytes do.
#[derive(Debug, Default)]
pub struct Encoder {
    has_begun: bool,
    block: Vec<u8>,
}

impl Encoder {
    /// Begins a block.
    pub fn begin(&mut self) {
        self.block.clear();
        if !std::mem::replace(&mut self.has_begun, true) {
            // The other side need not keep a table. A size of zero also satisfies any limit that
            // the peer sets later (RFC 7541, 4.2).
            self.block.push(0x20);
        }
    }

    /// Returns the block.
    pub fn block(&self) -> &[u8] {
        &self.block
    }

    /// Encodes a pseudo-header.
    pub fn pseudo(&mut self, name: &'static str, value: &[u8]) {
        let is_known = |known: &(&str, &str)| known.0 == name && known.1.as_bytes() == value;
        match LINES[..PSEUDO_LINES].iter().position(is_known) {
            Some(offset) => integer(0x80, 7, offset + 1, &mut self.block),
            None => field(0, name, value, &mut self.block),
        }
    }

    /// Encodes headers, but none that only HTTP/1 has.
    pub fn headers<'a>(
        &mut self,
        headers: impl IntoIterator<Item = (&'a HeaderName, &'a HeaderValue)>,
    ) {
        for (name, value) in headers {
            if is_connection_specific(name.as_str()) {
                continue;
            }
            let kind = if value.is_sensitive() { 0x10 } else { 0 };
            field(kind, name.as_str(), value.as_bytes(), &mut self.block);
        }
    }
}

fn field(kind: u8, name: &str, value: &[u8], to: &mut Vec<u8>) {
    match static_table::index_of(name) {
        Some(index) => integer(kind, 4, index, to),
        None => {
            to.push(kind);
            string(name.as_bytes(), to);
        }
    }
    string(value, to);
}

fn string(text: &[u8], to: &mut Vec<u8>) {
    integer(0, 7, text.len(), to);
    to.extend_from_slice(text);
}

/// Writes an integer behind the bits of `kind` (RFC 7541, 5.1).
fn integer(kind: u8, prefix: u32, number: usize, to: &mut Vec<u8>) {
    let prefix_max = (1_usize << prefix) - 1;
    if number < prefix_max {
        return to.push(kind | number as u8);
    }
    to.push(kind | prefix_max as u8);
    let mut rest = number - prefix_max;
    while rest >= 0x80 {
        to.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    to.push(rest as u8);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::header::HeaderMap;

    use crate::hpack::{Decoder, Http2FieldName, Pseudo};

    use super::*;

    #[test]
    fn what_is_encoded_can_be_decoded() {
        let mut encoder = Encoder::default();
        let mut decoder = Decoder::default();
        let mut headers = HeaderMap::new();
        headers.insert("content-type", HeaderValue::from_static("application/grpc"));
        headers.insert("x-own", HeaderValue::from_bytes(&[0xe9]).unwrap());
        headers.insert("x-long", HeaderValue::from_str(&"x".repeat(300)).unwrap());
        let mut secret = HeaderValue::from_static("s");
        secret.set_sensitive(true);
        headers.insert("authorization", secret);
        for _ in 0..2 {
            encoder.begin();
            encoder.pseudo(":method", b"POST");
            encoder.pseudo(":path", b"/a");
            encoder.headers(&headers);
            let mut decoded = HeaderMap::new();
            let mut pseudo = Vec::new();
            decoder
                .decode(&Bytes::copy_from_slice(encoder.block()), |field| {
                    let value = field.value.clone().unwrap();
                    match &field.name {
                        Http2FieldName::Header(name) => drop(decoded.append(name.clone(), value)),
                        Http2FieldName::Pseudo(name) => pseudo.push((*name, value)),
                        Http2FieldName::Malformed => panic!("{value:?}"),
                    }
                })
                .unwrap();
            assert_eq!(decoded, headers);
            assert!(decoded["authorization"].is_sensitive());
            let value = HeaderValue::from_static;
            assert_eq!(pseudo, [(Pseudo::Method, value("POST")), (Pseudo::Path, value("/a"))]);
        }
    }
}
