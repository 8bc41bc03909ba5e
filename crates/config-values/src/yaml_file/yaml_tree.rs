//! Parses YAML into a tree of texts, lists and fields with their positions. `deserializer`
//! interprets the texts.

use std::collections::HashMap;
use std::rc::Rc;

use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, Span, StrInput, options};

use crate::yaml_file::problem::{FilePosition, FileProblem, foreign_syntax_in};

/// A value and its position.
#[derive(Debug)]
pub(super) struct YamlNode {
    pub(super) at: FilePosition,
    pub(super) value: YamlValue,
}

#[derive(Debug)]
pub(super) enum YamlValue {
    Text { text: String, is_quoted: bool },
    List(Vec<Rc<YamlNode>>),
    Fields(Vec<YamlField>),
}

/// A field's name and its value.
#[derive(Clone, Debug)]
pub(super) struct YamlField {
    pub(super) name: Rc<YamlNode>,
    pub(super) value: Rc<YamlNode>,
}

/// The limit on values in a file, including those that its aliases repeat. It is far above any
/// configuration.
pub(super) const VALUES_MAX: usize = 250_000;
/// The limit on the bytes that aliases repeat, since a short file can expand to any size. It is
/// 64 times the largest file.
const REPEATED_MAX_BYTES: usize = 64 << 20;
/// The cost of a repeated value in addition to its text: about its size in memory.
const VALUE_BYTES: usize = 32;
/// The limit on the nesting of a repeated value, which keeps readers within their stack. The parser
/// has the same limit for values without aliases.
const DEPTH_MAX: usize = 255;
/// The parser's anchor id for a value without an anchor.
const NO_ANCHOR: usize = 0;

impl FilePosition {
    fn of(span: &Span) -> Self {
        Self { line: span.start.line(), column: span.start.col() + 1 }
    }
}

impl YamlNode {
    /// Returns the text. `None` for a list or fields.
    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            YamlValue::Text { text, .. } => Some(text),
            YamlValue::List(_) | YamlValue::Fields(_) => None,
        }
    }

    /// Returns true if the value is empty or `null`.
    pub(super) fn is_null(&self) -> bool {
        let YamlValue::Text { text, is_quoted: false } = &self.value else { return false };
        matches!(text.as_str(), "" | "~" | "null" | "Null" | "NULL")
    }

    /// Returns true if the file has no text for the value.
    pub(super) fn is_empty(&self) -> bool {
        matches!(&self.value, YamlValue::Text { text, is_quoted: false } if text.is_empty())
    }
}

/// Parses the only document of a text. An empty text becomes an empty value.
pub(super) fn parse_tree(text: &str) -> Result<Rc<YamlNode>, FileProblem> {
    // A text with an asterisk in front, such as the host *.example.com, is an alias only if the
    // file defines this anchor.
    let options = options! { emit_unresolved_aliases: true, emit_comments: false };
    let events = Parser::new_from_str_with_options(text, options);
    let mut builder =
        TreeBuilder { text, events, anchors: HashMap::new(), merged_fields: 0, repeated_bytes: 0 };
    let mut root = None;
    loop {
        let (event, at) = builder.next()?;
        match event {
            Event::StreamEnd => break,
            Event::StreamStart | Event::DocumentStart(..) | Event::DocumentEnd => {}
            event => {
                let node = builder.node(event, at)?;
                if root.is_none() {
                    root = Some(node);
                } else if !node.is_null() {
                    return Err(FileProblem::new(
                        "a second document begins here, but a file can have only one",
                    )
                    .try_this("put it into a file of its own, or remove the line --- above it")
                    .at(node.at));
                }
            }
        }
    }
    let nothing = || YamlNode {
        at: FilePosition { line: 1, column: 1 },
        value: YamlValue::Text { text: String::new(), is_quoted: false },
    };
    Ok(root.unwrap_or_else(|| Rc::new(nothing())))
}

/// The parser's events, and the anchors so far.
struct TreeBuilder<'a> {
    text: &'a str,
    events: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Rc<YamlNode>>,
    merged_fields: usize,
    repeated_bytes: usize,
}

