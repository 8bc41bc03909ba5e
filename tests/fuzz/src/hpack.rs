//! HPACK, compared with loona-hpack. The input is the header blocks of one connection, each after
//! its length in one byte.

use std::iter;

use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use mandoline_http2::hpack::{Decoder, Encoder, Field, Http2FieldName};

pub(crate) fn check(mut input: &[u8]) -> bool {
    let mut ours = Decoder::default();
    let mut theirs = loona_hpack::Decoder::new();
    theirs.set_max_allowed_table_size(4096);
    while let Some(length) = input.split_off_first()
        && let Some(block) = input.split_off(..usize::from(*length))
    {
        let mut fields = Vec::new();
        let decoded = ours.decode(&Bytes::copy_from_slice(block), |it| fields.push(it.clone()));
        let expected = theirs.decode(block);
        if fields.is_empty() {
            // loona-hpack refuses a block that only resizes the table.
            assert!(decoded.is_ok() || expected.is_err(), "we refuse a valid first field");
            return false;
        }
        // loona-hpack allows a resize after a field, and RFC 7541 does not.
        if decoded.is_err() {
            return false;
        }
        compare(&fields, &expected.expect("we accept no block that loona-hpack refuses"));
        check_encoding(&fields);
    }
    input.is_empty()
}

fn compare(ours: &[Field], theirs: &[(Vec<u8>, Vec<u8>)]) {
    assert_eq!(ours.len(), theirs.len());
    for (field, (name, value)) in iter::zip(ours, theirs) {
        assert_eq!(field.size, name.len() + value.len() + 32, "{field:?}");
        assert_eq!(field.value, HeaderValue::from_bytes(value).ok());
        match &field.name {
            Http2FieldName::Header(ours) => assert_eq!(ours.as_str().as_bytes(), name),
            Http2FieldName::Pseudo(ours) => {
                assert_eq!(format!(":{ours:?}").to_lowercase().as_bytes(), name);
            }
            Http2FieldName::Malformed => {
                let is_valid = HeaderName::from_lowercase(name).is_ok();
                assert!(!is_valid || ONLY_HTTP1.iter().any(|it| it.as_bytes() == name), "{name:?}");
            }
        }
    }
}

/// Checks that another decoder reads what the proxy forwards.
fn check_encoding(fields: &[Field]) {
    for field in fields {
        let (Http2FieldName::Header(name), Some(value)) = (&field.name, &field.value) else {
            continue;
        };
        let mut encoder = Encoder::default();
        encoder.begin();
        encoder.headers([(name, value)]);
        let decoded = loona_hpack::Decoder::new().decode(encoder.block());
        compare(std::slice::from_ref(field), &decoded.expect("our block is valid"));
    }
}

/// RFC 9113, 8.2.2.
const ONLY_HTTP1: [&str; 5] =
    ["connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade"];
