//! Reads the values of a file, by the same rules for every field of every file:
//!
//! - A number may have quotes, and `_` between its digits.
//! - A text needs no quotes, even if it looks like a number.
//! - For a list, one value is enough. Commas separate several values, as on the command line.
//! - A path that begins with `~/` is in the user's home folder.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::path::Path;
use std::rc::Rc;
use std::{fmt, iter, slice};

use mandoline_core::user_error::UserError;
use serde::de::value::MapDeserializer;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, Error as _, Expected, IntoDeserializer, MapAccess,
    SeqAccess, Unexpected, Visitor,
};

use crate::number;
use crate::yaml_file::problem::{FilePosition, FileProblem, unknown_field};
use crate::yaml_file::yaml_tree::{VALUES_MAX, YamlField, YamlNode, YamlValue, too_many_values};

/// A value and its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spanned<T> {
    /// The value.
    pub value: T,
    /// File, line and column of its first character.
    place: Box<str>,
}

impl<T> Spanned<T> {
    /// Returns file, line and column, for messages.
    pub fn place(&self) -> &str {
        &self.place
    }

    /// Returns the name of the file.
    pub fn file(&self) -> &str {
        self.place.rsplitn(3, ':').last().unwrap_or_default()
    }

    /// Makes something of the value. An error names the position.
    pub fn build<'a, U>(
        &'a self,
        make: impl FnOnce(&'a T) -> Result<U, UserError>,
    ) -> Result<U, UserError> {
        make(&self.value).map_err(|failure| failure.at(&self.place))
    }
}

/// `Spanned` uses this struct name to ask the deserializer for the position.
const SPANNED: &str = "mandoline placed";

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Spanned<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Form<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Form<T> {
            type Value = Spanned<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value of a file")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut entry: A) -> Result<Spanned<T>, A::Error> {
                let absent = || A::Error::custom("only files have positions");
                let (place, value) = entry.next_entry()?.ok_or_else(absent)?;
                Ok(Spanned { value, place })
            }
        }

        from.deserialize_newtype_struct(SPANNED, Form(PhantomData))
    }
}

/// A struct field with this name gets all fields of a file that the struct does not have. So two
/// structs can read fields that stand side by side:
///
/// ```ignore
/// #[serde(rename = "..")]
/// options: RouteOptions,
/// ```
const OTHERS: &str = "..";

/// The count of values and the warnings of one read.
#[derive(Debug)]
pub(super) struct ReadNotes {
    /// The name of the file.
    pub(super) file: String,
    /// How many more values the file may have.
    left: Cell<usize>,
    /// Likely mistakes that do not stop the read.
    pub(super) warnings: RefCell<Vec<FileProblem>>,
}

impl ReadNotes {
    pub(super) fn of_file(name: &str) -> Self {
        Self { file: name.to_owned(), left: Cell::new(VALUES_MAX), warnings: RefCell::default() }
    }
}

/// Sections without a warning if they are empty, because all their fields may be commented out.
const SECTIONS: &[&str] = &[
    "access",
    "forwarded",
    "jobs",
    "limits",
    "lookups",
    "pauses",
    "pools",
    "request",
    "response",
    "shield",
    "timeouts",
];

/// Fields that restrict access. Without a value they allow everything. So even an explicit `null`
/// gets a warning, because a program may have written it for a missing value.
const GUARDS: &[&str] =
    &["clients", "headers", "host", "methods", "networks", "path", "query", "tls"];

/// Lists that some sections require. Without a value they are empty, and not absent.
const LISTS: &[&str] = &["networks", "rules", "tests"];

/// Reads one value.
#[derive(Clone, Copy)]
pub(super) struct NodeDeserializer<'a> {
    node: &'a YamlNode,
    // The name of the value's field.
    field: Option<&'a str>,
    // The fields of the struct around this one, if the value has those that it leaves.
    beside: &'static [&'static str],
    notes: &'a ReadNotes,
}

impl<'a> NodeDeserializer<'a> {
    pub(super) const fn new(node: &'a YamlNode, notes: &'a ReadNotes) -> Self {
        Self { node, field: None, beside: &[], notes }
    }

