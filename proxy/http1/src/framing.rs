//! The length of a body, from its head (RFC 9112, 6.3).

use http::header::{self, HeaderMap};
use http::{Method, StatusCode, Version};

/// The length of a message's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyLength {
    /// The body has this many bytes.
    Exact(u64),
    /// The body comes in chunks, each with its length.
    Chunked,
    /// The body ends with the connection.
    UntilClose,
}

/// A head whose body has no clear length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FramingError {
    /// `Content-Length` is not a number, or several differ.
    #[error("Content-Length is not one number")]
    Length,
    /// HTTP/1.0 has no `Transfer-Encoding`.
    #[error("HTTP/1.0 does not allow Transfer-Encoding")]
    OldCoding,
}

/// Returns the length of a response's body. `method` is that of the request.
pub fn response_body(
    method: &Method,
    status: StatusCode,
    version: Version,
    headers: &HeaderMap,
) -> Result<BodyLength, FramingError> {
    let has_none = status.is_informational()
        || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    if has_none || *method == Method::HEAD {
        return Ok(BodyLength::Exact(0));
    }
    if headers.contains_key(header::TRANSFER_ENCODING) && !is_identity(headers) {
        return match version {
            Version::HTTP_10 => Err(FramingError::OldCoding),
            _ if is_chunked(headers) => Ok(BodyLength::Chunked),
            _ => Ok(BodyLength::UntilClose),
        };
    }
    Ok(content_length(headers)?.map_or(BodyLength::UntilClose, BodyLength::Exact))
}

/// Returns true if the only transfer coding is `identity`, an older word for none.
fn is_identity(headers: &HeaderMap) -> bool {
    let mut lines = headers.get_all(header::TRANSFER_ENCODING).iter();
    let first = lines.next().is_some_and(|line| line.as_bytes().eq_ignore_ascii_case(b"identity"));
    first && lines.next().is_none()
}

/// Returns true if the last transfer coding is `chunked`.
pub fn is_chunked(headers: &HeaderMap) -> bool {
    let last = headers.get_all(header::TRANSFER_ENCODING).iter().next_back();
    last.is_some_and(|line| ends_chunked(line.as_bytes()))
}

/// Returns true if the last transfer coding of a line is `chunked`.
pub(crate) fn ends_chunked(line: &[u8]) -> bool {
    let last = line.rsplit(|byte| *byte == b',').next();
    line.is_ascii()
        && last.is_some_and(|coding| coding.trim_ascii().eq_ignore_ascii_case(b"chunked"))
}

/// Returns the value of `Content-Length`. Several equal ones count as one.
pub fn content_length(headers: &HeaderMap) -> Result<Option<u64>, FramingError> {
    let mut length = None;
    for line in headers.get_all(header::CONTENT_LENGTH) {
        for text in line.as_bytes().split(|byte| *byte == b',') {
            let number = number(text.trim_ascii()).ok_or(FramingError::Length)?;
            if length.is_some_and(|length| length != number) {
                return Err(FramingError::Length);
            }
            length = Some(number);
        }
    }
    Ok(length)
}

/// Returns the value of `Content-Length` if it stands there once, without leading zeros.
pub fn plain_length(headers: &HeaderMap) -> Option<u64> {
    let mut lines = headers.get_all(header::CONTENT_LENGTH).iter();
    let (Some(length), None) = (lines.next(), lines.next()) else { return None };
    let is_plain = length.len() == 1 || !length.as_bytes().starts_with(b"0");
    if is_plain { number(length.as_bytes()) } else { None }
}

/// Parses digits. `str::parse` would allow a sign.
pub(crate) fn number(digits: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(digits).ok()?;
    if digits.starts_with('+') { None } else { digits.parse().ok() }
}

/// Returns true if the connection stays open after this message, by its version and its
/// `Connection` headers.
pub fn keeps_alive(version: Version, headers: &HeaderMap) -> bool {
    let lines = headers.get_all(header::CONNECTION);
    let has = |option: &[u8]| lines.iter().any(|line| lists(line.as_bytes(), option));
    !has(b"close") && (version == Version::HTTP_11 || has(b"keep-alive"))
}

/// Returns true if a line of `Connection` has this option.
pub(crate) fn lists(line: &[u8], option: &[u8]) -> bool {
    line.split(|byte| *byte == b',').any(|name| name.trim_ascii().eq_ignore_ascii_case(option))
}

#[cfg(test)]
mod tests {
    use http::header::{HeaderName, HeaderValue};

    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        headers
    }

    #[test]
    fn the_head_says_how_long_the_body_is() {
        let body = |method: &Method, status: u16, lines: &[(&'static str, &'static str)]| {
            let status = StatusCode::from_u16(status).unwrap();
            response_body(method, status, Version::HTTP_11, &headers(lines))
        };
        let length = ("content-length", "7");
        let chunked = ("transfer-encoding", "gzip, Chunked");
        assert_eq!(body(&Method::GET, 200, &[length]), Ok(BodyLength::Exact(7)));
        assert_eq!(body(&Method::HEAD, 200, &[length]), Ok(BodyLength::Exact(0)));
        assert_eq!(body(&Method::GET, 304, &[length]), Ok(BodyLength::Exact(0)));
        assert_eq!(body(&Method::GET, 200, &[length, chunked]), Ok(BodyLength::Chunked));
        assert_eq!(body(&Method::GET, 200, &[]), Ok(BodyLength::UntilClose));
        let identity = ("transfer-encoding", "Identity");
        assert_eq!(body(&Method::GET, 200, &[length, identity]), Ok(BodyLength::Exact(7)));
        let gzip = ("transfer-encoding", "chunked, gzip");
        assert_eq!(body(&Method::GET, 200, &[gzip]), Ok(BodyLength::UntilClose));
        let old =
            response_body(&Method::GET, StatusCode::OK, Version::HTTP_10, &headers(&[chunked]));
        assert_eq!(old, Err(FramingError::OldCoding));
    }

    #[test]
    fn a_length_is_one_number() {
        let length = |values: &[&'static str]| {
            let lines: Vec<_> = values.iter().map(|value| ("content-length", *value)).collect();
            content_length(&headers(&lines))
        };
        assert_eq!(length(&[]), Ok(None));
        assert_eq!(length(&["7", "7, 7"]), Ok(Some(7)));
        for bad in [&["7", "8"][..], &["7,8"], &["+7"], &["-7"], &["7 7"], &[""], &["0x7"]] {
            assert_eq!(length(bad), Err(FramingError::Length), "{bad:?}");
        }
    }

    #[test]
    fn a_connection_stays_open_unless_a_head_ends_it() {
        let close = [("connection", "te, Close"), ("connection", "keep-alive")];
        assert!(keeps_alive(Version::HTTP_11, &headers(&[])));
        assert!(!keeps_alive(Version::HTTP_11, &headers(&close)));
        assert!(!keeps_alive(Version::HTTP_10, &headers(&[])));
        assert!(keeps_alive(Version::HTTP_10, &headers(&close[1..])));
    }
}
