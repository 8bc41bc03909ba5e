//! Decodes header blocks.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::Bytes;

use crate::hpack::static_table::FIELDS;
use crate::hpack::{Field, Http2FieldName, huffman};

/// Decodes the header blocks of one direction of a connection, in their order.
#[derive(Debug)]
pub struct Decoder {
    // The newest first.
    table: VecDeque<Field>,
    table_bytes: usize,
    // The table size that the peer has chosen, and the largest that it may choose.
    capacity: usize,
    max_capacity: usize,
}

/// A block that cannot be decoded. Since the tables of both sides may differ from here on, the
/// connection has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a header block cannot be decoded")]
pub struct BlockError;

/// The size of the table until a setting changes it (RFC 9113, 6.5.2).
const TABLE_BYTES: usize = 4096;

impl Default for Decoder {
    fn default() -> Self {
        Self {
            table: VecDeque::new(),
            table_bytes: 0,
            capacity: TABLE_BYTES,
            max_capacity: TABLE_BYTES,
        }
    }
}

impl Decoder {
    /// Decodes a block, and passes each field on.
    pub fn decode(
        &mut self,
        block: &Bytes,
        mut each: impl FnMut(&Field),
    ) -> Result<(), BlockError> {
        let mut has_fields = false;
        let mut rest = &block[..];
        while let Some(&first) = rest.first() {
            match first {
                0x80.. => each(self.field(integer(&mut rest, 7)?)?),
                // A new size stands before the first field (RFC 7541, 4.2).
                0x20..0x40 if !has_fields => {
                    self.resize(integer(&mut rest, 5)?)?;
                    continue;
                }
                0x20..0x40 => return Err(BlockError),
                0x40..0x80 => {
                    // The table outlives the buffer that the block is a part of.
                    let field = self.literal(&mut rest, 6, Bytes::copy_from_slice)?;
                    each(&field);
                    self.add(field);
                }
                _ => {
                    let mut field = self.literal(&mut rest, 4, |value| block.slice_ref(value))?;
                    if let Some(value) = &mut field.value {
                        // No intermediary may index a sensitive value (RFC 7541, 6.2.3).
                        value.set_sensitive(first & 0x10 != 0);
                    }
                    each(&field);
                }
            }
            has_fields = true;
        }
        Ok(())
    }

    fn field(&self, index: usize) -> Result<&Field, BlockError> {
        let offset = index.checked_sub(1).ok_or(BlockError)?;
        match offset.checked_sub(FIELDS.len()) {
            None => Ok(&FIELDS[offset]),
            Some(offset) => self.table.get(offset).ok_or(BlockError),
        }
    }

    /// Takes a field off the block. `keep` converts a value that is not Huffman-coded, and so is
    /// borrowed from the block.
    fn literal(
        &self,
        block: &mut &[u8],
        prefix: u32,
        keep: impl FnOnce(&[u8]) -> Bytes,
    ) -> Result<Field, BlockError> {
        let (name, name_bytes) = match integer(block, prefix)? {
            0 => {
                let name = string(block)?;
                (Http2FieldName::new(&name), name.len())
            }
            index => {
                let field = self.field(index)?;
                (field.name.clone(), field.name_bytes)
            }
        };
        let value = match string(block)? {
            Cow::Borrowed(value) => keep(value),
            Cow::Owned(value) => Bytes::from(value),
        };
        Ok(Field::new(name, name_bytes, value))
    }

    fn resize(&mut self, capacity: usize) -> Result<(), BlockError> {
        if capacity > self.max_capacity {
            return Err(BlockError);
        }
        self.capacity = capacity;
        self.evict(0);
        Ok(())
    }

    /// Adds a field to the table. One that is larger than the table empties it.
    fn add(&mut self, field: Field) {
        self.evict(field.size);
        if field.size <= self.capacity {
            self.table_bytes += field.size;
            self.table.push_front(field);
        }
    }

    /// Drops the oldest fields until `needed_bytes` fit.
    fn evict(&mut self, needed_bytes: usize) {
        while self.table_bytes + needed_bytes > self.capacity
            && let Some(oldest) = self.table.pop_back()
        {
            self.table_bytes -= oldest.size;
        }
    }
}

