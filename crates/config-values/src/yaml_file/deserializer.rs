//! Reads the values of a file, by the same rules for every field of every file:
//!
//! - A number may have quotes, and `_` between its digits.
//! - A text needs no quotes, even if it looks like a number.
//! - For a list, one value is enough. Commas separate several values, as on the command line.
//! - A path that begins with `~/` is in the user's home folder.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::rc::Rc;
use std::{fmt, iter, slice};

use mandoline_core::model::user_error::UserError;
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
    position: Box<str>,
}

impl<T> Spanned<T> {
    /// Returns file, line and column, for messages.
    pub fn position(&self) -> &str {
        &self.position
    }

    /// Returns the name of the file.
    pub fn file(&self) -> &str {
        self.position.rsplitn(3, ':').last().unwrap_or_default()
    }

    /// Converts the value. An error names the position.
    pub fn build<'a, U>(
        &'a self,
        make: impl FnOnce(&'a T) -> Result<U, UserError>,
    ) -> Result<U, UserError> {
        make(&self.value).map_err(|failure| failure.at(&self.position))
    }
}

/// `Spanned` uses this struct name to ask the deserializer for the position.
const SPANNED: &str = "mandoline placed";

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Spanned<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct SpannedVisitor<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for SpannedVisitor<T> {
            type Value = Spanned<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value of a file")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut entry: A) -> Result<Spanned<T>, A::Error> {
                let absent = || A::Error::custom("only files have positions");
                let (position, value) = entry.next_entry()?.ok_or_else(absent)?;
                Ok(Spanned { value, position })
            }
        }

        from.deserialize_newtype_struct(SPANNED, SpannedVisitor(PhantomData))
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
pub(super) struct ReadContext {
    /// The name of the file.
    pub(super) file: String,
    /// How many more values the file may have.
    values_left: Cell<usize>,
    /// Likely mistakes that do not stop the read.
    pub(super) warnings: RefCell<Vec<FileProblem>>,
}

impl ReadContext {
    pub(super) fn of_file(name: &str) -> Self {
        Self {
            file: name.to_owned(),
            values_left: Cell::new(VALUES_MAX),
            warnings: RefCell::default(),
        }
    }
}

/// Sections without a warning if they are empty, because all their fields may be commented out.
const MAY_BE_EMPTY: &[&str] = &[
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
const RESTRICTING_FIELDS: &[&str] =
    &["clients", "headers", "host", "methods", "networks", "path", "query", "tls"];

/// Lists that some sections require. Without a value they are empty, and not absent.
const REQUIRED_LISTS: &[&str] = &["networks", "rules", "tests"];

/// Reads one value.
///
/// Generic methods are compiled once for each type that a file can have. To keep builds short, they
/// leave as much as they can to methods that are not generic.
#[derive(Clone, Copy)]
pub(super) struct NodeDeserializer<'a> {
    node: &'a YamlNode,
    // The name of the value's field.
    field: Option<&'a str>,
    // If this is the value of `OTHERS`, the field names of the enclosing struct. Otherwise empty.
    outer_fields: &'static [&'static str],
    context: &'a ReadContext,
}

impl<'a> NodeDeserializer<'a> {
    pub(super) const fn new(node: &'a YamlNode, context: &'a ReadContext) -> Self {
        Self { node, field: None, outer_fields: &[], context }
    }

