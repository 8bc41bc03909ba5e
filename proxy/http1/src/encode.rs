//! Writes heads and chunks to a buffer.

use std::fmt::Write as _;

use bytes::{BufMut, BytesMut};
use http::header::HeaderMap;
use http::{Method, StatusCode, Uri, Version};

/// Writes the head of a request, with its empty line.
pub fn request_head(method: &Method, target: &Uri, headers: &HeaderMap, to: &mut BytesMut) {
    let target = target.path_and_query().map_or("/", |target| target.as_str());
    to.reserve(method.as_str().len() + target.len() + LINE_BYTES * (headers.len() + 1));
    // An absolute target may have a query and no path.
    let before = if target.starts_with('?') { " /" } else { " " };
    for part in [method.as_str(), before, target, " HTTP/1.1\r\n"] {
        to.put_slice(part.as_bytes());
    }
    header_lines(headers, to);
}

/// Writes the head of a response, with its empty line. `reason` replaces the usual phrase.
pub fn response_head(
    version: Version,
    status: StatusCode,
    reason: Option<&[u8]>,
    headers: &HeaderMap,
    to: &mut BytesMut,
) {
    let usual = status.canonical_reason().unwrap_or_default().as_bytes();
    to.reserve(LINE_BYTES * (headers.len() + 1));
    let version = if version == Version::HTTP_10 { b"HTTP/1.0 " } else { b"HTTP/1.1 " };
    for part in [version, status.as_str().as_bytes(), b" ", reason.unwrap_or(usual), b"\r\n"] {
        to.put_slice(part);
    }
    header_lines(headers, to);
}

/// Writes header lines or trailers, and the empty line behind them.
pub fn header_lines(headers: &HeaderMap, to: &mut BytesMut) {
    for (name, value) in headers {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            to.put_slice(part);
        }
    }
    to.put_slice(b"\r\n");
}

/// Writes the line before a chunk. Behind the chunk comes [`CHUNK_END`].
pub fn chunk_size(length: usize, to: &mut BytesMut) {
    write!(to, "{length:X}\r\n").expect("a buffer grows");
}

/// Ends a chunk.
pub const CHUNK_END: &[u8] = b"\r\n";
/// Ends a body of chunks. Behind it come the trailers with an empty line: see [`header_lines`].
pub const LAST_CHUNK: &[u8] = b"0\r\n";

/// The size of most header lines, to reserve memory once.
const LINE_BYTES: usize = 48;

#[cfg(test)]
mod tests {
    use http::header::{self, HeaderValue};

    use super::*;

    fn headers() -> HeaderMap {
        let lines = [("a", "b"), ("c", "d")];
        let mut headers =
            HeaderMap::from_iter([(header::HOST, HeaderValue::from_static(lines[0].1))]);
        headers.append(header::ACCEPT, HeaderValue::from_static(lines[1].1));
        headers
    }

    #[test]
    fn heads_are_written_in_full() {
        let write = |write: &dyn Fn(&mut BytesMut)| {
            let mut text = BytesMut::new();
            write(&mut text);
            String::from_utf8(text.to_vec()).unwrap()
        };
        let request = |target: &'static str| {
            write(&|to| request_head(&Method::GET, &Uri::from_static(target), &headers(), to))
        };
        assert_eq!(request("/a?b"), "GET /a?b HTTP/1.1\r\nhost: b\r\naccept: d\r\n\r\n");
        assert!(request("*").starts_with("GET * HTTP/1.1\r\n"));
        assert!(request("http://a?b").starts_with("GET /?b HTTP/1.1\r\n"));
        let response = |version, reason: Option<&[u8]>| {
            let status = StatusCode::NOT_FOUND;
            let headers = HeaderMap::new();
            write(&|to| response_head(version, status, reason, &headers, to))
        };
        assert_eq!(response(Version::HTTP_11, None), "HTTP/1.1 404 Not Found\r\n\r\n");
        assert_eq!(response(Version::HTTP_10, Some(b"Gone")), "HTTP/1.0 404 Gone\r\n\r\n");
        assert_eq!(write(&|to| chunk_size(255, to)), "FF\r\n");
    }
}
