//! HPACK, beside loona-hpack. The input is the header blocks of one connection, each after its
//! length in one byte.

use std::iter;

use bytes::Bytes;
use mandoline_http2::hpack::{Decoder, Encoder, Field, Http2FieldName};

pub(crate) fn check(mut input: &[u8]) {
    let mut ours = Decoder::default();
    let mut theirs = loona_hpack::Decoder::new();
    while let Some(length) = input.split_off_first()
        && let Some(block) = input.split_off(..usize::from(*length))
    {
        let mut fields = Vec::new();
        let decoded = ours.decode(&Bytes::copy_from_slice(block), |it| fields.push(it.clone()));
        // loona-hpack refuses a block that only resizes the table, and allows a later resize.
        if decoded.is_err() || fields.is_empty() {
            return;
        }
        let expected = theirs.decode(block).expect("we accept no block that loona-hpack refuses");
        compare(&fields, &expected);
        check_encoding(&fields);
    }
}

fn compare(ours: &[Field], theirs: &[(Vec<u8>, Vec<u8>)]) {
    assert_eq!(ours.len(), theirs.len());
    for (field, (name, value)) in iter::zip(ours, theirs) {
        assert_eq!(field.size, name.len() + value.len() + 32, "{field:?}");
        assert!(field.value.as_ref().is_none_or(|ours| ours.as_bytes() == value), "{field:?}");
        match &field.name {
            Http2FieldName::Header(ours) => assert_eq!(ours.as_str().as_bytes(), name),
            Http2FieldName::Pseudo(ours) => {
                assert_eq!(format!(":{ours:?}").to_lowercase().as_bytes(), name);
            }
            Http2FieldName::Malformed => {}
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
