//! A server of the list, with the name and the address of its task.

use std::fmt;
use std::str::FromStr;

use mandoline_cli_support::server_defaults::Label;
use mandoline_core::model::name::{NameError, TaskName};
use mandoline_core::model::task::{Address, Capacity};

/// A server to register as a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerEntry {
    pub(crate) name: TaskName,
    pub(crate) address: Address,
    pub(crate) labels: Vec<Label>,
    /// Tells processes apart that follow each other under one name and address, if the source knows
    /// that.
    pub(crate) process: Option<String>,
}

impl ServerEntry {
    /// Returns a server without labels.
    pub(crate) const fn new(name: TaskName, address: Address) -> Self {
        Self { name, address, labels: Vec::new(), process: None }
    }

    /// Returns the key of a label whose value is an address.
    pub(crate) fn label_like_a_task(&self) -> Option<&str> {
        let label = self.labels.iter().find(|label| label.value.parse::<Address>().is_ok())?;
        Some(&label.key)
    }

    /// Returns the server's own capacity, from its label `capacity`.
    pub(crate) fn capacity(&self) -> Result<Option<f64>, String> {
        let Some(Label { value, .. }) = self.labels.iter().rfind(|label| label.key == "capacity")
        else {
            return Ok(None);
        };
        match value.parse() {
            Ok(times) if Capacity::new(times).is_ok() => Ok(Some(times)),
            _ => Err(format!("{value:?} is no capacity: give a number from 0.001 to 1000000")),
        }
    }
}

impl FromStr for ServerEntry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut words = text.split_whitespace();
        let first = words.next().unwrap_or_default();
        let Some((name, address)) = first.split_once('=') else {
            let shown: String = text.chars().take(100).collect();
            return Err(format!(
                "{shown:?} is no task: expected NAME=HOST:PORT, such as kv-0=10.0.0.7:9000"
            ));
        };
        let name = name.parse().map_err(|error| format!("{error}"))?;
        let address = address.parse().map_err(|error| format!("{error}"))?;
        let mut labels: Vec<Label> =
            words.flat_map(labels_of).map(str::parse).collect::<Result<_, String>>()?;
        // Another order is no change, so it moves no slices.
        labels.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(Self { labels, ..Self::new(name, address) })
    }
}

/// Splits a word into its labels. Commas may separate labels, as on the command line. A comma
/// inside a value is part of the value.
fn labels_of(word: &str) -> Vec<&str> {
    if word.split(',').all(|label| label.contains('=')) {
        word.split(',').collect()
    } else {
        vec![word]
    }
}

impl fmt::Display for ServerEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.address)
    }
}

/// Returns the default name of the task at an address.
pub(crate) fn name_from_address(address: &Address) -> Result<TaskName, NameError> {
    let plain = |c: char| if c.is_ascii_alphanumeric() || c == '.' || c == '_' { c } else { '-' };
    let name: String = match address.as_str().strip_prefix('[') {
        Some(v6) => format!("v6-{}", v6.replace(']', "")).chars().map(plain).collect(),
        None => address.as_str().chars().map(plain).collect(),
    };
    TaskName::new(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_task_in_a_line_is_noticed() {
        let entry = |line: &str| line.parse::<ServerEntry>().unwrap();
        assert_eq!(entry("a=h:1 b=h:2").label_like_a_task(), Some("b"));
        assert_eq!(entry("a=h:1 zone=a capacity=2").label_like_a_task(), None);
    }

    #[test]
    fn a_label_gives_a_server_its_own_capacity() {
        let capacity =
            |labels| format!("a=h:1 {labels}").parse::<ServerEntry>().unwrap().capacity();
        assert_eq!(capacity("zone=a capacity=2.5"), Ok(Some(2.5)));
        assert_eq!(capacity("zone=a"), Ok(None));
        for bad in ["capacity=large", "capacity=0", "capacity=NaN", "capacity=2,5"] {
            assert!(capacity(bad).unwrap_err().contains("is no capacity"), "{bad}");
        }
    }
}
