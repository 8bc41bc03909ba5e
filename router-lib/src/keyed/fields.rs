//! Finds the fields of a stored value that this version's type does not know.
//!
//! serde does not report them all: below `flatten`, `tag` and `untagged`, it drops fields from a
//! buffer of its own. So the value is read and written again, and each field that is missing then
//! is a suspect. But a known field may be missing too, because of an alias, `skip_serializing_if`
//! or a conversion. So a *probe* reads the value once more, with nonsense in the suspect's place.
//! The field is unknown only if that makes no difference.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};

use crate::keyed::cbor::{Pair, children, map_of, pairs, with_long_header};

/// A float, because other types refuse one, and a type that takes it writes it back.
const NONSENSE: &[u8] = &[0xfa, 0x4d, 0x61, 0x6e, 0x64];
/// Each probe reads the whole value. No release adds or renames so many fields.
const PROBES_MAX: usize = 256;
/// The further probes for suspects that may be in another variant of an enum than an earlier one.
const VARIANT_PROBES_MAX: usize = 32;

/// The fields of the outermost struct that this version does not know, as an encoded map.
#[derive(Default)]
pub(super) struct UnknownFields(Option<Box<[u8]>>);

impl UnknownFields {
    /// Adds the fields to an encoded value, and gives the result a long header.
    pub(super) fn add_to(&self, value: &[u8]) -> Result<Vec<u8>, String> {
        let Some(unknown) = self.0.as_deref().and_then(pairs) else {
            return Ok(with_long_header(value));
        };
        let known = pairs(value).ok_or("it is no struct, and so cannot keep unknown fields")?;
        let names = names_in(value);
        Ok(map_of(known.chain(unknown.filter(|(name, _)| !names.contains(name)))))
    }
}

/// What the type makes of encoded values.
pub(super) struct RoundTrip<'a> {
    /// The value in question, after it was read and written again.
    pub(super) rewritten: &'a [u8],
    /// Does the same with other bytes, and returns `None` if it cannot.
    pub(super) rewrite: &'a dyn Fn(&[u8]) -> Option<Vec<u8>>,
}

/// A pair of some map in a value.
struct Field<'a> {
    name: &'a [u8],
    value: &'a [u8],
    /// Its name, or `None` in a map that is too large for a struct, whose pairs are all alike.
    kind: Option<&'a [u8]>,
    /// The number of maps around its own, and the name under which the nearest has it.
    depth: usize,
    parent: &'a [u8],
    /// A hash of the names in its map. Structs of one type mostly have the same.
    shape: u64,
    /// The first value of its map, where an internally tagged enum has its tag.
    tag: &'a [u8],
}

