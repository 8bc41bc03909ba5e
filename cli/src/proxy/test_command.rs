//! `mandoline proxy test`: runs a user's tests of routes and scripts, without a network.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use mandoline_config_values::yaml_file;
use mandoline_config_values::yaml_file::deserializer::Spanned;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::user_error::UserError;
use mandoline_proxy::explain::dry_run::{DryRequest, DryRun};
use mandoline_proxy::explain::explain_request::ExplainRequest;
use mandoline_proxy::file::settings::ProxySettings;
use mandoline_proxy::lookup::Lookup;
use mandoline_proxy::stages::explanation_draft::DryOutcome;
use serde::Deserialize;

/// Runs your tests of routes and scripts, without a network
///
/// A test describes a request, and what the proxy should do with it:
///
///   config: proxy.yaml
///   lookups: {shops: {a.example: shard-7}}
///   tests:
///     - name: bots stay out
///       request: {url: 'http://shop.example.com/carts/1', headers: {user-agent: BadBot}}
///       expect: {status: 403}
///     - name: a cart belongs to its user
///       request: {url: 'http://shop.example.com/carts/1', headers: {x-user: ann}}
///       expect: {route: carts, job: carts, key: ann, headers: {x-plan: gold}}
///
/// At the top of the file, `config` names the proxy's configuration file, `documents` names a
/// folder with its documents, and `lookups` gives the result of each lookup for each key. A test
/// has these fields:
///
///   name      what the test shows
///   request   url, and optionally method, headers, client and body
///   times     how often to send the request; only the last result is checked
///   response  the task's status and headers, for a script's function `respond`
///   expect    any of route, job, key, group, tags, headers, status, text and response_headers;
///             a header with the value null must be absent
///
/// The tests apply the shield's rules, but not its limits. The exit code is 1 if a test fails, and
/// 2 if a file is invalid.
///
/// Example:
///   mandoline proxy test proxy-tests.yaml
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct TestArgs {
    /// The file with the tests
    file: PathBuf,
}

