//! `/api/v1/jobs/JOB/load`: a load report by one HTTP call.
//! `docs/client-protocols.md#the-http-calls` describes it.
//!
//! At each round the leader divides a caller's requests by the seconds that its reports cover, so a
//! report that comes twice changes no rate. If a round has no report of a caller, its last one
//! counts, for up to three times its `seconds`. If callers and servers both report every request,
//! all figures double and the balance stays the same.

use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::routing::post;
use mandoline_core::leader::caller_reports::key_counts::{KEYS_MAX, KeyCounts};
use mandoline_core::leader::caller_reports::{CallerId, CallerReport};
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::load::{LOAD_MAX_UNITS, Load};
use mandoline_plumbing::text::decode;
use serde_json::{Map, Value};
use tokio::time::timeout;

use crate::admission::may_change;
use crate::job_access::{JobAccess, JobRequestError};
use crate::load_relay::LoadRelay;

/// The largest report: the most keys, with 250 bytes each.
const BODY_MAX_BYTES: usize = 1 << 20;
/// The timeout for the body. A report that is later is outdated anyway.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest name of a caller.
const CALLER_MAX_BYTES: usize = 256;
const EXAMPLE: &str = r#"{"caller":"web-1","seconds":1,"keys":{"user-17":3}}"#;

/// Returns the route of the call.
pub fn routes(jobs: JobAccess, relay: LoadRelay) -> Router {
    let call = post(load).fallback(async || {
        let why = format!("send a load report by POST, such as {EXAMPLE}");
        JobRequestError(StatusCode::METHOD_NOT_ALLOWED, why)
    });
    Router::new().route("/api/v1/jobs/{job}/load", call).with_state((jobs, relay))
}

async fn load(
    State((jobs, relay)): State<(JobAccess, LoadRelay)>,
    request: Request,
) -> Result<StatusCode, JobRequestError> {
    let (head, body) = request.into_parts();
    let (_, job) = jobs.admit(&head)?;
    if !may_change(&head.headers) {
        let why = "a load report needs the header content-type: application/json";
        return Err(JobRequestError(StatusCode::UNSUPPORTED_MEDIA_TYPE, why.to_owned()));
    }
    let Ok(Ok(body)) = timeout(BODY_TIMEOUT, to_bytes(body, BODY_MAX_BYTES)).await else {
        let why = "send the whole report within 10 s, and in at most 1 MiB: slice_keys are shorter";
        return Err(JobRequestError::invalid(why));
    };
    let report = read(&body, &*jobs.assignment(&job)?).map_err(JobRequestError::invalid)?;
    relay.submit(job, report).map_err(JobRequestError::unavailable)?;
    Ok(StatusCode::ACCEPTED)
}

/// Reads a report, or says what is wrong with it.
fn read(body: &[u8], assignment: &Assignment) -> Result<CallerReport, String> {
    let body = decode(body).map_err(|error| format!("the report is no JSON in UTF-8: {error}"))?;
    let mut fields: Map<String, Value> = serde_json::from_str(&body)
        .map_err(|error| format!("the report is no JSON in UTF-8 like {EXAMPLE}: {error}"))?;
    let caller = fields.remove("caller");
    let caller = caller.as_ref().and_then(Value::as_str);
    let caller = caller.filter(|name| (1..=CALLER_MAX_BYTES).contains(&name.len()));
    let caller = caller.ok_or("caller: give a text of 1 to 256 bytes that names this process")?;
    let seconds = fields.remove("seconds").as_ref().and_then(Value::as_f64);
    let seconds = seconds.filter(|seconds| (0.01..=3_600.0).contains(seconds));
    let seconds = seconds.ok_or("seconds: give the time that the report covers, 0.01 to 3600")?;

    let keys = table(&mut fields, "keys")?;
    let slice_keys = table(&mut fields, "slice_keys")?;
    if let Some(unknown) = fields.keys().next() {
        let known = "caller, seconds, keys and slice_keys";
        return Err(format!("unknown field \"{}\": there are {known}", truncate(unknown)));
    }
    let entries = keys.len() + slice_keys.len();
    if entries > KEYS_MAX {
        return Err(format!("the report has {entries} keys: send a sample of at most {KEYS_MAX}"));
    }

    let mut counts = KeyCounts::default();
    for (key, load) in &keys {
        counts.add(assignment, SliceKey::of(key.as_bytes()), amount(key, load)?);
    }
    for (key, load) in &slice_keys {
        let slice_key = key.parse().map_err(|_| {
            format!("slice_keys: \"{}\" is no slice key: give 16 hex digits", truncate(key))
        })?;
        counts.add(assignment, slice_key, amount(key, load)?);
    }

    let caller = CallerId(SliceKey::of(caller.as_bytes()).0);
    let report = counts.report(caller, Duration::from_secs_f64(seconds), assignment);
    if report.slices.iter().any(|part| part.load.units() > LOAD_MAX_UNITS) {
        return Err(format!("a slice has over {LOAD_MAX_UNITS:e} a second: use a larger unit"));
    }
    Ok(report)
}

