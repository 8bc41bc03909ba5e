//! Describes the values of files in JSON Schema, so that editors can check and complete a file.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use crate::text::{Text, TextOr};
use crate::text_form::TextForm;
use crate::units::{AsBytes, AsDuration, ByteSize, HumanDuration, Percentage};
use crate::yaml_file::deserializer::Spanned;

impl<T: TextForm> JsonSchema for Text<T> {
    fn inline_schema() -> bool {
        T::NAME.is_none()
    }

    fn schema_name() -> Cow<'static, str> {
        T::NAME.unwrap_or("text").into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let mut schema = json_schema!({ "type": "string" });
        if T::NAME.is_some() {
            schema.insert("description".into(), T::ABOUT.into());
        }
        if let Some(pattern) = T::PATTERN {
            schema.insert("pattern".into(), pattern.into());
        }
        if let Some(pattern) = T::FORBIDDEN {
            schema.insert("not".into(), json_schema!({ "pattern": pattern }).into());
        }
        schema
    }
}

/// Gives a type the schema of another one.
#[macro_export]
macro_rules! same_schema {
    ($type:ident $(<$inner:ident>)? = $other:ty) => {
        impl $(<$inner: schemars::JsonSchema>)? schemars::JsonSchema for $type $(<$inner>)? {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> std::borrow::Cow<'static, str> {
                <$other>::schema_name()
            }

            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                generator.subschema_for::<$other>()
            }
        }
    };
}

same_schema!(Spanned<T> = T);
same_schema!(HumanDuration = Text<Self>);
same_schema!(AsDuration = HumanDuration);
same_schema!(AsBytes = ByteSize);
same_schema!(Percentage = Text<Self>);

impl<T: TextForm, F: JsonSchema> JsonSchema for TextOr<T, F> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("text_or_{}", F::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "oneOf": [generator.subschema_for::<Text<T>>(), generator.subschema_for::<F>()],
        })
    }
}

impl JsonSchema for ByteSize {
    fn schema_name() -> Cow<'static, str> {
        "size".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let pattern = r"^(0|([0-9]+\.?[0-9]*|\.[0-9]+) ?(B|[KMG]iB|[kKMG]B))$";
        json_schema!({
            "description": "A number with `B`, `KiB`, `MiB` or `GiB`, or `0`.",
            "oneOf": [{ "type": "string", "pattern": pattern }, { "const": 0 }],
        })
    }
}