impl<'a> TreeBuilder<'a> {
    fn next(&mut self) -> Result<(Event<'a>, FilePosition), FileProblem> {
        match self.events.next() {
            // The parser returns `~` for a missing value.
            Some(Ok((Event::Scalar(_, ScalarStyle::Plain, anchor, tag), span)))
                if span.start == span.end =>
            {
                let nothing = Event::Scalar("".into(), ScalarStyle::Plain, anchor, tag);
                Ok((nothing, FilePosition::of(&span)))
            }
            Some(Ok((event, span))) => Ok((event, FilePosition::of(&span))),
            Some(Err(error)) => Err(explain(self.text, &error)),
            None => Ok((Event::StreamEnd, FilePosition { line: 1, column: 1 })),
        }
    }

    fn node(&mut self, event: Event<'a>, at: FilePosition) -> Result<Rc<YamlNode>, FileProblem> {
        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_text = tag.is_some_and(|tag| tag.is_yaml_core_schema_tag("str"));
                let is_quoted = is_text || style != ScalarStyle::Plain;
                (YamlValue::Text { text: text.into_owned(), is_quoted }, anchor)
            }
            Event::UnresolvedAlias(name) => {
                (YamlValue::Text { text: format!("*{name}"), is_quoted: true }, NO_ANCHOR)
            }
            Event::Alias(anchor) => {
                let target = self.anchors.get(&anchor).cloned();
                let target =
                    target.ok_or_else(|| FileProblem::new("this alias refers to itself").at(at))?;
                self.count_repeated(&target, 0).map_err(|problem| problem.at(at))?;
                return Ok(target);
            }
            Event::SequenceStart(_, anchor, _) => (self.list()?, anchor),
            Event::MappingStart(_, anchor, _) => (self.fields()?, anchor),
            _ => return Err(FileProblem::new("a value must stand here").at(at)),
        };
        let node = Rc::new(YamlNode { at, value });
        if anchor != NO_ANCHOR {
            self.anchors.insert(anchor, Rc::clone(&node));
        }
        Ok(node)
    }

    /// Counts a value that an alias repeats, and refuses it beyond a limit.
    fn count_repeated(&mut self, node: &YamlNode, depth: usize) -> Result<(), FileProblem> {
        self.repeated_bytes += VALUE_BYTES + node.text().map_or(0, str::len);
        if self.repeated_bytes > REPEATED_MAX_BYTES {
            let what = format!("the aliases repeat more than {} MiB", REPEATED_MAX_BYTES >> 20);
            return Err(FileProblem::new(what).try_this("use fewer aliases, or shorter values"));
        }
        if depth > DEPTH_MAX {
            let what = format!("this alias stands for more than {DEPTH_MAX} levels of values");
            return Err(FileProblem::new(what).try_this("use fewer aliases within aliases"));
        }
        let count = |child: &Rc<YamlNode>| self.count_repeated(child, depth + 1);
        match &node.value {
            YamlValue::Text { .. } => Ok(()),
            YamlValue::List(nodes) => nodes.iter().try_for_each(count),
            YamlValue::Fields(fields) => {
                fields.iter().flat_map(|field| [&field.name, &field.value]).try_for_each(count)
            }
        }
    }

    fn list(&mut self) -> Result<YamlValue, FileProblem> {
        let mut nodes = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(YamlValue::List(nodes)),
                (event, at) => nodes.push(self.node(event, at)?),
            }
        }
    }

    fn fields(&mut self) -> Result<YamlValue, FileProblem> {
        let mut fields = Vec::new();
        let mut merges = Vec::new();
        let mut names: HashMap<String, FilePosition> = HashMap::new();
        loop {
            let name = match self.next()? {
                (Event::MappingEnd, _) => break,
                (event, at) => self.node(event, at)?,
            };
            let (event, at) = self.next()?;
            let value = self.node(event, at)?;
            let Some(text) = name.text() else {
                return Err(FileProblem::new("a field's name must be a text").at(name.at));
            };
            if text == "<<" {
                merges.push(value);
                continue;
            }
            if let Some(first) = names.insert(text.to_owned(), name.at) {
                let what = format!("{text:?} is set twice: first in line {}", first.line);
                return Err(FileProblem::new(what).try_this("remove one of them").at(name.at));
            }
            fields.push(YamlField { name, value });
        }
        for merge in merges {
            self.merge(&merge, &mut fields, &mut names)?;
        }
        Ok(YamlValue::Fields(fields))
    }

    /// Adds the fields that `<<` refers to, except those that are already set.
    fn merge(
        &mut self,
        from: &YamlNode,
        fields: &mut Vec<YamlField>,
        names: &mut HashMap<String, FilePosition>,
    ) -> Result<(), FileProblem> {
        match &from.value {
            YamlValue::List(nodes) => {
                nodes.iter().try_for_each(|node| self.merge(node, fields, names))
            }
            YamlValue::Text { .. } => {
                Err(FileProblem::new("<< needs an alias of fields").at(from.at))
            }
            YamlValue::Fields(more) => {
                self.merged_fields += more.len() + 1;
                if self.merged_fields > VALUES_MAX {
                    return Err(too_many_values().at(from.at));
                }
                for field in more {
                    if let Some(text) = field.name.text()
                        && names.insert(text.into(), field.name.at).is_none()
                    {
                        fields.push(field.clone());
                    }
                }
                Ok(())
            }
        }
    }
}

