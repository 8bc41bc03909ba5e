//! How the schema describes a key.

use mandoline_input::schema::TextForm;

/// Stands for `KeyFrom`, because the library that users link knows no schemas.
pub(crate) struct KeyForm;

impl TextForm for KeyForm {
    const NAME: Option<&str> = Some("key");
    const ABOUT: &str = "An expression for a part of a request, such as `path:1`, `header:x-user` or \
        `json(/user/id)`.";
    const PATTERN: Option<&str> = Some(r".");
}
