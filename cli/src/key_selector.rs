//! The keys that an operator names: a slice, one key, or a group.

use std::fmt;
use std::str::FromStr;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;

/// Returns the slice that has only this key. The key may be given by `@` and its hash.
pub(crate) fn slice_of_key(key: &str) -> Slice {
    let key = SliceKey::from_shown(key).unwrap_or_else(|| SliceKey::of(key.as_bytes()));
    Slice::new(key, key).expect("a key is its own slice")
}

/// `0000000000000000..3fffffffffffffff`, `key:user-17` or `group:tenant-7`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeySelector {
    /// The slice of these keys.
    pub(crate) slice: Slice,
    text: String,
}

impl FromStr for KeySelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let slice = if let Some(key) = text.strip_prefix("key:") {
            slice_of_key(key)
        } else if let Some(group) = text.strip_prefix("group:") {
            Slice::of_group(group.as_bytes())
        } else {
            text.parse().map_err(|error| format!("{error}; or give key:KEY or group:GROUP"))?
        };
        Ok(Self { slice, text: text.to_owned() })
    }
}

impl fmt::Display for KeySelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_named_by_place_by_name_or_by_group() {
        let slice = |text: &str| text.parse::<KeySelector>().unwrap().slice;
        assert_eq!(slice("0..ff"), "0..ff".parse().unwrap());
        let abc = SliceKey::of(b"abc");
        assert_eq!(slice("key:abc"), Slice::new(abc, abc).unwrap());
        assert_eq!(slice(&format!("key:@{abc}")), slice("key:abc"));
        assert_eq!(slice("group:t").width(), 1 << 32);
        let error = "abc".parse::<KeySelector>().unwrap_err();
        assert!(error.contains("\"abc\" is no slice") && error.contains("key:KEY"), "{error}");
    }
}