impl RoundTrip<'_> {
    /// Splits a struct into its unknown fields, and a map of the others.
    pub(super) fn split(&self, stored: &[u8]) -> (UnknownFields, Vec<u8>) {
        let Some(fields) = pairs(stored) else {
            return (UnknownFields::default(), stored.to_vec());
        };
        let names = names_in(self.rewritten);
        let mut probes = 0..PROBES_MAX;
        let (unknown, known): (Vec<Pair<'_>>, _) = fields.partition(|(name, value)| {
            !names.contains(name) && probes.next().is_some() && self.ignores(stored, value)
        });
        let unknown = (!unknown.is_empty()).then(|| map_of(unknown.into_iter()).into());
        (UnknownFields(unknown), map_of(known.into_iter()))
    }

    /// Fails if the type ignores any field of a value, at any depth.
    pub(super) fn check_nothing_is_lost(&self, stored: &[u8]) -> Result<(), String> {
        // A list may have thousands of suspects that are alike, and one of them speaks for all.
        let mut shapes = HashSet::new();
        let mut variants = HashSet::new();
        let (first, similar): (Vec<_>, Vec<_>) = self
            .suspects(stored)
            .into_iter()
            .filter(|it| variants.insert((it.depth, it.kind, it.shape, it.tag)))
            .partition(|it| shapes.insert((it.depth, it.kind, it.shape)));
        if first.len() > PROBES_MAX {
            return Err(format!("over {PROBES_MAX} of its fields would be missing"));
        }

        let mut probed = first.iter().chain(similar.iter().take(VARIANT_PROBES_MAX));
        match probed.find(|field| self.ignores(stored, field.value)) {
            Some(field) => Err(format!("its field `{}` would be lost", text_of(field.name))),
            None => Ok(()),
        }
    }

    /// Returns the fields that the rewritten value has fewer of. Maps and sets may change their
    /// order, so fields are counted and not compared by their position.
    fn suspects<'a>(&self, stored: &'a [u8]) -> Vec<Field<'a>> {
        let before = fields_in(stored);
        let after = fields_in(self.rewritten);
        let names: HashSet<_> = after.iter().map(|it| (it.depth + 1, it.name)).collect();

        // A parent may have a new name, and then only the depth says where a field belongs.
        let mut missing = HashMap::<_, isize>::new();
        for (fields, step) in [(&before, 1), (&after, -1)] {
            for field in fields {
                for parent in [Some(field.parent), None] {
                    *missing.entry((field.depth, parent, field.name)).or_default() += step;
                }
            }
        }
        let is_missing = |field: &Field<'a>| {
            let parent = names.contains(&(field.depth, field.parent)).then_some(field.parent);
            missing[&(field.depth, parent, field.name)] > 0
        };
        before.into_iter().filter(is_missing).collect()
    }

    /// Probes a field. `value` has to be a part of `stored`.
    fn ignores(&self, stored: &[u8], value: &[u8]) -> bool {
        let start = value.as_ptr().addr() - stored.as_ptr().addr();
        let probe = [&stored[..start], NONSENSE, &stored[start + value.len()..]].concat();
        // Unlike the bytes themselves, these figures do not depend on the order of maps and sets.
        let summary = |bytes: &[u8]| {
            (bytes.len(), bytes.windows(NONSENSE.len()).filter(|it| *it == NONSENSE).count())
        };
        (self.rewrite)(&probe).is_some_and(|result| summary(&result) == summary(self.rewritten))
    }
}

/// Returns true if a type is read as a struct. An enum may look the same in CBOR, but its unknown
/// fields belong to one variant, and would be wrong in the next.
pub(super) fn is_struct<T: DeserializeOwned>() -> bool {
    let mut is_struct = false;
    drop(T::deserialize(StructDetector(&mut is_struct)));
    is_struct
}

/// A deserialiser without data, which only notes what a type asks for.
struct StructDetector<'a>(&'a mut bool);

impl<'de> Deserializer<'de> for StructDetector<'_> {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("there is no data"))
    }

    /// A struct with `flatten` asks for this.
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        *self.0 = true;
        self.deserialize_any(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        visitor.visit_newtype_struct(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct seq tuple tuple_struct enum identifier ignored_any
    }
}

fn fields_in(value: &[u8]) -> Vec<Field<'_>> {
    let mut fields = Vec::new();
    add_fields(value, 0, &[], &mut fields);
    fields
}

fn add_fields<'a>(item: &'a [u8], depth: usize, parent: &'a [u8], fields: &mut Vec<Field<'a>>) {
    let Some(pairs) = pairs(item) else {
        return children(item).for_each(|child| add_fields(child, depth, parent, fields));
    };
    let pairs: Vec<_> = pairs.collect();
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let shape = pairs.iter().fold(0, |shape, (name, _)| shape ^ hasher.hash_one(name));
    for &(name, value) in &pairs {
        let kind = (pairs.len() <= PROBES_MAX).then_some(name);
        fields.push(Field { name, value, kind, depth, parent, shape, tag: pairs[0].1 });
        add_fields(value, depth + 1, name, fields);
    }
}

fn names_in(map: &[u8]) -> HashSet<&[u8]> {
    pairs(map).into_iter().flatten().map(|(name, _)| name).collect()
}

fn text_of(name: &[u8]) -> String {
    ciborium::from_reader(name).unwrap_or_else(|_| name.escape_ascii().to_string())
}
