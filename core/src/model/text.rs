//! Texts that people write and read: names of types and variants, numbers, and what errors show of
//! a text.

use std::str::FromStr;

/// Parses a number that consists of digits. `parse` alone accepts a sign too.
pub fn parse_digits<T: FromStr>(text: &str) -> Option<T> {
    if text.bytes().all(|b| b.is_ascii_digit()) { text.parse().ok() } else { None }
}

/// Returns a count with its noun, such as `3 keys`.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Errors show this many characters of a text, unless a good text may be longer.
pub(crate) const SHOWN_MAX: usize = 80;

/// Returns the start of a text, for an error that shows it.
pub(crate) fn shortened(text: &str, chars: usize) -> String {
    text.chars().take(chars).collect()
}

/// Implements `as_str`, `AsRef<str>` and `Display` for a string newtype.
macro_rules! text_type {
    ($type:ident) => {
        impl $type {
            /// Returns the text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl AsRef<str> for $type {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(&self.0)
            }
        }
    };
}

/// Defines an enum with a name for each variant, which `Display` prints, and the list of all
/// variants.
#[macro_export]
macro_rules! named_enum {
    ($(#[$about:meta])* $vis:vis enum $type:ident {
        $($(#[$variant_about:meta])* $variant:ident = $name:literal,)+
    }) => {
        $(#[$about])*
        $vis enum $type {
            $($(#[$variant_about])* $variant,)+
        }

        impl $type {
            /// All variants, in order.
            $vis const ALL: [Self; [$($name),+].len()] = [$(Self::$variant),+];

            /// Returns the name.
            $vis const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }
    };
}
