//! Patterns with `*` for any text, and lists of them that are matched together.

use std::ops::Range;

use aho_corasick::AhoCorasick;
use memchr::{memchr, memchr2, memchr3, memmem};

/// Texts to look for. `*` stands for any text, also none.
#[derive(Clone, Debug)]
pub struct TextPatterns {
    case: LetterCase,
    /// Patterns that begin with certain text. Most differ from a text in its first bytes.
    anchored: Box<[TextPattern]>,
    /// Patterns that begin with `*`.
    floating: Box<[TextPattern]>,
    /// Finds a piece of each floating pattern. A text without any of them matches none.
    pieces: Option<PieceSearch>,
    given: Box<[Box<str>]>,
}

/// Whether upper and lower case letters of ASCII are the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LetterCase {
    /// They are the same.
    Ignored,
    /// They differ.
    Matters,
}

/// A pattern, split at each `*`.
#[derive(Clone, Debug)]
struct TextPattern(Box<[Box<[u8]>]>);

impl TextPatterns {
    /// Prepares patterns.
    pub fn new<'a>(patterns: impl IntoIterator<Item = &'a str>, case: LetterCase) -> Self {
        let given: Box<[Box<str>]> = patterns.into_iter().map(Into::into).collect();
        Self::of(given.clone(), given.iter().map(|pattern| TextPattern::new(pattern, case)), case)
    }

    /// Prepares patterns of paths: one that ends with `/*` also matches the path before the slash.
    pub fn of_paths<'a>(patterns: impl IntoIterator<Item = &'a str>, case: LetterCase) -> Self {
        let given: Box<[Box<str>]> = patterns.into_iter().map(Into::into).collect();
        let parents = given.iter().filter_map(|pattern| pattern.strip_suffix("/*"));
        let parents = parents.filter(|parent| !parent.is_empty());
        let all = given.iter().map(|pattern| &**pattern).chain(parents);
        let all: Vec<TextPattern> = all.map(|pattern| TextPattern::new(pattern, case)).collect();
        Self::of(given, all, case)
    }

    fn of(
        given: Box<[Box<str>]>,
        patterns: impl IntoIterator<Item = TextPattern>,
        case: LetterCase,
    ) -> Self {
        let is_floating =
            |pattern: &TextPattern| pattern.0[0].is_empty() && !pattern.longest().is_empty();
        let (floating, anchored): (Vec<_>, Vec<_>) = patterns.into_iter().partition(is_floating);
        let pieces = floating.iter().map(TextPattern::longest);
        let pieces = (!floating.is_empty()).then(|| PieceSearch::new(pieces, case));
        Self { case, anchored: anchored.into(), floating: floating.into(), pieces, given }
    }

    /// Returns true if a pattern matches the whole text.
    pub fn matches(&self, text: &[u8]) -> bool {
        if self.anchored.iter().any(|pattern| pattern.matches(text, self.case)) {
            return true;
        }
        self.pieces.as_ref().is_some_and(|pieces| pieces.finds(text))
            && self.floating.iter().any(|pattern| pattern.matches(text, self.case))
    }

    /// Returns a piece of each pattern: a text without any of them matches none. Returns `None` if
    /// there is no such piece.
    pub fn pieces(&self) -> Option<Vec<&[u8]>> {
        let all = self.anchored.iter().chain(&self.floating).map(TextPattern::longest);
        let all: Vec<&[u8]> = all.collect();
        (!all.contains(&&[][..])).then_some(all)
    }

    /// Returns the beginnings of the patterns that begin with certain text.
    pub fn beginnings(&self) -> impl Iterator<Item = &[u8]> {
        self.anchored.iter().map(|pattern| &*pattern.0[0])
    }

    /// Returns a piece of each pattern that begins with `*`.
    pub fn floating(&self) -> impl Iterator<Item = &[u8]> {
        self.floating.iter().map(TextPattern::longest)
    }

    /// Returns the patterns as they were given.
    pub fn given(&self) -> impl Iterator<Item = &str> {
        self.given.iter().map(|pattern| &**pattern)
    }
}

impl PartialEq for TextPatterns {
    fn eq(&self, other: &Self) -> bool {
        self.given == other.given && self.case == other.case
    }
}

/// Looks for several pieces of text in one pass.
#[derive(Clone, Debug)]
pub struct PieceSearch {
    /// Each piece has one of these bytes, and most texts have none of them. Empty if the pieces
    /// have only usual bytes.
    rare: Box<[u8]>,
    search: AhoCorasick,
}

impl PieceSearch {
    /// Prepares the search.
    pub fn new<'a>(pieces: impl IntoIterator<Item = &'a [u8]>, case: LetterCase) -> Self {
        let pieces: Vec<&[u8]> = pieces.into_iter().collect();
        let search = AhoCorasick::builder()
            .ascii_case_insensitive(case == LetterCase::Ignored)
            .build(&pieces)
            .expect("a configuration has fewer patterns than 2^31 bytes");
        Self { rare: rare_bytes(&pieces).unwrap_or_default(), search }
    }

    /// Returns true if the text has one of the pieces.
    pub fn finds(&self, text: &[u8]) -> bool {
        let may_have = match *self.rare {
            [one] => memchr(one, text).is_some(),
            [one, two] => memchr2(one, two, text).is_some(),
            [one, two, three] => memchr3(one, two, three, text).is_some(),
            _ => true,
        };
        may_have && self.search.is_match(text)
    }
}