/// Takes an integer off the block, whose first byte has `prefix` bits of it (RFC 7541, 5.1).
fn integer(block: &mut &[u8], prefix: u32) -> Result<usize, BlockError> {
    let mut next = || block.split_off_first().copied().ok_or(BlockError);
    let prefix_max = (1_usize << prefix) - 1;
    let mut number = usize::from(next()?) & prefix_max;
    if number < prefix_max {
        return Ok(number);
    }
    // Four bytes suffice for all that a block can hold.
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        number += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(BlockError)
}

/// Takes a string off the block (RFC 7541, 5.2).
fn string<'a>(block: &mut &'a [u8]) -> Result<Cow<'a, [u8]>, BlockError> {
    let is_huffman = block.first().is_some_and(|first| first & 0x80 != 0);
    let length = integer(block, 7)?;
    let text = block.split_off(..length).ok_or(BlockError)?;
    if is_huffman {
        huffman::decode(text).map(Cow::Owned).ok_or(BlockError)
    } else {
        Ok(Cow::Borrowed(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(decoder: &mut Decoder, block: &[u8]) -> Result<Vec<String>, BlockError> {
        let mut fields = Vec::new();
        decoder.decode(&Bytes::copy_from_slice(block), |field| {
            let value = field.value.as_ref().map(|value| value.to_str().unwrap());
            fields.push(format!("{:?} {value:?}", field.name));
        })?;
        Ok(fields)
    }

    /// Requests of RFC 7541, appendix C.4.
    #[test]
    fn the_examples_of_the_specification_are_decoded() {
        let mut decoder = Decoder::default();
        let www = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        let first = [&[0x82, 0x86, 0x84, 0x41, 0x8c][..], &www].concat();
        let fields = decode(&mut decoder, &first).unwrap();
        assert_eq!(fields[0], "Pseudo(Method) Some(\"GET\")");
        assert_eq!(fields[3], "Pseudo(Authority) Some(\"www.example.com\")");
        let second = [0x82, 0x86, 0x84, 0xbe, 0x58, 0x86, 0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf];
        let fields = decode(&mut decoder, &second).unwrap();
        assert_eq!(fields[3], "Pseudo(Authority) Some(\"www.example.com\")");
        assert_eq!(fields[4], "Header(\"cache-control\") Some(\"no-cache\")");
        assert_eq!((decoder.table.len(), decoder.table_bytes), (2, 110));
    }

    #[test]
    fn the_table_keeps_what_fits() {
        let mut decoder = Decoder::default();
        // Two fields of 34 bytes, in a table of 70.
        decode(&mut decoder, &[0x3f, 39, 0x40, 1, b'a', 1, b'1', 0x40, 1, b'b', 1, b'2']).unwrap();
        assert_eq!(decode(&mut decoder, &[0xbf]).unwrap(), ["Header(\"a\") Some(\"1\")"]);
        decode(&mut decoder, &[0x40, 1, b'c', 1, b'3']).unwrap();
        assert_eq!(decode(&mut decoder, &[0xbf]).unwrap(), ["Header(\"b\") Some(\"2\")"]);
        assert_eq!(decode(&mut decoder, &[0xc0]), Err(BlockError));
        // A field that is larger than the table empties it.
        let large = [&[0x40, 1, b'd', 60][..], &[b'x'; 60]].concat();
        decode(&mut decoder, &large).unwrap();
        assert_eq!(decode(&mut decoder, &[0xbe]), Err(BlockError));
    }

    #[test]
    fn a_block_that_breaks_off_or_asks_for_too_much_is_refused() {
        for block in [
            &[0x80][..],
            &[0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
            &[0x40, 1],
            &[0x40, 1, b'a', 2, b'b'],
            &[0x00, 0x81, 0x00, 0],
            &[0x3f, 0xe2, 0x1f],
            &[0x82, 0x20],
        ] {
            assert_eq!(decode(&mut Decoder::default(), block), Err(BlockError), "{block:x?}");
        }
        // A table of the usual size is allowed.
        assert_eq!(decode(&mut Decoder::default(), &[0x3f, 0xe1, 0x1f]), Ok(Vec::new()));
    }
}