    /// Reads the value. Errors get its position and field.
    fn read<'de, T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, FileProblem> {
        let left = self.notes.left.get().checked_sub(1);
        self.notes.left.set(left.ok_or_else(|| too_many_values().at(self.node.at))?);
        seed.deserialize(self).map_err(|problem| self.placed(problem))
    }

    fn placed(self, problem: FileProblem) -> FileProblem {
        let value = self.node.text().unwrap_or_default();
        let problem = problem.with_short(value);
        self.field.into_iter().fold(problem, FileProblem::within).at(self.node.at)
    }

    /// Warns of a field without a value, unless that is common.
    fn warn_of_absence(self) {
        let is_one_of = |known: &[&str]| self.field.is_some_and(|field| known.contains(&field));
        if is_one_of(GUARDS) || (self.node.is_empty() && !is_one_of(SECTIONS)) {
            self.warn(empty_field());
        }
    }

    fn warn(self, problem: FileProblem) {
        self.notes.warnings.borrow_mut().push(self.placed(problem));
    }

    /// Returns the fields. Without a value there are none.
    fn fields(self, expected: &dyn Expected) -> Result<&'a [YamlField], FileProblem> {
        match &self.node.value {
            YamlValue::Fields(fields) => Ok(fields),
            _ if self.node.is_nothing() => Ok(&[]),
            _ => Err(FileProblem::invalid_type(self.found(), expected)),
        }
    }

    /// Reads fields. For a struct, `known` has the names of its fields.
    fn visit_fields<'de, V: Visitor<'de>>(
        self,
        fields: &[YamlField],
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, FileProblem> {
        let fields = FieldAccess { left: fields.iter(), value: None, known, notes: self.notes };
        visitor.visit_map(fields).map_err(|problem| problem.at(self.node.at))
    }

    fn found(self) -> Unexpected<'a> {
        match &self.node.value {
            _ if self.node.is_nothing() => Unexpected::Unit,
            YamlValue::Text { text, .. } => Unexpected::Str(text),
            YamlValue::List(_) => Unexpected::Seq,
            YamlValue::Fields(_) => Unexpected::Map,
        }
    }

    /// Returns the text. Fails if the value is empty, a list or fields.
    fn text(self, expected: &dyn Expected) -> Result<&'a str, FileProblem> {
        match self.node.text() {
            Some(text) if !self.node.is_nothing() => Ok(text),
            _ => Err(FileProblem::invalid_type(self.found(), expected)),
        }
    }

    /// Returns a whole number from `least` to `most`.
    fn integer(
        self,
        least: i128,
        most: i128,
        expected: &dyn Expected,
    ) -> Result<i128, FileProblem> {
        let text = self.text(expected)?;
        let Some(number) = number::parse_integer(text) else {
            return Err(FileProblem::new(format!("{text:?} is no whole number")));
        };
        if (least..=most).contains(&number) {
            return Ok(number);
        }
        let range = match most {
            most if most >= i128::from(i64::MAX) => format!("a number from {least}"),
            most => format!("{least} to {most}"),
        };
        Err(FileProblem::new(format!("{number} is not allowed: give {range}")))
    }
}

/// Returns the warning for a field without a value.
fn empty_field() -> FileProblem {
    FileProblem::new("there is no value, so the field has no effect")
        .try_this("give it a value, or remove the line")
}

/// Replaces `~` at the start of a path with the user's home folder, as a shell does. If a folder
/// named `~` has this path, the path stays.
fn expand_home(text: &str) -> Cow<'_, str> {
    let home = || std::env::home_dir().filter(|_| !Path::new(text).exists());
    let Some((rest, home)) = text.strip_prefix("~/").and_then(|rest| Some((rest, home()?))) else {
        return Cow::Borrowed(text);
    };
    home.join(rest).to_str().map_or(Cow::Borrowed(text), |path| Cow::Owned(path.to_owned()))
}

macro_rules! whole_numbers {
    ($($method:ident $visit:ident $type:ident),+ $(,)?) => {
        $(
            fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
                let number = self.integer(i128::from($type::MIN), i128::from($type::MAX), &visitor)?;
                visitor.$visit($type::try_from(number).map_err(FileProblem::custom)?)
            }
        )+
    };
}

