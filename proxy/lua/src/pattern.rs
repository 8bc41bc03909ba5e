//! Lua's patterns, with a limit on steps.
//!
//! Clients choose much of the text that scripts search, and a pattern such as `(.-)=(.-);` can take
//! time that grows with a power of its length. Lua's own functions run to the end of it, whatever
//! the limit on instructions.

use std::ops::Range;

use crate::byte_set::ByteSet;

/// A pattern, split into its items.
#[derive(Debug)]
pub struct Pattern {
    /// True if it begins with `^`, so a match begins where the search does.
    pub is_anchored: bool,
    items: Vec<Item>,
    captures: usize,
}

/// An item of a pattern.
#[derive(Debug)]
enum Item {
    /// `(` and `)`, with the number of the capture.
    Open(usize),
    Close(usize),
    /// `()`
    Position(usize),
    /// `%1` to `%9`: the same text as this capture.
    BackReference(usize),
    /// A byte of a set.
    One(ByteSet),
    /// As many bytes of a set as possible, from `min` to `max`: `*`, `+` and `?`.
    Greedy {
        set: ByteSet,
        min: usize,
        max: usize,
    },
    /// As few bytes of a set as possible: `-`.
    Lazy(ByteSet),
    /// `%bxy`: from an `x` to the `y` that balances it.
    Balanced(u8, u8),
    /// `%f[set]`: the beginning of bytes from a set.
    Frontier(ByteSet),
    /// `$`: the end of the text.
    End,
    /// The rest of the pattern is invalid. As in Lua, only a search that gets there fails.
    Malformed(&'static str),
}

/// A match of a pattern.
#[derive(Debug)]
pub struct PatternMatch {
    /// Its position in the text.
    pub range: Range<usize>,
    /// Its captures, in the order of their opening brackets.
    pub captures: Vec<Capture>,
}

/// A part of the text that a pattern has captured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capture {
    /// The bytes from one position to another.
    Text {
        /// The first byte.
        from: usize,
        /// The byte after the last one.
        to: usize,
    },
    /// A position, counted from 0. The pattern `()` captures it.
    Position(usize),
}

/// Why a search was given up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SearchError {
    /// The pattern is invalid.
    #[error("malformed pattern ({0})")]
    Malformed(&'static str),
    /// The steps are used up.
    #[error(
        "the script was stopped because a pattern takes too long for this text: use fewer of *, + and -, or raise script_instructions"
    )]
    TooLong,
}

/// The most captures of a pattern, as in Lua.
const CAPTURES_MAX: usize = 32;

/// How often the matcher may call itself, as in Lua. More could exhaust the stack.
const DEPTH_MAX: usize = 200;

impl Pattern {
    /// Reads a pattern that may begin with `^`.
    pub fn parse(text: &[u8]) -> Self {
        match text.strip_prefix(b"^") {
            Some(rest) => Self { is_anchored: true, ..Self::unanchored(rest) },
            None => Self::unanchored(text),
        }
    }

    /// Reads a pattern in which `^` has no meaning at the beginning.
    pub fn unanchored(mut text: &[u8]) -> Self {
        let mut pattern = Self { is_anchored: false, items: Vec::new(), captures: 0 };
        let mut open = Vec::new();
        let end = loop {
            if text.is_empty() {
                break if open.is_empty() { None } else { Some("unfinished capture") };
            }
            match pattern.next_item(text, &mut open) {
                Ok((item, rest)) => {
                    pattern.items.push(item);
                    text = rest;
                }
                Err(why) => break Some(why),
            }
        };
        pattern.items.extend(end.map(Item::Malformed));
        pattern
    }

