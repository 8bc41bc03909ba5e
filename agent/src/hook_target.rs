//! Where a server has its hook, as `--hook` and the service file write it.

use std::str::FromStr;

use http::uri::PathAndQuery;
use mandoline_core::model::task::{Address, AddressError};
use mandoline_upstream::spelling::plain_path;

/// The address and path of the hook.
#[derive(Clone, Debug)]
pub struct HookTarget {
    /// The address, if it is not the server's.
    pub(crate) at: Option<Address>,
    pub(crate) path: PathAndQuery,
}

impl FromStr for HookTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let advice = "give a plain path, such as /_mandoline/unload, or http://127.0.0.1:PORT/PATH";
        let (at, path) = match text.strip_prefix("http://") {
            Some(rest) => {
                let (at, path) = rest.split_at(rest.find('/').ok_or(advice)?);
                (Some(at.parse().map_err(|error: AddressError| error.to_string())?), path)
            }
            None => (None, text),
        };
        let is_plain = path.len() > 1
            && path.starts_with('/')
            && !path.contains(['?', '#'])
            && !path.contains("..")
            && plain_path(path).eq_ignore_ascii_case(path.as_bytes());
        if !is_plain {
            return Err(advice.to_owned());
        }
        Ok(Self { at, path: path.parse().map_err(|_| advice)? })
    }
}