impl<'de> Deserializer<'de> for NodeDeserializer<'_> {
    type Error = FileProblem;

    whole_numbers!(
        deserialize_u8 visit_u8 u8,
        deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32,
        deserialize_u64 visit_u64 u64,
        deserialize_i8 visit_i8 i8,
        deserialize_i16 visit_i16 i16,
        deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64,
    );

    /// Reads a value for types that accept several forms.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        let (text, is_quoted) = match &self.node.value {
            YamlValue::List(_) => return self.deserialize_seq(visitor),
            YamlValue::Fields(_) => return self.deserialize_map(visitor),
            YamlValue::Text { text, is_quoted } => (text, is_quoted),
        };
        match text.as_str() {
            text if *is_quoted => visitor.visit_str(text),
            _ if self.node.is_nothing() => visitor.visit_unit(),
            "true" | "True" | "TRUE" => visitor.visit_bool(true),
            "false" | "False" | "FALSE" => visitor.visit_bool(false),
            text => match (number::parse_integer(text), number::parse_float(text)) {
                (Some(number), _) if let Ok(number) = u64::try_from(number) => {
                    visitor.visit_u64(number)
                }
                (Some(number), _) if let Ok(number) = i64::try_from(number) => {
                    visitor.visit_i64(number)
                }
                (_, Some(number)) => visitor.visit_f64(number),
                _ => visitor.visit_str(text),
            },
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        let text = self.text(&visitor)?;
        let value = number::parse_bool(text)
            .ok_or_else(|| FileProblem::new(format!("{text:?} is neither true nor false")))?;
        visitor.visit_bool(value)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        let text = self.text(&visitor)?;
        let number = number::parse_float(text)
            .ok_or_else(|| FileProblem::new(format!("{text:?} is no number")))?;
        visitor.visit_f64(number)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        let text = self.text(&visitor)?;
        visitor.visit_str(&expand_home(text))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        let text = self.text(&visitor)?;
        visitor.visit_str(text)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        match self.node.is_nothing() {
            true => {
                self.warn_of_absence();
                visitor.visit_none()
            }
            false => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, FileProblem> {
        if name != SPANNED {
            return visitor.visit_newtype_struct(self);
        }
        let FilePosition { line, column } = self.node.at;
        let place = format!("{}:{line}:{column}", self.notes.file);
        visitor.visit_map(MapDeserializer::new(iter::once((place, self))))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        let text = match &self.node.value {
            YamlValue::List(nodes) => {
                let nodes = nodes.iter().map(|node| NodeDeserializer { node, ..self });
                return visitor.visit_seq(ListAccess(nodes));
            }
            YamlValue::Fields(_) => return Err(FileProblem::invalid_type(self.found(), &visitor)),
            YamlValue::Text { text, .. } => text,
        };
        if self.node.is_empty() {
            self.warn(empty_field());
        }
        let names = text.split(',').map(str::trim).filter(|_| !self.node.is_nothing());
        let nodes = names.map(|name| YamlNode {
            at: self.node.at,
            value: YamlValue::Text { text: name.to_owned(), is_quoted: true },
        });
        let nodes: Vec<YamlNode> = nodes.collect();
        visitor.visit_seq(ListAccess(nodes.iter().map(|node| NodeDeserializer { node, ..self })))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        self.visit_fields(self.fields(&visitor)?, &[], visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, FileProblem> {
        let fields = self.fields(&visitor)?;
        let is_known = |field: &YamlField| {
            field.name.text().is_some_and(|name| name != OTHERS && known.contains(&name))
        };
        if known.contains(&OTHERS) {
            let (mut own, others): (Vec<YamlField>, Vec<YamlField>) =
                fields.iter().cloned().partition(is_known);
            let node = |value| Rc::new(YamlNode { at: self.node.at, value });
            let name = node(YamlValue::Text { text: OTHERS.to_owned(), is_quoted: true });
            own.push(YamlField { name, value: node(YamlValue::Fields(others)) });
            // The file does not have this field, so its name and its value do not count.
            self.notes.left.set(self.notes.left.get() + 2);
            return self.visit_fields(&own, known, visitor);
        }
        if !self.beside.is_empty()
            && let Some(unknown) = fields.iter().find(|field| !is_known(field))
        {
            let beside = self.beside.iter().filter(|name| **name != OTHERS);
            let all: Vec<&str> = beside.chain(known).copied().collect();
            let problem = unknown_field(unknown.name.text().unwrap_or_default(), &all);
            return Err(problem.at(unknown.name.at));
        }
        self.visit_fields(fields, known, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, FileProblem> {
        let text = self.text(&visitor)?;
        visitor.visit_enum(text.into_deserializer())
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, FileProblem> {
        visitor.visit_unit()
    }

    // No file has a value of these types.
    serde::forward_to_deserialize_any! {
        bytes byte_buf char f32 tuple tuple_struct unit unit_struct
    }
}

impl<'de> IntoDeserializer<'de, FileProblem> for NodeDeserializer<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// The values of a list.
struct ListAccess<I>(I);

impl<'de, 'a, I: Iterator<Item = NodeDeserializer<'a>>> SeqAccess<'de> for ListAccess<I> {
    type Error = FileProblem;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, FileProblem> {
        self.0.next().map(|reader| reader.read(seed)).transpose()
    }
}

/// The fields of a group.
struct FieldAccess<'a> {
    left: slice::Iter<'a, YamlField>,
    value: Option<NodeDeserializer<'a>>,
    // The fields of the struct that reads them. One without a value is as good as absent.
    known: &'static [&'static str],
    notes: &'a ReadNotes,
}

impl<'de> MapAccess<'de> for FieldAccess<'_> {
    type Error = FileProblem;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, FileProblem> {
        let notes = self.notes;
        let is_absent = |YamlField { name, value }: &&YamlField| {
            let is_optional = |name: &&str| self.known.contains(name) && !LISTS.contains(name);
            let field = name.text().filter(is_optional);
            let is_absent = field.is_some() && value.is_nothing();
            if is_absent {
                NodeDeserializer { node: value, field, beside: &[], notes }.warn_of_absence();
            }
            is_absent
        };
        let Some(YamlField { name, value }) = self.left.find(|field| !is_absent(field)) else {
            return Ok(None);
        };
        let field = name.text().filter(|name| *name != OTHERS);
        let beside = if name.text() == Some(OTHERS) { self.known } else { &[] };
        self.value = Some(NodeDeserializer { node: value, field, beside, notes: self.notes });
        NodeDeserializer::new(name, self.notes).read(seed).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, FileProblem> {
        let value = self.value.take();
        value.ok_or_else(|| FileProblem::new("a value was read twice"))?.read(seed)
    }
}
