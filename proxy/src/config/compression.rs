//! How a route compresses responses, as a user writes it.

use std::fmt;
use std::str::FromStr;

use mandoline_config_values::invalid_text::{InvalidText, shown};
use mandoline_config_values::read_from_text;
use mandoline_config_values::text_form::TextForm;
use mandoline_core::named_enum;

/// A content coding with its level: `zstd`, `br:4` or `gzip:6`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseCoding {
    /// The coding.
    pub(crate) coding: ContentCoding,
    /// The level, from fast to small.
    pub(crate) level: u8,
}

named_enum! {
    /// A content coding that the proxy can write, with its name in `Accept-Encoding` and
    /// `Content-Encoding`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum ContentCoding {
        Zstd = "zstd",
        Brotli = "br",
        Gzip = "gzip",
    }
}

impl ContentCoding {
    /// Returns the default level and the highest. The default costs about as much for all three.
    const fn levels(self) -> (u8, u8) {
        match self {
            Self::Zstd => (3, 19),
            Self::Brotli => (4, 11),
            Self::Gzip => (6, 9),
        }
    }
}

read_from_text!(ResponseCoding);

impl TextForm for ResponseCoding {
    const PATTERN: Option<&str> = Some(r"^(zstd|br|gzip)(:[0-9]+)?$");
}

impl FromStr for ResponseCoding {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let (name, level) =
            text.split_once(':').map_or((text, None), |(name, at)| (name, Some(at)));
        let coding = ContentCoding::ALL.into_iter().find(|one| one.as_str() == name.trim());
        let coding = coding.ok_or_else(|| {
            InvalidText::new(name, "is not a coding that the proxy can write: use zstd, br or gzip")
        })?;
        let (default_level, max_level) = coding.levels();
        let Some(text) = level else { return Ok(Self { coding, level: default_level }) };
        let level = text.trim().parse().ok().filter(|level| (1..=max_level).contains(level));
        let level = level.ok_or_else(|| {
            let name = coding.as_str();
            let level = shown(text);
            InvalidText(format!("{name} has no level {level:?}: use 1 to {max_level}"))
        })?;
        Ok(Self { coding, level })
    }
}

impl fmt::Display for ResponseCoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.coding.as_str(), self.level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_coding_has_a_name_and_perhaps_a_level() {
        let read = |text: &str| text.parse::<ResponseCoding>().map(|coding| coding.to_string());
        assert_eq!(read("zstd").as_deref(), Ok("zstd:3"));
        assert_eq!(read("gzip: 9").as_deref(), Ok("gzip:9"));
        let error_text = |text: &str| read(text).unwrap_err().to_string();
        assert!(error_text("deflate").contains("use zstd, br or gzip"));
        assert!(error_text("br:12").contains("br has no level \"12\": use 1 to 11"));
        assert!(error_text("gzip:").contains("use 1 to 9"));
    }
}