/// Takes a field with keys and their load. Lua writes an empty table as a list.
fn table(fields: &mut Map<String, Value>, field: &str) -> Result<Map<String, Value>, String> {
    match fields.remove(field) {
        Some(Value::Object(table)) => Ok(table),
        Some(Value::Array(list)) if list.is_empty() => Ok(Map::new()),
        None | Some(Value::Null) => Ok(Map::new()),
        Some(_) => Err(format!("{field}: give each key with its load, as in {EXAMPLE}")),
    }
}

fn amount(key: &str, load: &Value) -> Result<Load, String> {
    let amount = load.as_f64().and_then(|units| Load::from_units(units).ok());
    amount.ok_or_else(|| {
        format!("the load of \"{}\": give a number from 0 to {LOAD_MAX_UNITS:e}", truncate(key))
    })
}

/// Returns the beginning of a caller's text, for an error.
fn truncate(text: &str) -> String {
    text.chars().take(100).collect()
}

#[cfg(test)]
mod tests {
    use mandoline_core::model::generation::Generation;

    use super::*;

    fn report(body: &str) -> Result<CallerReport, String> {
        read(body.as_bytes(), &Assignment::new("kv".parse().unwrap(), Generation::ZERO))
    }

    #[test]
    fn a_key_and_its_slice_key_are_one_key() {
        let body =
            r#"{"caller":"a","seconds":2,"keys":{"abc":6},"slice_keys":{"78af5f94892f3950":4}}"#;
        let read = report(body).unwrap();
        assert_eq!((read.hot[0].key, read.hot[0].load.units()), (SliceKey::of(b"abc"), 5.0));
        assert_eq!(report(&format!("\u{feff}{body}\r\n")), Ok(read));
        assert_eq!(report(r#"{"caller":"a","seconds":1,"keys":[]}"#).unwrap().slices, []);
    }

    #[test]
    fn a_bad_report_is_refused_by_field() {
        let many: Vec<String> = (0..=KEYS_MAX).map(|key| format!("\"{key}\":1")).collect();
        let with = |rest: &str| format!(r#"{{"caller":"a","seconds":0.5,{rest}}}"#);
        for (body, begins) in [
            ("[]".to_owned(), "the report is no JSON in UTF-8 like {"),
            (r#"{"seconds":1}"#.to_owned(), "caller: "),
            (r#"{"caller":"a","seconds":0}"#.to_owned(), "seconds: "),
            (r#"{"caller":"a","seconds":"1s"}"#.to_owned(), "seconds: "),
            (with(r#""key":{}"#), "unknown field \"key\""),
            (with(r#""keys":["a"]"#), "keys: give each key with its load"),
            (with(r#""keys":{"a":-1}"#), "the load of \"a\""),
            (with(r#""keys":{"a":"1"}"#), "the load of \"a\""),
            (with(r#""keys":{"a":1e9}"#), "a slice has over 1e9 a second"),
            (with(r#""slice_keys":{"user":1}"#), "slice_keys: \"user\" is no slice key"),
            (with(&format!(r#""keys":{{{}}}"#, many.join(","))), "the report has 4097 keys"),
        ] {
            let error = report(&body).unwrap_err();
            assert!(error.starts_with(begins), "{error}");
        }
    }
}
