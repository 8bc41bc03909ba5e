//! The Huffman code of strings (RFC 7541, appendix B). It is canonical: codes of one length follow
//! each other in the order of their symbols, so the lengths determine the codes.

/// The length of each symbol's code. The last one ends a string and never occurs in one.
#[rustfmt::skip]
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7,
    7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20, 22, 22, 23, 23, 21,
    23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24,
    21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];

const LONGEST: usize = 30;

/// The codes of one length.
#[derive(Clone, Copy)]
struct Codes {
    first: u32,
    count: u32,
    /// The index of the first code's symbol in `Code::symbols`.
    offset: usize,
}

struct Code {
    /// All symbols, by the length of their codes and then by value.
    symbols: [u16; 257],
    by_length: [Codes; LONGEST + 1],
    /// For each beginning of eight bits: the symbol whose code it begins with, and the length of
    /// that code; or 0 if it is longer.
    short: [(u8, u8); 256],
}

static CODE: Code = build();

const fn build() -> Code {
    let mut code = Code {
        symbols: [0; 257],
        by_length: [Codes { first: 0, count: 0, offset: 0 }; LONGEST + 1],
        short: [(0, 0); 256],
    };
    let mut next = 0_u32;
    let mut offset = 0;
    let mut length = 1;
    while length <= LONGEST {
        next <<= 1;
        code.by_length[length].first = next;
        code.by_length[length].offset = offset;
        let mut symbol = 0;
        while symbol < LENGTHS.len() {
            if LENGTHS[symbol] as usize == length {
                code.symbols[offset] = symbol as u16;
                if length <= 8 {
                    let from = (next as usize) << (8 - length);
                    let mut beginning = from;
                    while beginning < from + (1 << (8 - length)) {
                        code.short[beginning] = (symbol as u8, length as u8);
                        beginning += 1;
                    }
                }
                next += 1;
                offset += 1;
                code.by_length[length].count += 1;
            }
            symbol += 1;
        }
        length += 1;
    }
    code
}

/// Decodes a string. Returns `None` if it is malformed.
pub(super) fn decode(encoded: &[u8]) -> Option<Vec<u8>> {
    // The shortest codes have five bits.
    let mut text = Vec::with_capacity(encoded.len() * 8 / 5);
    // The bits not decoded yet stand at the top.
    let mut bits = 0_u64;
    let mut left = 0_usize;
    for byte in encoded {
        bits |= u64::from(*byte) << (56 - left);
        left += 8;
        // The buffered bits hold at least one complete code.
        while left >= LONGEST {
            let (symbol, length) = first(bits)?;
            text.push(u8::try_from(symbol).ok()?);
            bits <<= length;
            left -= length;
        }
    }
    loop {
        // Fill the bits after the end with ones, like the padding.
        let padded = bits | (u64::MAX.checked_shr(left as u32).unwrap_or(0));
        let (symbol, length) = first(padded)?;
        if length > left {
            // The padding is shorter than a byte, and ones alone (RFC 7541, 5.2).
            return (left < 8 && padded == u64::MAX).then_some(text);
        }
        // The end itself must not be encoded.
        text.push(u8::try_from(symbol).ok()?);
        bits <<= length;
        left -= length;
    }
}

/// Returns the symbol whose code stands at the top, and the length of the code.
fn first(bits: u64) -> Option<(u16, usize)> {
    match CODE.short[(bits >> 56) as usize] {
        (_, 0) => long(bits),
        (symbol, length) => Some((u16::from(symbol), usize::from(length))),
    }
}

/// Finds a code with more than eight bits at the top.
fn long(bits: u64) -> Option<(u16, usize)> {
    for (length, codes) in CODE.by_length.iter().enumerate().skip(9) {
        let code = (bits >> (64 - length)) as u32;
        if let Some(offset) = code.checked_sub(codes.first)
            && offset < codes.count
        {
            return Some((CODE.symbols[codes.offset + offset as usize], length));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes bit by bit.
    fn encode(text: &[u8]) -> Vec<u8> {
        let mut bits = Vec::new();
        for byte in text {
            let length = usize::from(LENGTHS[usize::from(*byte)]);
            let codes = CODE.by_length[length];
            let same = &CODE.symbols[codes.offset..][..codes.count as usize];
            let offset = same.iter().position(|symbol| *symbol == u16::from(*byte)).unwrap();
            let code = codes.first + offset as u32;
            bits.extend((0..length).rev().map(|bit| code >> bit & 1 == 1));
        }
        bits.resize(bits.len().next_multiple_of(8), true);
        bits.chunks(8)
            .map(|byte| byte.iter().fold(0, |all, bit| all << 1 | u8::from(*bit)))
            .collect()
    }

    #[test]
    fn the_examples_of_the_specification_are_decoded() {
        let example = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decode(&example).unwrap(), b"www.example.com");
        assert_eq!(decode(&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf]).unwrap(), b"no-cache");
        assert_eq!(decode(b"").unwrap(), b"");
    }

    #[test]
    fn every_byte_can_be_encoded() {
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(decode(&encode(&all)).unwrap(), all);
        for byte in all {
            assert_eq!(decode(&encode(&[byte])).unwrap(), [byte]);
        }
    }

    #[test]
    fn padding_is_short_and_made_of_ones() {
        // `0` has five zeros.
        assert_eq!(decode(&[0b0000_0111]).unwrap(), b"0");
        assert_eq!(decode(&[0b0000_0110]), None);
        assert_eq!(decode(&[0b0000_0111, 0xff]), None);
        assert_eq!(decode(&[0xff]), None);
        assert_eq!(decode(&[0xff; 4]), None, "the end of a string is no part of it");
    }
}
