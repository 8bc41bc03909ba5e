//! How people write values as text, for the schemas of files.

use std::net::SocketAddr;

use mandoline_core::model::name::JobName;
use mandoline_core::model::region::{Gateway, Region};
use mandoline_core::model::task::Address;

use crate::units::{HumanDuration, Percentage};

/// How people write a value as text.
pub trait TextForm {
    /// A name, if several fields have this form. The schema then describes the form once.
    const NAME: Option<&str> = None;
    /// The description of a form that has a name.
    const ABOUT: &str = "";
    /// A regular expression that every valid text matches. The parser may demand more.
    const PATTERN: Option<&str> = None;
    /// A regular expression that no valid text matches.
    const FORBIDDEN: Option<&str> = None;
}

impl TextForm for HumanDuration {
    const NAME: Option<&str> = Some("duration");
    const ABOUT: &str = "A number with `ms`, `s`, `m`, `h` or `d`, such as `1.5s`.";
    const PATTERN: Option<&str> = Some(r"^([0-9]+\.?[0-9]*|\.[0-9]+) ?(ms|s|m|h|d)$");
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
