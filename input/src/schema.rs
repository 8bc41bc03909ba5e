//! Describes the values of files in JSON Schema, so that editors can check and complete a file.

use std::borrow::Cow;
use std::net::SocketAddr;

use mandoline_core::name::JobName;
use mandoline_core::region::{Gateway, Region};
use mandoline_core::task::Address;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use crate::text::{Text, TextOr};
use crate::units::{AsBytes, AsDuration, ByteSize, HumanDuration, Percentage};
use crate::yaml_file::deserializer::Spanned;

/// How people write a value as text.
pub trait TextForm {
    /// A name, if several fields have this form. The schema then describes the form once.
    const NAME: Option<&str> = None;
    /// The description of a form that has a name.
    const ABOUT: &str = "";
    /// A regular expression that every good text matches. The parser may demand more.
    const PATTERN: Option<&str> = None;
    /// A regular expression that no good text matches.
    const FORBIDDEN: Option<&str> = None;
}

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

impl TextForm for HumanDuration {
    const NAME: Option<&str> = Some("duration");
    const ABOUT: &str = "A number with `ms`, `s`, `m` or `h`, such as `1.5s`.";
    const PATTERN: Option<&str> = Some(r"^([0-9]+\.?[0-9]*|\.[0-9]+) ?(ms|s|m|h)$");
}

impl TextForm for Percentage {
    const NAME: Option<&str> = Some("share");
    const ABOUT: &str = "A percentage up to `100%`, such as `0.5%`.";
    const PATTERN: Option<&str> = Some(r"^([0-9]+\.?[0-9]*|\.[0-9]+) ?%$");
}

impl TextForm for SocketAddr {
    const NAME: Option<&str> = Some("socket");
    const ABOUT: &str = "An IP address and a port, such as `127.0.0.1:8080` or `[::]:8080`.";
    const PATTERN: Option<&str> = Some(r"^(\[[0-9a-fA-F:.]+\]|[0-9.]+):[0-9]{1,5}$");
}

impl TextForm for Address {
    const NAME: Option<&str> = Some("address");
    const ABOUT: &str = "A host name or an IP address, and a port: `HOST:PORT`.";
    const PATTERN: Option<&str> = Some(r"^.+:[0-9]{1,5}$");
}

impl TextForm for JobName {
    const NAME: Option<&str> = Some("job");
    const ABOUT: &str = "The name of a job or pool: up to 63 letters, digits, `.`, `_` and `-`, beginning with a \
        letter or digit.";
    const PATTERN: Option<&str> = Some(r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$");
}

impl TextForm for Region {
    const PATTERN: Option<&str> = Some(r".");
}

impl TextForm for Gateway {
    const PATTERN: Option<&str> = Some(r"^.+=.+:[0-9]{1,5}$");
}
