//! Default settings of servers, and the labels of tasks.

use std::str::FromStr;
use std::time::Duration;

use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;

use mandoline_config_values::units::HumanDuration;

/// A label for placement, such as `zone=a`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// The key, such as `zone`.
    pub key: String,
    /// The value, such as `a`.
    pub value: String,
}

impl FromStr for Label {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() && !value.is_empty() => {
                Ok(Self { key: key.to_owned(), value: value.to_owned() })
            }
            _ => Err(format!("{text:?} is no label: give KEY=VALUE, such as zone=a")),
        }
    }
}

/// Returns the job of the sample service.
pub fn default_job() -> JobName {
    JobName::new("kv").expect("kv is a name")
}

/// Returns the default address of an assigner, also used by `mandoline dev`.
pub fn default_assigners() -> Vec<Address> {
    vec!["127.0.0.1:7400".parse().expect("this is an address")]
}

/// How long a drained task keeps serving. A new assignment reaches all callers in a fraction of
/// this time.
pub const LINGER: Duration = Duration::from_millis(500);
/// Default time for a drain. Kubernetes kills a process 30 s after SIGTERM, so this is shorter.
pub const GRACE: HumanDuration = HumanDuration(Duration::from_secs(25));
