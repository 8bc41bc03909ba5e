//! Logs of load balancers with fixed fields: Amazon, HAProxy and Envoy.

use crate::access_log::LogProblem;
use crate::access_log::common::{check_status, parse_bytes};
use crate::access_log::request::{LoggedRequest, method_of, target_of};
use crate::access_log::text::{field, quoted, unescape, word};
use crate::access_log::time;

/// Parses a line of Amazon's Application Load Balancer, or of the classic one without the type
/// before the time:
///
/// ```text
/// https 2018-07-02T22:23:00.186641Z app/my-lb/50dc6c495c0c9188 192.168.131.39:2817 10.0.0.1:80 0.086 0.048 0.037 200 200 0 57 "GET https://www.example.com:443/ HTTP/1.1" "curl/7.46.0" ...
/// ```
pub(super) fn amazon<'a>(
    line: &'a str,
    header: Option<&str>,
) -> Result<LoggedRequest<'a>, LogProblem> {
    let (first, rest) = word(line).ok_or(LogProblem::Missing("the time"))?;
    let (text, rest) = match time::rfc3339(first) {
        Some(_) => (first, rest),
        None => word(rest).ok_or(LogProblem::Missing("the time"))?,
    };
    let at = time::rfc3339(text).ok_or_else(|| LogProblem::Time(text.to_owned()))?;

    let (words, rest) = leading_words::<10>(rest)?;
    // The others are the target, two more times, the target's status and the bytes received.
    let [_name, client, _, _, target_seconds, _, status, _, _, bytes_sent] = words;
    check_status(status)?;

    let (request, rest) = quoted(rest).ok_or(LogProblem::Missing("\"the request\""))?;
    let agent = || quoted(rest).map(|(agent, _)| unescape(agent));
    Ok(LoggedRequest {
        at: Some(at),
        client: without_port(client).into(),
        method: method_of(request).into(),
        target: target_of(request.into()),
        header: if header == Some("user-agent") { agent() } else { None },
        bytes: parse_bytes(bytes_sent)?,
        took: time::span(target_seconds, 1.0),
        ..LoggedRequest::default()
    })
}

/// Parses a line of HAProxy with `option httplog`, with or without a prefix of syslog:
///
/// ```text
/// Feb  6 12:14:14 lb haproxy[14389]: 10.0.1.2:33317 [06/Feb/2009:12:14:14.655] http-in static/srv1 10/0/30/69/109 200 2750 - - ---- 1/1/1/1/0 0/0 {1wt.eu} {} "GET /index.html HTTP/1.1"
/// ```
pub(super) fn haproxy<'a>(line: &'a str, _: Option<&str>) -> Result<LoggedRequest<'a>, LogProblem> {
    let (head, rest) = line.split_once(" [").ok_or(LogProblem::Missing("[the time]"))?;
    // The process id stands in brackets, too, but without a space before it.
    let (text, rest) = rest.split_once(']').ok_or(LogProblem::Missing("the end of [the time]"))?;
    let at = time::haproxy(text).ok_or_else(|| LogProblem::Time(text.to_owned()))?;
    let client = head.rsplit(' ').next().unwrap_or_default();

    let ([_frontend, _server, timers, status, bytes], rest) = leading_words::<5>(rest)?;
    check_status(status)?;

    // Captured headers may contain quotes. The request comes last.
    let request = rest.trim_ascii_end().strip_suffix('"').and_then(|rest| rest.rsplit_once('"'));
    let (_, request) = request.ok_or(LogProblem::Missing("\"the request\""))?;
    Ok(LoggedRequest {
        at: Some(at),
        client: without_port(client).into(),
        method: method_of(request).into(),
        target: target_of(request.into()),
        bytes: parse_bytes(bytes.trim_start_matches('+'))?,
        took: timers.split('/').nth(3).and_then(|response| time::span(response, 1e-3)),
        ..LoggedRequest::default()
    })
}

/// Parses a line of Envoy's default format, or of Istio's with more fields before the sizes:
///
/// ```text
/// [2016-04-15T20:17:00.310Z] "POST /api/v1/locations HTTP/2" 204 - 154 0 226 100 "10.0.35.28" "nsq2http" "cc21d9b0-cf5c-432b-8c7e-98aeb7988cd2" "locations" "tcp://10.0.2.1:80"
/// ```
pub(super) fn envoy<'a>(
    line: &'a str,
    header: Option<&str>,
) -> Result<LoggedRequest<'a>, LogProblem> {
    let (_, rest) = line.split_once('[').ok_or(LogProblem::Missing("[the time]"))?;
    let (text, rest) = rest.split_once(']').ok_or(LogProblem::Missing("the end of [the time]"))?;
    let at = time::rfc3339(text).ok_or_else(|| LogProblem::Time(text.to_owned()))?;
    let (request, rest) = quoted(rest).ok_or(LogProblem::Missing("\"the request\""))?;
    let (status, rest) = word(rest).ok_or(LogProblem::Missing("the status"))?;
    // The status is 0 if the client left before the response.
    if status != "0" {
        check_status(status)?;
    }

    let (_flags, rest) = word(rest).ok_or(LogProblem::Missing("the response flags"))?;
    let (mut received, mut rest) = word(rest).ok_or(LogProblem::Missing("the size"))?;
    if received.parse::<u64>().is_err() {
        // Istio adds response details and two reasons for failures.
        for _ in 0..2 {
            (_, rest) = field(rest).ok_or(LogProblem::Missing("the size"))?;
        }
        (received, rest) = word(rest).ok_or(LogProblem::Missing("the size"))?;
    }
    parse_bytes(received)?;
    let (sent, rest) = word(rest).ok_or(LogProblem::Missing("the size"))?;

    let mut quotes = rest.split_once('"').map_or("", |(before, _)| &rest[before.len()..]);
    let mut next = || {
        let (text, rest) = quoted(quotes)?;
        quotes = rest;
        Some(text)
    };
    let forwarded = next();
    let agent = next();
    let _id = next();
    let authority = next();
    // The first address of the list is the client; proxies add theirs after it.
    let client = forwarded.and_then(|list| list.split(',').next()).unwrap_or_default();
    let agent = if header == Some("user-agent") { agent } else { None };
    Ok(LoggedRequest {
        at: Some(at),
        client: client.trim_ascii().into(),
        site: authority.unwrap_or_default().into(),
        method: method_of(request).into(),
        target: target_of(request.into()),
        header: agent.map(unescape),
        bytes: parse_bytes(sent)?,
        took: rest.split_ascii_whitespace().nth(1).and_then(|it| time::span(it, 1e-3)),
        ..LoggedRequest::default()
    })
}

/// Splits off the `N` words before the request.
fn leading_words<const N: usize>(mut rest: &str) -> Result<([&str; N], &str), LogProblem> {
    let mut words = [""; N];
    for slot in &mut words {
        (*slot, rest) = word(rest).ok_or(LogProblem::Missing("a field before \"the request\""))?;
    }
    Ok((words, rest))
}

fn without_port(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}