/// Returns bytes of which each piece has one. Returns `None` if a piece has only bytes that are
/// common in requests.
fn rare_bytes(pieces: &[&[u8]]) -> Option<Box<[u8]>> {
    let is_rare = |byte: &&u8| !byte.is_ascii_alphanumeric() && !b"/=&-_ ".contains(byte);
    let mut rare = Vec::new();
    for piece in pieces {
        if !piece.iter().any(|byte| rare.contains(byte)) {
            // Brackets and control characters are rarer than a dot, and one byte for many pieces is
            // best.
            let rarity = |byte: &&u8| {
                let pieces = pieces.iter().filter(|piece| piece.contains(byte)).count();
                (!b".,:;".contains(byte), pieces)
            };
            rare.push(*piece.iter().filter(is_rare).max_by_key(rarity)?);
        }
    }
    Some(rare.into())
}

impl TextPattern {
    fn new(pattern: &str, case: LetterCase) -> Self {
        let pattern = match case {
            LetterCase::Ignored => pattern.to_ascii_lowercase(),
            LetterCase::Matters => pattern.to_owned(),
        };
        Self(pattern.split('*').map(|piece| piece.as_bytes().into()).collect())
    }

    /// Returns the longest piece. Texts without it do not match.
    fn longest(&self) -> &[u8] {
        self.0.iter().max_by_key(|piece| piece.len()).map_or(&[], |piece| &**piece)
    }

    fn matches(&self, text: &[u8], case: LetterCase) -> bool {
        let matches_at = |range: Range<usize>, piece: &[u8]| {
            text.get(range).is_some_and(|part| match case {
                LetterCase::Ignored => part.eq_ignore_ascii_case(piece),
                LetterCase::Matters => part == piece,
            })
        };
        let (first, rest) = self.0.split_first().expect("splitting gives at least one piece");
        let Some((last, middle)) = rest.split_last() else {
            return text.len() == first.len() && matches_at(0..first.len(), first);
        };
        let Some(end) = text.len().checked_sub(last.len()).filter(|end| *end >= first.len()) else {
            return false;
        };
        if !matches_at(0..first.len(), first) || !matches_at(end..text.len(), last) {
            return false;
        }
        let mut between = &text[first.len()..end];
        let folded;
        if case == LetterCase::Ignored && !middle.is_empty() {
            folded = between.to_ascii_lowercase();
            between = &folded;
        }
        // The first place of each piece leaves the most text for those after it.
        for piece in middle {
            let Some(at) = memmem::find(between, piece) else { return false };
            between = &between[at + piece.len()..];
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_is_any_text() {
        for (pattern, matching, others) in [
            ("/a", &["/a", "/A"][..], &["/ab", "", "/"][..]),
            ("", &[""], &["a"]),
            ("*", &["", "a"], &[]),
            ("/a*", &["/a", "/ab", "/A/b"], &["a", "/b/a"]),
            ("*.php", &["/x.PHP", ".php"], &["/x.php5"]),
            ("*/.git/*", &["/.git/", "/x/.git/config"], &["/.git", "/x.git/"]),
            ("a*b*c", &["abc", "a-b-b-c"], &["acb", "ab", "ac"]),
            ("ab*ba", &["abba", "ab-ba"], &["aba"]),
            ("*a*a*", &["aa", "bab-a"], &["a", ""]),
        ] {
            let patterns = TextPatterns::new([pattern], LetterCase::Ignored);
            for text in matching {
                assert!(patterns.matches(text.as_bytes()), "{pattern} {text}");
            }
            for text in others {
                assert!(!patterns.matches(text.as_bytes()), "{pattern} {text}");
            }
        }
    }

    #[test]
    fn any_pattern_of_a_list_will_do() {
        let list = ["/a", "*/.env*", "*.sql", "/x/*/y"];
        let patterns = TextPatterns::new(list, LetterCase::Matters);
        for text in ["/a", "/b/.env.old", "/dump.sql", "/x/1/2/y"] {
            assert!(patterns.matches(text.as_bytes()), "{text}");
        }
        for text in ["/A", "/b/.ENV", "/sql", "/x/y", "/env.sql.gz"] {
            assert!(!patterns.matches(text.as_bytes()), "{text}");
        }
        assert_eq!(patterns.given().collect::<Vec<_>>(), list);
        assert!(!TextPatterns::new([], LetterCase::Ignored).matches(b""));
    }

    #[test]
    fn a_search_finds_each_of_its_pieces() {
        for pieces in [
            &["/../"][..],
            &["${x:", "() {"],
            &["/../", "\r\n"],
            &["/../", "\r\n", "\0"],
            &["/../", "\r\n", "\0", "{"],
            &["/../", "debug="],
        ] {
            let bytes = pieces.iter().map(|piece| piece.as_bytes());
            let search = PieceSearch::new(bytes, LetterCase::Ignored);
            for piece in pieces {
                assert!(search.finds(format!("a{}b", piece.to_uppercase()).as_bytes()), "{piece}");
            }
            assert!(!search.finds(b"/a.b?x=1"), "{pieces:?}");
        }
    }

    #[test]
    fn everything_below_a_path_includes_the_path() {
        let patterns = TextPatterns::of_paths(["/admin/*", "*/.git/*"], LetterCase::Ignored);
        for text in ["/admin", "/admin/", "/Admin/x", "/.git", "/a/.git", "/a/.git/config"] {
            assert!(patterns.matches(text.as_bytes()), "{text}");
        }
        for text in ["/", "/administrator", "/a/admin", "/a.git/x", "/.gitignore"] {
            assert!(!patterns.matches(text.as_bytes()), "{text}");
        }
        assert!(TextPatterns::of_paths(["/*"], LetterCase::Ignored).matches(b"/"));
        assert!(!TextPatterns::of_paths(["/*"], LetterCase::Ignored).matches(b""));
    }
}