    /// Reads an item, and returns the text after it. `open` has the captures whose bracket is still
    /// open.
    fn next_item<'t>(
        &mut self,
        text: &'t [u8],
        open: &mut Vec<usize>,
    ) -> Result<(Item, &'t [u8]), &'static str> {
        Ok(match text {
            [b'(', ..] if self.captures == CAPTURES_MAX => return Err("too many captures"),
            [b'(', rest @ ..] => {
                let index = self.captures;
                self.captures += 1;
                if let [b')', rest @ ..] = rest {
                    return Ok((Item::Position(index), rest));
                }
                open.push(index);
                (Item::Open(index), rest)
            }
            [b')', rest @ ..] => (Item::Close(open.pop().ok_or("a ) without its (")?), rest),
            [b'$'] => (Item::End, &[]),
            [b'%', b'b', opens, closes, rest @ ..] => (Item::Balanced(*opens, *closes), rest),
            [b'%', b'b', ..] => return Err("missing arguments to '%b'"),
            [b'%', b'f', b'[', ..] => {
                let (set, rest) = ByteSet::parse(&text[2..])?;
                (Item::Frontier(set), rest)
            }
            [b'%', b'f', ..] => return Err("missing '[' after '%f'"),
            [b'%', digit @ b'0'..=b'9', rest @ ..] => {
                let index = usize::from(*digit).checked_sub(usize::from(b'1'));
                let index = index.filter(|index| *index < self.captures && !open.contains(index));
                (Item::BackReference(index.ok_or("invalid capture index")?), rest)
            }
            _ => {
                let (set, rest) = ByteSet::parse(text)?;
                match rest {
                    [b'*', rest @ ..] => (Item::Greedy { set, min: 0, max: usize::MAX }, rest),
                    [b'+', rest @ ..] => (Item::Greedy { set, min: 1, max: usize::MAX }, rest),
                    [b'?', rest @ ..] => (Item::Greedy { set, min: 0, max: 1 }, rest),
                    [b'-', rest @ ..] => (Item::Lazy(set), rest),
                    rest => (Item::One(set), rest),
                }
            }
        })
    }

    /// Returns true if no text can make a search fail because of the pattern.
    pub fn is_well_formed(&self) -> bool {
        !matches!(self.items.last(), Some(Item::Malformed(_)))
    }

    /// Finds the first match that begins at `from` or later, and does not end at `last`. This uses
    /// up some of the `steps`.
    pub fn find(
        &self,
        text: &[u8],
        from: usize,
        last: Option<usize>,
        steps: &mut u64,
    ) -> Result<Option<PatternMatch>, SearchError> {
        let captures = vec![Capture::Position(0); self.captures];
        let mut search = Search { text, captures, depth: 0, steps };
        let until = if self.is_anchored { from } else { text.len() };
        for from in from..=until {
            let end = search.run(from, &self.items)?;
            if let Some(to) = end.filter(|to| Some(*to) != last) {
                return Ok(Some(PatternMatch { range: from..to, captures: search.captures }));
            }
        }
        Ok(None)
    }
}

/// A search in a text.
struct Search<'a> {
    text: &'a [u8],
    captures: Vec<Capture>,
    depth: usize,
    steps: &'a mut u64,
}

