//! Access logs and traces. The input has three lines: a format, the
//! part that is the key, and the file.

use std::fs;

use mandoline_core::model::key_hash::KEY_MAX_BYTES;
use mandoline_sim::access_log::{AccessLogFormat, KeyPart};
use mandoline_sim::llm;
use mandoline_sim::replay::LoadReplay;
use tempfile::NamedTempFile;

use crate::common::fields;

pub(crate) fn check(input: &[u8]) -> bool {
    let [format, key, content] = fields(input);
    let format: Option<AccessLogFormat> = String::from_utf8_lossy(format).parse().ok();
    let key: Option<KeyPart> = String::from_utf8_lossy(key).parse().ok();
    let file = NamedTempFile::new().expect("the temporary folder has room");
    let path = file.path();
    fs::write(path, content).expect("the temporary folder has room");

    let replay = LoadReplay::open_as(path, key.as_ref(), format.as_ref());
    let requests: Vec<_> = replay.into_iter().flat_map(LoadReplay::lenient).flatten().collect();
    assert!(requests.is_sorted_by_key(|request| request.at));
    assert!(requests.iter().all(|request| (1..=KEY_MAX_BYTES).contains(&request.key.len())));

    let Ok(trace) = llm::formats::read(path) else { return !requests.is_empty() };
    assert!((1..=trace.request_count()).contains(&trace.session_count()));
    true
}