/// A file with tests.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TestFile {
    /// The configuration of the proxy. A relative path begins at the folder of this file.
    config: PathBuf,
    /// The folder with the documents that the configuration includes.
    documents: Option<PathBuf>,
    /// The answers of each lookup, by key.
    #[serde(default)]
    lookups: BTreeMap<String, BTreeMap<String, String>>,
    tests: Vec<Spanned<TestSection>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TestSection {
    name: String,
    request: RequestSection,
    /// The response of the task, for the script's function `respond`.
    response: Option<ResponseSection>,
    /// How often the request comes. The last one counts.
    times: Option<NonZeroU32>,
    expect: ExpectSection,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestSection {
    url: String,
    method: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    client: Option<IpAddr>,
    body: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ResponseSection {
    status: Option<u16>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
}

/// What should become of a request. A header without a value must be absent.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ExpectSection {
    route: Option<String>,
    job: Option<String>,
    group: Option<String>,
    key: Option<String>,
    tags: Option<Vec<String>>,
    headers: BTreeMap<String, Option<String>>,
    status: Option<u16>,
    text: Option<String>,
    response_headers: BTreeMap<String, Option<String>>,
}

pub(crate) fn run(args: &TestArgs) -> Result<ExitCode, UserError> {
    let name = args.file.display().to_string();
    let text = yaml_file::read_text(&args.file)?;
    let file: TestFile = yaml_file::parse(&text, &name)?;
    if file.tests.is_empty() {
        return Err(UserError::new(format!("{name} has no tests")).try_this("add one under tests"));
    }
    let folder = args.file.parent().unwrap_or_else(|| Path::new(""));
    let path = folder.join(&file.config);
    let documents = file.documents.as_ref().map(|documents| folder.join(documents));
    let settings = ProxySettings::of_file(path, documents.as_deref())?;

    let mut failed = 0;
    for spanned in &file.tests {
        let test = &spanned.value;
        // Each test begins with new counts.
        let config = settings.build()?.idle()?;
        preload_lookups(&file.lookups, &config.services.lookups)?;
        let proxy = DryRun::new(config);
        let position = spanned.position();
        let mismatches = test.mismatches(&proxy).map_err(|failure| failure.at(position))?;
        println!("{} {}", if mismatches.is_empty() { "ok    " } else { "FAILED" }, test.name);
        for mismatch in &mismatches {
            println!("       {mismatch}");
        }
        if !mismatches.is_empty() {
            println!("       at {position}");
            failed += 1;
        }
    }
    let passed = file.tests.len() - failed;
    println!("{passed} passed, {failed} failed");
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Fills the lookups with the results that the test file lists.
fn preload_lookups(
    results: &BTreeMap<String, BTreeMap<String, String>>,
    lookups: &BTreeMap<Box<str>, Lookup>,
) -> Result<(), UserError> {
    for (name, results) in results {
        let lookup = lookups.get(name.as_str()).ok_or_else(|| {
            UserError::new(format!("the configuration has no lookup {name:?}"))
                .try_this("correct the name under lookups")
        })?;
        for (key, result) in results {
            lookup.remember(key.as_bytes(), Some(result.as_bytes()));
        }
    }
    Ok(())
}

impl TestSection {
    /// Runs the test, and lists what differs from the expectation.
    fn mismatches(&self, proxy: &DryRun) -> Result<Vec<String>, UserError> {
        let mut outcome = DryOutcome::default();
        for _ in 0..self.times.map_or(1, NonZeroU32::get) {
            outcome = proxy.outcome(self.request()?);
        }
        Ok(self.expect.mismatches(&outcome))
    }

    fn request(&self) -> Result<DryRequest, UserError> {
        let RequestSection { url, method, headers, client, body } = &self.request;
        let mut parts = vec![("url", url.clone())];
        parts.extend(method.clone().map(|method| ("method", method)));
        parts.extend(client.map(|client| ("client", client.to_string())));
        parts.extend(headers.iter().map(|(name, value)| ("header", format!("{name}: {value}"))));
        let query = ExplainRequest::query(parts.iter().map(|(name, value)| (*name, &**value)));
        let request = ExplainRequest::of(&query).map_err(UserError::new)?;
        Ok(DryRequest {
            head: request.head,
            client: request.client,
            body: body.as_ref().map(|body| body.clone().into_bytes()),
            response: self.response.as_ref().map(ResponseSection::response).transpose()?,
        })
    }
}

impl ResponseSection {
    fn response(&self) -> Result<Response<()>, UserError> {
        let mut response = Response::new(());
        let status = self.status.unwrap_or(200);
        *response.status_mut() = StatusCode::from_u16(status)
            .map_err(|_| UserError::new(format!("{status} is not a valid status")))?;
        for (name, value) in &self.headers {
            let bad = |_| UserError::new(format!("{name}: {value} is not a valid header"));
            let name = HeaderName::try_from(name).map_err(|error| bad(error.to_string()))?;
            let value = HeaderValue::try_from(value).map_err(|error| bad(error.to_string()))?;
            response.headers_mut().append(name, value);
        }
        Ok(response)
    }
}

impl ExpectSection {
    fn mismatches(&self, outcome: &DryOutcome) -> Vec<String> {
        let mut mismatches = Vec::new();
        let mut compare = |what: &str, expected: Option<&str>, actual: Option<&str>| {
            if let Some(expected) = expected.filter(|expected| Some(*expected) != actual) {
                let actual =
                    actual.map_or_else(|| "none".to_owned(), |actual| format!("{actual:?}"));
                mismatches.push(format!("{what} is {actual}, expected {expected:?}"));
            }
        };
        compare("the route", self.route.as_deref(), outcome.route.as_deref());
        let job = outcome.job.as_ref().map(ToString::to_string);
        compare("the job", self.job.as_deref(), job.as_deref());
        let response = outcome.response.as_ref();
        let expected = self.status.map(|status| status.to_string());
        let status = response.map(|response| response.status().as_str().to_owned());
        compare("the status", expected.as_deref(), status.as_deref());
        let text = response.map(|response| String::from_utf8_lossy(response.body()).into_owned());
        compare("the text", self.text.as_deref(), text.as_deref());
        if self.status == Some(429) && response.is_none() {
            mismatches
                .push("these tests do not count limits: see `mandoline shield test`".to_owned());
        }

        if let Some(key) = &self.key {
            let key = key.as_bytes();
            let expected = match &self.group {
                Some(group) => SliceKey::grouped(group.as_bytes(), key),
                None => SliceKey::of(key),
            };
            if outcome.key != Some(expected) {
                mismatches.push(match outcome.key {
                    Some(_) => "the request has another key".to_owned(),
                    None => "the request has no key".to_owned(),
                });
            }
        }
        if let Some(tags) = self.tags.as_ref().filter(|tags| **tags != outcome.tags) {
            mismatches.push(format!("the tags are {:?}, expected {tags:?}", outcome.tags));
        }
        compare_headers("", &self.headers, Some(&outcome.headers), &mut mismatches);
        compare_headers(
            "response ",
            &self.response_headers,
            response.map(Response::headers),
            &mut mismatches,
        );
        if !mismatches.is_empty()
            && let Some(reason) = &outcome.reason
        {
            mismatches.push(format!("the proxy answered: {reason}"));
        }
        mismatches
    }
}

/// Compares headers. Several lines of one name are joined.
fn compare_headers(
    side: &str,
    expected: &BTreeMap<String, Option<String>>,
    headers: Option<&HeaderMap>,
    mismatches: &mut Vec<String>,
) {
    for (name, expected) in expected {
        let lines: Vec<_> = headers.into_iter().flat_map(|headers| headers.get_all(name)).collect();
        let lines = lines.iter().map(|line| String::from_utf8_lossy(line.as_bytes()).into_owned());
        let actual = Some(lines.collect::<Vec<_>>().join(", ")).filter(|actual| !actual.is_empty());
        if actual != *expected {
            let [actual, expected] = [&actual, expected].map(|value| {
                value.as_ref().map_or_else(|| "absent".to_owned(), |value| format!("{value:?}"))
            });
            mismatches.push(format!("the {side}header {name} is {actual}, expected {expected}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/proxy-scripts");

    #[tokio::test]
    async fn the_tests_of_the_examples_pass() {
        let file = Path::new(EXAMPLES).join("tests.yaml");
        assert_eq!(run(&TestArgs { file }).unwrap(), ExitCode::SUCCESS);
    }

    #[test]
    fn a_file_without_tests_does_not_pass() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("tests.yaml");
        std::fs::write(&file, "config: proxy.yaml\ntests: []\n").unwrap();
        assert!(run(&TestArgs { file }).unwrap_err().to_string().contains("has no tests"));
    }

    #[tokio::test]
    async fn a_test_of_a_limit_says_that_limits_are_not_counted() {
        let expect: ExpectSection = yaml_file::parse("{status: 429}", "expect").unwrap();
        let mismatches = expect.mismatches(&DryOutcome::default());
        assert_eq!(mismatches[0], "the status is none, expected \"429\"");
        assert!(mismatches[1].contains("do not count limits"), "{mismatches:?}");
    }

    #[tokio::test]
    async fn a_wrong_expectation_says_what_differs() {
        let text = "{url: 'http://a.example/carts/1', headers: {x-user: ann, cookie: canary=1}}";
        let request: RequestSection = yaml_file::parse(text, "request").unwrap();
        let expect =
            "{route: bots, job: carts, key: bob, tags: [], status: 200, headers: {x-user: null}}";
        let expect: ExpectSection = yaml_file::parse(expect, "expect").unwrap();
        let name = "a".to_owned();
        let response = None;
        let times = None;
        let test = TestSection { name, request, response, times, expect };
        let config = Path::new(EXAMPLES).join("proxy.yaml");
        let settings = ProxySettings::of_file(config, None).unwrap();
        let proxy = DryRun::new(settings.build().unwrap().idle().unwrap());
        let mismatches = test.mismatches(&proxy).unwrap();
        let expected = [
            "the route is \"canary\", expected \"bots\"",
            "the job is \"carts-next\", expected \"carts\"",
            "the status is none, expected \"200\"",
            "the request has another key",
            "the tags are [\"canary\"], expected []",
            "the header x-user is \"ann\", expected absent",
        ];
        assert_eq!(mismatches, expected);
    }
}