impl Search<'_> {
    /// Matches items with the text from its byte `offset` on, and returns the end of the match.
    fn run(&mut self, offset: usize, items: &[Item]) -> Result<Option<usize>, SearchError> {
        if self.depth == DEPTH_MAX {
            return Err(SearchError::Malformed("too complex"));
        }
        self.depth += 1;
        let end = self.sequence(offset, items);
        self.depth -= 1;
        end
    }

    fn sequence(
        &mut self,
        mut offset: usize,
        items: &[Item],
    ) -> Result<Option<usize>, SearchError> {
        let mut items = items.iter();
        loop {
            self.step()?;
            let Some(item) = items.next() else { return Ok(Some(offset)) };
            let end = match item {
                Item::Position(index) => {
                    self.captures[*index] = Capture::Position(offset);
                    Some(offset)
                }
                Item::Open(index) => {
                    self.captures[*index] = Capture::Text { from: offset, to: offset };
                    Some(offset)
                }
                Item::Close(index) => {
                    if let Capture::Text { to, .. } = &mut self.captures[*index] {
                        *to = offset;
                    }
                    Some(offset)
                }
                Item::BackReference(index) => self.back_reference(offset, *index),
                Item::One(set) => self.fits(offset, set).then_some(offset + 1),
                Item::Greedy { set, min, max } => {
                    let mut times = 0;
                    while times < *max && self.fits(offset + times, set) {
                        self.step()?;
                        times += 1;
                    }
                    while times > *min {
                        if let Some(end) = self.run(offset + times, items.as_slice())? {
                            return Ok(Some(end));
                        }
                        times -= 1;
                    }
                    (times == *min).then_some(offset + times)
                }
                Item::Lazy(set) => loop {
                    if let Some(end) = self.run(offset, items.as_slice())? {
                        return Ok(Some(end));
                    }
                    if !self.fits(offset, set) {
                        return Ok(None);
                    }
                    offset += 1;
                },
                Item::Balanced(opens, closes) => self.balanced(offset, *opens, *closes)?,
                Item::Frontier(set) => {
                    // The text has a zero byte before it and after it.
                    let before = offset.checked_sub(1).map_or(0, |before| self.text[before]);
                    let here = self.text.get(offset).copied().unwrap_or(0);
                    (!set.contains(before) && set.contains(here)).then_some(offset)
                }
                Item::End => (offset == self.text.len()).then_some(offset),
                Item::Malformed(why) => return Err(SearchError::Malformed(why)),
            };
            match end {
                Some(end) => offset = end,
                None => return Ok(None),
            }
        }
    }

    fn step(&mut self) -> Result<(), SearchError> {
        *self.steps = self.steps.checked_sub(1).ok_or(SearchError::TooLong)?;
        Ok(())
    }

    /// Returns true if the text has a byte of the set at `offset`.
    fn fits(&self, offset: usize, set: &ByteSet) -> bool {
        self.text.get(offset).is_some_and(|byte| set.contains(*byte))
    }

    fn balanced(
        &mut self,
        offset: usize,
        opens: u8,
        closes: u8,
    ) -> Result<Option<usize>, SearchError> {
        if self.text.get(offset) != Some(&opens) {
            return Ok(None);
        }
        let mut depth = 1_usize;
        for (index, &byte) in self.text.iter().enumerate().skip(offset + 1) {
            self.step()?;
            if byte == closes {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(index + 1));
                }
            } else if byte == opens {
                depth += 1;
            }
        }
        Ok(None)
    }

    fn back_reference(&mut self, offset: usize, index: usize) -> Option<usize> {
        // A position has no text.
        let Capture::Text { from, to } = self.captures[index] else { return None };
        let same = &self.text[from..to];
        *self.steps = self.steps.saturating_sub(same.len() as u64);
        self.text[offset..].starts_with(same).then_some(offset + same.len())
    }
}

