//! The common and combined formats of Apache and nginx, with frequent prefixes:
//!
//! ```text
//! host ident user [10/Oct/2000:13:55:36 -0700] "GET /path?query HTTP/1.0" 200 2326 "referer" "agent"
//! site:port host ident user [...]            # Debian's vhost_combined
//! web-1  | host ident user [...]             # a line passed on by docker, kubectl or syslog
//! ```
//!
//! Fields after the agent are ignored.

use std::net::IpAddr;
use std::time::Duration;

use crate::access_log::LogProblem;
use crate::access_log::request::{LoggedRequest, method_of, target_of};
use crate::access_log::text::{quoted, unescape, word};
use crate::access_log::time;

/// Parses one line. `header` names the header with the key.
pub(super) fn parse<'a>(
    line: &'a str,
    header: Option<&str>,
) -> Result<LoggedRequest<'a>, LogProblem> {
    let (head, at, rest) = split_at_time(line)?;
    let (site, client, user) = split_identity(head)?;
    let (request, rest) = quoted(rest).ok_or(LogProblem::Missing("\"the request\""))?;
    let (status, rest) = word(rest).ok_or(LogProblem::Missing("the status"))?;
    check_status(status)?;
    let (bytes, rest) = word(rest).ok_or(LogProblem::Missing("the size"))?;
    let header = match header {
        Some("referer") => quoted(rest).map(|(referer, _)| referer),
        Some("user-agent") => {
            quoted(rest).and_then(|(_, rest)| quoted(rest)).map(|(agent, _)| agent)
        }
        _ => None,
    };
    Ok(LoggedRequest {
        at: Some(at),
        client: client.into(),
        user: unescape(user),
        site: site.into(),
        method: method_of(request).into(),
        target: target_of(unescape(request)),
        query: None,
        header: header.map(unescape),
        bytes: parse_bytes(bytes)?,
        took: None,
    })
}

/// Checks for a valid HTTP status, so a line of another format is not mistaken for this one.
pub(super) fn check_status(status: &str) -> Result<(), LogProblem> {
    let is_valid =
        status.len() == 3 && status.bytes().all(|b| b.is_ascii_digit()) && !status.starts_with('0');
    if is_valid { Ok(()) } else { Err(LogProblem::Status(status.to_owned())) }
}

/// Reads a size; `-` means an empty response.
pub(super) fn parse_bytes(text: &str) -> Result<Option<u64>, LogProblem> {
    match text {
        "-" => Ok(None),
        digits => digits.parse().map(Some).map_err(|_| LogProblem::Bytes(digits.to_owned())),
    }
}

/// Splits the line at the first brackets with a time. A prefix of docker or kubectl may have
/// brackets, too.
fn split_at_time(line: &str) -> Result<(&str, Duration, &str), LogProblem> {
    let mut problem = LogProblem::Missing("[the time]");
    let mut from = 0;
    while let Some(open) = line[from..].find('[') {
        let begin = from + open + 1;
        let near = line.as_bytes()[begin..].iter().take(TIME_BYTES_MAX).position(|b| *b == b']');
        if let Some(length) = near {
            let text = &line[begin..begin + length];
            if let Some(at) = time::common(text) {
                return Ok((&line[..begin - 1], at, &line[begin + length + 1..]));
            }
            if from == 0 {
                problem = LogProblem::Time(text.to_owned());
            }
        } else if from == 0 {
            problem = LogProblem::Missing("the end of [the time]");
        }
        from = begin;
    }
    Err(problem)
}

/// Longer than any time. This bounds the search in a line full of brackets.
const TIME_BYTES_MAX: usize = 40;

/// Splits the part before the time into site, client and user.
fn split_identity(head: &str) -> Result<(&str, &str, &str), LogProblem> {
    let head = head.trim_ascii();
    // The ident is almost always a dash. The client stands before it.
    if let Some((before, user)) = head.split_once(" - ") {
        let (prefix, client) = before.trim_ascii_end().rsplit_once(' ').unwrap_or(("", before));
        let site = prefix.trim_ascii_end().rsplit(' ').next().filter(|word| is_site(word));
        return Ok((site.unwrap_or_default(), client, user.trim_ascii()));
    }
    let (first, rest) = word(head).ok_or(LogProblem::Missing("ident or user"))?;
    let (second, after) = word(rest).ok_or(LogProblem::Missing("ident or user"))?;
    let (site, client, after) = if is_address(second) && !is_address(first) {
        let (_ident, after) = word(after).ok_or(LogProblem::Missing("ident or user"))?;
        (first, second, after)
    } else {
        ("", first, after)
    };
    match after.trim_ascii() {
        "" => Err(LogProblem::Missing("user")),
        user => Ok((site, client, user)),
    }
}

fn is_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok()
}

/// Returns true for a host such as `shop.example.org:443`, unlike other words of a prefix.
fn is_site(text: &str) -> bool {
    let (host, port) =
        text.rsplit_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    let in_name = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
    port.is_none_or(is_port)
        && !host.is_empty()
        && host.bytes().all(in_name)
        && (port.is_some() || host.contains('.') || host == "localhost")
}
