//! The sets of bytes in a Lua pattern: a literal byte, `.`, a class such as `%a`, or `[set]`.

/// Some of the 256 bytes, a bit for each.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByteSet([u128; 2]);

impl ByteSet {
    fn of(is_in: impl Fn(u8) -> bool) -> Self {
        let mut set = Self([0; 2]);
        (0..=u8::MAX).filter(|byte| is_in(*byte)).for_each(|byte| set.insert(byte));
        set
    }

    fn insert(&mut self, byte: u8) {
        self.0[usize::from(byte >> 7)] |= 1 << (byte & 0x7f);
    }

    pub(crate) const fn contains(&self, byte: u8) -> bool {
        self.0[(byte >> 7) as usize] >> (byte & 0x7f) & 1 == 1
    }

    /// Reads a byte, a class such as `%a`, or a set in brackets. Returns the text after it.
    pub(crate) fn parse(text: &[u8]) -> Result<(Self, &[u8]), &'static str> {
        match text {
            [b'.', rest @ ..] => Ok((Self::of(|_| true), rest)),
            [b'%', class, rest @ ..] => Ok((Self::of(|byte| in_class(byte, *class)), rest)),
            [b'%'] => Err("ends with '%'"),
            [b'[', b'^', rest @ ..] => {
                let (Self([low, high]), rest) = Self::in_brackets(rest)?;
                Ok((Self([!low, !high]), rest))
            }
            [b'[', rest @ ..] => Self::in_brackets(rest),
            [same, rest @ ..] => {
                let mut set = Self([0; 2]);
                set.insert(*same);
                Ok((set, rest))
            }
            [] => unreachable!("the caller has seen a byte"),
        }
    }

    fn in_brackets(text: &[u8]) -> Result<(Self, &[u8]), &'static str> {
        let mut end = 0;
        // The first byte of a set may be a bracket.
        while end == 0 || text.get(end) != Some(&b']') {
            end += match text.get(end) {
                None => return Err("missing ']'"),
                Some(b'%') => 2,
                Some(_) => 1,
            };
        }
        let mut parts = &text[..end];
        let mut all = Self([0; 2]);
        while let [first, rest @ ..] = parts {
            let part;
            (part, parts) = match (first, rest) {
                (b'%', [class, rest @ ..]) => (Self::of(|byte| in_class(byte, *class)), rest),
                (from, [b'-', to, rest @ ..]) => {
                    (Self::of(|byte| (*from..=*to).contains(&byte)), rest)
                }
                (same, rest) => (Self::of(|byte| byte == *same), rest),
            };
            all = Self([all.0[0] | part.0[0], all.0[1] | part.0[1]]);
        }
        Ok((all, &text[end + 1..]))
    }
}

/// Returns true if a class such as `%a` contains the byte. In upper case it contains all others.
fn in_class(byte: u8, class: u8) -> bool {
    let contains = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'g' => byte.is_ascii_graphic(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        // Lua counts the vertical tab.
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    contains != class.is_ascii_uppercase()
}