#[cfg(test)]
mod tests {
    use mlua::{Lua, LuaString};
    use rand::{Rng, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;

    /// Returns what Lua's own `string.find` says: positions from 1, then the captures.
    fn by_lua(lua: &Lua, text: &[u8], pattern: &[u8]) -> Result<String, String> {
        let text = lua.create_string(text).unwrap();
        let pattern = lua.create_string(pattern).unwrap();
        let find: mlua::Function = lua
            .load(
                "return function(text, pattern)
                    local found = table.pack(string.find(text, pattern))
                    for n = 1, found.n do found[n] = tostring(found[n]) end
                    return table.concat(found, '|')
                end",
            )
            .eval()
            .unwrap();
        let found: mlua::Result<LuaString> = find.call((text, pattern));
        match found {
            Ok(found) => Ok(found.to_string_lossy()),
            Err(error) => Err(error.to_string()),
        }
    }

    fn by_us(text: &[u8], pattern: &[u8]) -> Result<String, SearchError> {
        let found = Pattern::parse(pattern).find(text, 0, None, &mut (1 << 20))?;
        let Some(PatternMatch { range, captures }) = found else { return Ok("nil".to_owned()) };
        let mut results = vec![(range.start + 1).to_string(), range.end.to_string()];
        results.extend(captures.iter().map(|capture| match *capture {
            Capture::Text { from, to } => String::from_utf8_lossy(&text[from..to]).into_owned(),
            Capture::Position(at) => (at + 1).to_string(),
        }));
        Ok(results.join("|"))
    }

    #[test]
    fn patterns_find_what_they_find_in_lua() {
        let lua = Lua::new();
        for (text, pattern) in [
            ("hello world", "o w"),
            ("hello world", "(%w+) (%w+)"),
            ("key = value", "^(%w+)%s*=%s*(%w+)$"),
            ("THE (quick) fox", "%f[%a]%a+%f[%A]"),
            ("THE (quick) fox", "%b()"),
            ("f(a(b)c)d)", "%b()"),
            ("\"a\" 'b'", "([\"'])(.-)%1"),
            ("2026-12-22", "(%d+)-(%d+)-(%d+)"),
            ("a]b", "[]]"),
            ("a^b", "[%^x]"),
            ("a-b", "[a%-]+"),
            ("a-b", "[b-]+"),
            ("x", "()x()"),
            ("aaa", "a-b"),
            ("aaa", "^a-$"),
            ("a$b", "a$b"),
            ("", ".*"),
            ("", "."),
            ("a\0b", "%z"),
            ("a\x0bb", "%s"),
        ] {
            assert_eq!(
                by_us(text.as_bytes(), pattern.as_bytes()).unwrap(),
                by_lua(&lua, text.as_bytes(), pattern.as_bytes()).unwrap(),
                "{pattern:?} in {text:?}"
            );
        }
    }

    #[test]
    fn random_patterns_agree_with_lua() {
        let lua = Lua::new();
        let mut prng = SplitMix64::seed_from_u64(16);
        let pieces: [&[u8]; 26] = [
            b"a", b"b", b".", b"%a", b"%D", b"[ab]", b"[^a]", b"[a-c", b"]", b"*", b"+", b"-",
            b"?", b"(", b")", b"()", b"%1", b"%2", b"%b()", b"%f[a]", b"$", b"^", b"%", b"[", b"1",
            b"%w",
        ];
        let mut found = 0;
        let mut failed = 0;
        for _ in 0..20_000 {
            let some = |prng: &mut SplitMix64, max: u64, of: &[&[u8]]| {
                let many = prng.next_u64() % max;
                let next = |_| of[usize::try_from(prng.next_u64() % of.len() as u64).unwrap()];
                (0..many).map(next).collect::<Vec<_>>().concat()
            };
            let text = some(&mut prng, 12, &[b"a", b"b", b"c", b"(", b")", b"1", b"\0", b"-"]);
            let pattern = some(&mut prng, 8, &pieces);
            // Lua searches for a plain text if it sees no special byte, and a closing bracket is
            // none.
            if !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte)) {
                continue;
            }
            let ours = by_us(&text, &pattern);
            let theirs = by_lua(&lua, &text, &pattern);
            let what = format!(
                "{:?} in {:?}: {ours:?}, in Lua {theirs:?}",
                pattern.escape_ascii().to_string(),
                text.escape_ascii().to_string()
            );
            match (&ours, &theirs) {
                (Ok(ours), Ok(theirs)) => assert_eq!(ours, theirs, "{what}"),
                (Err(_), Err(_)) => {
                    assert!(!Pattern::parse(&pattern).is_well_formed(), "{what}");
                    failed += 1;
                }
                _ => panic!("{what}"),
            }
            found += usize::from(ours.is_ok_and(|ours| ours != "nil"));
        }
        assert!(found > 1_000 && failed > 1_000, "{found} found, {failed} failed");
    }

    #[test]
    fn each_byte_that_a_search_reads_costs_a_step() {
        let text = "(".repeat(1_000);
        for (pattern, reads) in
            [("x", 1_000), ("^.*", 1_000), ("^.-x", 1_000), ("^%b()", 999), ("^(.*)%1x", 125_000)]
        {
            let mut steps = u64::MAX;
            Pattern::parse(pattern.as_bytes()).find(text.as_bytes(), 0, None, &mut steps).unwrap();
            assert!(u64::MAX - steps >= reads, "{pattern}");
        }
    }

    #[test]
    fn a_pattern_that_takes_too_long_is_given_up() {
        let text = "a".repeat(10_000);
        let mut steps = 100_000;
        let found = Pattern::parse(b".-.-.-b").find(text.as_bytes(), 0, None, &mut steps);
        assert!(matches!(found, Err(SearchError::TooLong)) && steps == 0);
    }
}
