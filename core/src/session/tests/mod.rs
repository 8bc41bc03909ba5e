//! Both ends of a session, as transcripts.

mod task;
mod leader;

use crate::model::name::JobName;
use crate::model::task::{Address, TaskInfo};

fn kv() -> JobName {
    "kv".parse().unwrap()
}

fn address(text: &str) -> Address {
    text.parse().unwrap()
}

/// Returns the task `kv-0`, as the process with this id.
fn info(incarnation: u64) -> TaskInfo {
    TaskInfo::new("kv-0".parse().unwrap(), incarnation, address("h:1"))
}
