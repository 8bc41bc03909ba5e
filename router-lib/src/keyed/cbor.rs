//! The structure of encoded CBOR, without its types. Items stay slices of the encoded bytes.

use std::iter::from_fn;

use ciborium_ll::{Decoder, Header};

/// A key of a map and its value, each one encoded item.
pub(super) type Pair<'a> = (&'a [u8], &'a [u8]);

/// The first bytes of an array and of a map whose length takes eight bytes.
const LONG_ARRAY: u8 = 0x9b;
const LONG_MAP: u8 = 0xbb;

/// Returns the pairs of a map, or `None` for any other item.
pub(super) fn pairs(item: &[u8]) -> Option<impl Iterator<Item = Pair<'_>>> {
    let (Header::Map(_), _) = split_header(item)? else { return None };
    let mut items = children(item);
    Some(from_fn(move || Some((items.next()?, items.next()?))))
}

/// Returns the items in an array or a map. Any other item has none.
pub(super) fn children(item: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = match split_header(item) {
        Some((Header::Array(_) | Header::Map(_), rest)) => rest,
        _ => &[],
    };
    from_fn(move || {
        let length = rest.len() - skip_item(rest)?.len();
        rest.split_off(..length)
    })
}

/// Makes a map with a long header.
pub(super) fn map_of<'a>(pairs: impl Iterator<Item = Pair<'a>>) -> Vec<u8> {
    let pairs: Vec<_> = pairs.collect();
    let mut map = long_header(LONG_MAP, pairs.len());
    for (key, value) in pairs {
        map.extend_from_slice(key);
        map.extend_from_slice(value);
    }
    map
}

/// Writes the length of an array or a map in eight bytes. Every decoder reads that as the same
/// item, but ciborium never writes it, so it can serve as a mark.
pub(super) fn with_long_header(item: &[u8]) -> Vec<u8> {
    let (first, length, items_each) = match split_header(item) {
        // A tag would be lost with the old header.
        _ if !matches!(item.first(), Some(0x80..=0xbf)) => return item.to_vec(),
        Some((Header::Array(length), _)) => (LONG_ARRAY, length, 1),
        Some((Header::Map(length), _)) => (LONG_MAP, length, 2),
        _ => return item.to_vec(),
    };
    let length = length.unwrap_or_else(|| children(item).count() / items_each);
    [&long_header(first, length), content(item)].concat()
}

/// Returns true for the results of [`with_long_header`] that it has changed.
pub(super) fn has_long_header(item: &[u8]) -> bool {
    matches!(item.first(), Some(&(LONG_ARRAY | LONG_MAP)))
}

/// Returns the bytes of an item's children, however its length is written.
pub(super) fn content(item: &[u8]) -> &[u8] {
    match split_header(item) {
        Some((Header::Array(None) | Header::Map(None), [content @ .., _break])) => content,
        Some((Header::Array(_) | Header::Map(_), content)) => content,
        _ => &[],
    }
}

fn long_header(first: u8, length: usize) -> Vec<u8> {
    [&[first][..], &(length as u64).to_be_bytes()].concat()
}

/// Returns the bytes after the first item. Only ciborium's own output, or bytes that it has read,
/// come here, which bounds the recursion.
fn skip_item(bytes: &[u8]) -> Option<&[u8]> {
    let (header, mut rest) = split_header(bytes)?;
    match header {
        Header::Break => None,
        Header::Bytes(Some(length)) | Header::Text(Some(length)) => rest.get(length..),
        Header::Array(Some(length)) => (0..length).try_fold(rest, |rest, _| skip_item(rest)),
        Header::Map(Some(length)) => {
            (0..length).try_fold(rest, |rest, _| skip_item(skip_item(rest)?))
        }
        Header::Array(None) | Header::Map(None) | Header::Bytes(None) | Header::Text(None) => {
            while let Some(after) = skip_item(rest) {
                rest = after;
            }
            rest.get(1..)
        }
        _ => Some(rest),
    }
}

/// Returns the first header that is no tag, and the bytes after it.
fn split_header(bytes: &[u8]) -> Option<(Header, &[u8])> {
    let mut decoder = Decoder::from(bytes);
    loop {
        let header = decoder.pull().ok()?;
        if !matches!(header, Header::Tag(_)) {
            return Some((header, &bytes[decoder.offset()..]));
        }
    }
}