/// Returns the error for a file with too many values.
pub(super) fn too_many_values() -> FileProblem {
    FileProblem::new(format!(
        "the file has more than {VALUES_MAX} values, including those that its aliases repeat"
    ))
}

/// Explains a syntax error in the user's terms.
fn explain(text: &str, error: &ScanError) -> FileProblem {
    let at = FilePosition { line: error.marker().line(), column: error.marker().col() + 1 };
    if let Some(problem) = foreign_syntax(text, at.line) {
        return problem;
    }
    let line = text.lines().nth(at.line.saturating_sub(1)).unwrap_or_default();
    let value = line.split_once(": ").map_or(line, |(_, value)| value).trim();
    let quotable = value.replace('\'', "''");
    let quoted = || format!("put the value in quotes: '{quotable}'");
    let problem = match error.kind() {
        ErrorKind::TabNotAllowed
        | ErrorKind::TabInBlockIndentation
        | ErrorKind::TabInIndentation => {
            FileProblem::new("a tab is used for indentation").try_this("indent with spaces")
        }
        ErrorKind::UnclosedQuotedScalar => {
            FileProblem::new("a quote is opened here and never closed").try_this("close it")
        }
        ErrorKind::UnclosedFlowCollection { open } => {
            FileProblem::new(format!("{open} is opened here and never closed")).try_this("close it")
        }
        _ if value.starts_with(['*', '&', '!', '%', '@', '`', ':', '|', '>'])
            || value.contains(": ") =>
        {
            FileProblem::new(format!("{value:?} means something else in YAML")).try_this(quoted())
        }
        ErrorKind::MappingValueNotAllowed => {
            FileProblem::new("no field can begin here").try_this("align it with the field above")
        }
        kind => FileProblem::new(format!("this is not valid YAML: {kind}"))
            .try_this("write one field per line, with a colon and a space after its name"),
    };
    problem.shorten_value(&quotable).shorten_value(value).at(at)
}

/// Finds syntax of other formats, as in pasted text. The parser takes such a line for the
/// start of a value, so it may fail only at the next line with content.
fn foreign_syntax(text: &str, failed_line: usize) -> Option<FileProblem> {
    let lines: Vec<(usize, &str)> = (1..=failed_line).zip(text.lines()).collect();
    let has_content = |line: &str| line.trim_matches([' ', '{', '[']).starts_with(|c| c != '#');
    let mut suspects = lines.into_iter().rev().filter(|(_, line)| has_content(line)).take(2);
    suspects.find_map(|(number, line)| {
        let (offset, problem) = foreign_syntax_in(line)?;
        Some(problem.at(FilePosition { line: number, column: line[..offset].chars().count() + 1 }))
    })
}