    /// Reads the value. Errors get its position and field.
    fn read<'de, T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, FileProblem> {
        self.count_value()?;
        seed.deserialize(self).map_err(|problem| self.locate(problem))
    }

    /// Counts this value against the file's limit.
    fn count_value(self) -> Result<(), FileProblem> {
        let values_left = self.context.values_left.get().checked_sub(1);
        self.context
            .values_left
            .set(values_left.ok_or_else(|| too_many_values().at(self.node.at))?);
        Ok(())
    }

    /// Adds this value's position and field to an error, and shortens the value in its message.
    fn locate(self, problem: FileProblem) -> FileProblem {
        let value = self.node.text().unwrap_or_default();
        let mut problem = problem.shorten_value(value);
        if let Some(field) = self.field {
            problem = problem.within(field);
        }
        problem.at(self.node.at)
    }

    /// Warns of a field without a value, unless that is common.
    fn warn_of_absence(self) {
        let is_one_of = |known: &[&str]| self.field.is_some_and(|field| known.contains(&field));
        if is_one_of(RESTRICTING_FIELDS) || (self.node.is_empty() && !is_one_of(MAY_BE_EMPTY)) {
            self.warn(empty_field());
        }
    }

    fn warn(self, problem: FileProblem) {
        self.context.warnings.borrow_mut().push(self.locate(problem));
    }

    /// Returns the fields. Without a value there are none.
    fn fields(self, expected: &dyn Expected) -> Result<&'a [YamlField], FileProblem> {
        match &self.node.value {
            YamlValue::Fields(fields) => Ok(fields),
            _ if self.node.is_null() => Ok(&[]),
            _ => Err(FileProblem::invalid_type(self.found(), expected)),
        }
    }

    /// Returns the fields for a struct with the `known` names. If the struct has the field
    /// [`OTHERS`], all unknown fields become its value.
    fn struct_fields(
        self,
        known: &'static [&'static str],
        expected: &dyn Expected,
    ) -> Result<Cow<'a, [YamlField]>, FileProblem> {
        let fields = self.fields(expected)?;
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
            self.context.values_left.set(self.context.values_left.get() + 2);
            return Ok(Cow::Owned(own));
        }
        if !self.outer_fields.is_empty()
            && let Some(unknown) = fields.iter().find(|field| !is_known(field))
        {
            let outer_fields = self.outer_fields.iter().filter(|name| **name != OTHERS);
            let all: Vec<&str> = outer_fields.chain(known).copied().collect();
            let problem = unknown_field(unknown.name.text().unwrap_or_default(), &all);
            return Err(problem.at(unknown.name.at));
        }
        Ok(Cow::Borrowed(fields))
    }

    /// Reads fields. For a struct, `known` has the names of its fields.
    fn visit_fields<'de, V: Visitor<'de>>(
        self,
        fields: &[YamlField],
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, FileProblem> {
        let fields =
            FieldAccess { remaining: fields.iter(), value: None, known, context: self.context };
        visitor.visit_map(fields).map_err(|problem| problem.at(self.node.at))
    }

    fn found(self) -> Unexpected<'a> {
        match &self.node.value {
            _ if self.node.is_null() => Unexpected::Unit,
            YamlValue::Text { text, .. } => Unexpected::Str(text),
            YamlValue::List(_) => Unexpected::Seq,
            YamlValue::Fields(_) => Unexpected::Map,
        }
    }

    /// Returns the text. Fails if the value is empty, a list or fields.
    fn text(self, expected: &dyn Expected) -> Result<&'a str, FileProblem> {
        match self.node.text() {
            Some(text) if !self.node.is_null() => Ok(text),
            _ => Err(FileProblem::invalid_type(self.found(), expected)),
        }
    }

    /// Returns a whole number from `min` to `max`.
    fn integer(self, min: i128, max: i128, expected: &dyn Expected) -> Result<i128, FileProblem> {
        let text = self.text(expected)?;
        let Some(number) = number::parse_integer(text) else {
            return Err(FileProblem::new(format!("{text:?} is no whole number")));
        };
        if (min..=max).contains(&number) {
            return Ok(number);
        }
        let range = match max {
            max if max >= i128::from(i64::MAX) => format!("a number from {min}"),
            max => format!("{min} to {max}"),
        };
        Err(FileProblem::new(format!("{number} is not allowed: give {range}")))
    }
}

/// Returns the warning for a field without a value.
fn empty_field() -> FileProblem {
    FileProblem::new("there is no value, so the field has no effect")
        .try_this("give it a value, or remove the line")
}

/// Replaces `~` at the start of a path with the user's home folder, as a shell does.
fn expand_home(text: &str) -> Cow<'_, str> {
    let Some(rest) = text.strip_prefix("~/") else { return Cow::Borrowed(text) };
    let Some(home) = std::env::home_dir() else { return Cow::Borrowed(text) };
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
            _ if self.node.is_null() => visitor.visit_unit(),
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
        if self.node.is_null() {
            self.warn_of_absence();
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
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
        let position = format!("{}:{line}:{column}", self.context.file);
        visitor.visit_map(MapDeserializer::new(iter::once((position, self))))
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
        let names = text.split(',').map(str::trim);
        let nodes = names.map(|name| YamlNode {
            at: self.node.at,
            value: YamlValue::Text { text: name.to_owned(), is_quoted: true },
        });
        let nodes: Vec<YamlNode> = if self.node.is_null() { Vec::new() } else { nodes.collect() };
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
        let fields = self.struct_fields(known, &visitor)?;
        self.visit_fields(&fields, known, visitor)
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
    remaining: slice::Iter<'a, YamlField>,
    value: Option<NodeDeserializer<'a>>,
    // The field names of the target struct. Such a field counts as absent if it has no value.
    known: &'static [&'static str],
    context: &'a ReadContext,
}

impl<'a> FieldAccess<'a> {
    /// Advances to the next field that is not absent, and returns the reader of its name.
    fn next_name(&mut self) -> Option<NodeDeserializer<'a>> {
        let context = self.context;
        let is_absent = |YamlField { name, value }: &&YamlField| {
            let is_optional =
                |name: &&str| self.known.contains(name) && !REQUIRED_LISTS.contains(name);
            let field = name.text().filter(is_optional);
            let is_absent = field.is_some() && value.is_null();
            if is_absent {
                NodeDeserializer { node: value, field, outer_fields: &[], context }
                    .warn_of_absence();
            }
            is_absent
        };
        let YamlField { name, value } = self.remaining.find(|field| !is_absent(field))?;
        let field = name.text().filter(|name| *name != OTHERS);
        let outer_fields = if name.text() == Some(OTHERS) { self.known } else { &[] };
        self.value =
            Some(NodeDeserializer { node: value, field, outer_fields, context: self.context });
        Some(NodeDeserializer::new(name, self.context))
    }
}

impl<'de> MapAccess<'de> for FieldAccess<'_> {
    type Error = FileProblem;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, FileProblem> {
        let Some(name) = self.next_name() else { return Ok(None) };
        name.read(seed).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, FileProblem> {
        let value = self.value.take();
        value.ok_or_else(|| FileProblem::new("a value was read twice"))?.read(seed)
    }
}
