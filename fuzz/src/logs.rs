//! Access logs and traces, and their times beside chrono. The input has three lines: a format, the
//! part that is the key, and the file.

use std::fs;
use std::path::Path;
use std::time::Duration;

use chrono::DateTime;
use mandoline_core::key_hash::KEY_MAX_BYTES;
use mandoline_sim::access_log::{AccessLogFormat, KeyPart};
use mandoline_sim::llm;
use mandoline_sim::log_reader::RequestLog;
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
    compare_time(path, format.as_ref(), content);

    let Ok(trace) = llm::formats::read(path) else { return !requests.is_empty() };
    assert!((1..=trace.request_count()).contains(&trace.session_count()));
    true
}

/// Compares the time of a log's only line, if it is the line's first part in brackets.
fn compare_time(path: &Path, format: Option<&AccessLogFormat>, content: &[u8]) {
    let Ok(log) = RequestLog::open(path, format) else { return };
    let times: Vec<Duration> = log.flatten().map(|(at, _)| at).collect();
    let (Ok(line), [ours]) = (str::from_utf8(content), &times[..]) else { return };
    let Some((before, rest)) = line.split_once('[') else { return };
    let Some((time, after)) = rest.split_once(']') else { return };
    let theirs = match format {
        _ if [before, after].iter().any(|part| part.contains(['[', '\n'])) => return,
        Some(AccessLogFormat::Common) => DateTime::parse_from_str(time, "%d/%b/%Y:%H:%M:%S %z"),
        Some(AccessLogFormat::Envoy) => DateTime::parse_from_rfc3339(time),
        _ => return,
    };
    let Ok(theirs) = theirs else { return };
    let seconds = Duration::from_secs(theirs.timestamp().cast_unsigned());
    assert_eq!(*ours, seconds + Duration::from_nanos(theirs.timestamp_subsec_nanos().into()));
}
