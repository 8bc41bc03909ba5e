//! Reads heads from a buffer that grows.

use std::cell::RefCell;
use std::mem::MaybeUninit;
use std::sync::LazyLock;

use bytes::{Buf, Bytes, BytesMut};
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode, Uri, Version};
use httparse::{Header, ParserConfig, Status};
use memchr::memchr;
use memchr::memmem::Finder;
use percent_encoding::{AsciiSet, percent_encode};

use crate::framing::{self, BodyLength};

/// The limits of a head.
#[derive(Clone, Copy, Debug)]
pub struct HeadLimits {
    /// The most bytes, with the empty line at the end.
    pub bytes: usize,
    /// The most header lines.
    pub headers: usize,
}

/// A head that cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeadError {
    /// It breaks the grammar.
    #[error("the head is malformed")]
    Malformed,
    /// It is beyond a limit.
    #[error("the head is too large")]
    TooLarge,
}

/// The head of a response.
#[derive(Debug)]
pub struct ResponseHead {
    /// The status.
    pub status: StatusCode,
    /// HTTP/1.1 or HTTP/1.0.
    pub version: Version,
    /// The reason phrase, unless it is the usual one.
    pub reason: Option<Bytes>,
    /// The headers, in order.
    pub headers: HeaderMap,
}

/// The head of a request.
#[derive(Debug)]
pub struct RequestHead {
    /// The method.
    pub method: Method,
    /// The target, percent-encoded where a client has not done so.
    pub target: Uri,
    /// HTTP/1.1 or HTTP/1.0.
    pub version: Version,
    /// The headers, in order.
    pub headers: HeaderMap,
    /// The length of the body.
    pub length: BodyLength,
    /// False if the client closes the connection after this request.
    pub keeps_alive: bool,
    /// Set if another parser may read the request differently: the reason, with what to change.
    /// Such a request must not be forwarded.
    pub ambiguity: Option<&'static str>,
}

/// Reads the heads of one connection.
#[derive(Debug, Default)]
pub struct HeadReader {
    // How much of the buffer was searched for the end of a head.
    searched: usize,
    // The bytes of empty lines before it.
    skipped: usize,
}

impl HeadReader {
    /// Takes the head of a response off the front of the buffer. Returns `None` if its end has not
    /// come.
    pub fn response(
        &mut self,
        buffer: &mut BytesMut,
        limits: &HeadLimits,
    ) -> Result<Option<ResponseHead>, HeadError> {
        let Some(head) = self.next(buffer, limits)? else { return Ok(None) };
        with_lines(limits.headers, |lines| {
            let mut parsed = httparse::Response::new(&mut []);
            let config = ParserConfig::default();
            let read = config.parse_response_with_uninit_headers(&mut parsed, &head, lines);
            check(read)?;
            let status = parsed.code.and_then(|code| StatusCode::from_u16(code).ok());
            let status = status.ok_or(HeadError::Malformed)?;
            let usual = status.canonical_reason();
            let reason = parsed.reason.filter(|reason| Some(*reason) != usual);
            Ok(Some(ResponseHead {
                status,
                version: version(parsed.version),
                reason: reason.map(|reason| head.slice_ref(reason.as_bytes())),
                headers: headers(&head, parsed.headers)?,
            }))
        })
    }

    /// Takes the head of a request off the front of the buffer. Returns `None` if its end has not
    /// come. The head is boxed, since each caller on its way would copy it.
    pub fn request(
        &mut self,
        buffer: &mut BytesMut,
        limits: &HeadLimits,
    ) -> Result<Option<Box<RequestHead>>, HeadError> {
        let Some(head) = self.next(buffer, limits)? else {
            // Another protocol, such as TLS, may never send the empty line that ends a head.
            let is_text = |first: &u8| first.is_ascii_graphic() || b"\r\n".contains(first);
            return if buffer.first().is_none_or(is_text) {
                Ok(None)
            } else {
                Err(HeadError::Malformed)
            };
        };
        let read = request(&head, limits).or_else(|error| match encode_target(&head) {
            Some(head) => request(&head, limits),
            None => Err(error),
        });
        read.map(Some)
    }

    /// Takes the next head off the buffer, with its empty line. The search continues where it
    /// stopped, so that a head that comes byte by byte costs no more than one that comes at once.
    fn next(
        &mut self,
        buffer: &mut BytesMut,
        limits: &HeadLimits,
    ) -> Result<Option<Bytes>, HeadError> {
        if self.searched == 0 {
            // Empty lines before a message are skipped (RFC 9112, 2.2).
            while buffer.starts_with(b"\r\n") {
                buffer.advance(2);
                self.skipped += 2;
            }
        }
        let Some(length) = head_length(&buffer[self.searched..]) else {
            // The end may have begun in the last two bytes.
            self.searched = buffer.len().saturating_sub(2);
            let is_long = self.skipped + buffer.len() > limits.bytes;
            return if is_long { Err(HeadError::TooLarge) } else { Ok(None) };
        };
        let length = self.searched + length;
        self.searched = 0;
        self.skipped = 0;
        if length > limits.bytes {
            return Err(HeadError::TooLarge);
        }
        Ok(Some(buffer.split_to(length).freeze()))
    }
}

/// Returns the length of a head with its empty line.
fn head_length(buffer: &[u8]) -> Option<usize> {
    let length = HEAD_END.find(buffer).map(|offset| offset + 3);
    let head = &buffer[..length.unwrap_or(buffer.len())];
    BARE_HEAD_END.find(head).map(|offset| offset + 2).or(length)
}

/// The end of a line, and an empty line.
static HEAD_END: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(b"\n\r\n"));
/// The end of a line, and an empty line without a carriage return.
static BARE_HEAD_END: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(b"\n\n"));

const BARE_LINE_FEED: &str =
    "a header line ends without a carriage return: end each line with CR LF";
const TWO_LENGTHS: &str =
    "the request has both Content-Length and Transfer-Encoding: send one of them";
const FRAGMENT: &str = "the request target has a fragment: remove # and everything after it";

/// Parses the head of a request.
fn request(head: &Bytes, limits: &HeadLimits) -> Result<Box<RequestHead>, HeadError> {
    with_lines(limits.headers, |lines| {
        let mut parsed = httparse::Request::new(&mut []);
        check(ParserConfig::default().parse_request_with_uninit_headers(&mut parsed, head, lines))?;
        let (Some(method), Some(target)) = (parsed.method, parsed.path) else {
            return Err(HeadError::Malformed);
        };
        if target.len() > TARGET_MAX_BYTES {
            return Err(HeadError::TooLarge);
        }
        // The caller percent-encodes a target that is not ASCII, and parses the head again.
        if !target.is_ascii() {
            return Err(HeadError::Malformed);
        }

        let version = version(parsed.version);
        let Framing { length, keeps_alive, has_two_lengths } = framing(version, parsed.headers)?;
        let ambiguity = if has_bare_line_feed(head, parsed.headers) {
            Some(BARE_LINE_FEED)
        } else if has_two_lengths {
            Some(TWO_LENGTHS)
        } else {
            memchr(b'#', target.as_bytes()).map(|_| FRAGMENT)
        };
        let uri = Uri::from_maybe_shared(head.slice_ref(target.as_bytes()));
        Ok(Box::new(RequestHead {
            method: Method::from_bytes(method.as_bytes()).map_err(|_| HeadError::Malformed)?,
            target: uri.map_err(|_| HeadError::Malformed)?,
            version,
            headers: headers(head, parsed.headers)?,
            length,
            keeps_alive,
            ambiguity,
        }))
    })
}

/// Returns true if a line of a head ends without a carriage return. `lines` are its headers.
fn has_bare_line_feed(head: &[u8], lines: &[Header<'_>]) -> bool {
    let before = |line: &Header<'_>| &head[..line.name.as_ptr().addr() - head.as_ptr().addr()];
    head.starts_with(b"\n")
        || !head.ends_with(b"\r\n\r\n")
        || !lines.iter().all(|line| before(line).ends_with(b"\r\n"))
}

/// The longest target that `Uri` takes.
const TARGET_MAX_BYTES: usize = u16::MAX as usize - 1;

/// Percent-encodes the characters of a target that must be encoded, though browsers and people send
/// them as they are. Returns `None` if there are none.
fn encode_target(head: &[u8]) -> Option<Bytes> {
    let begin = memchr(b' ', head)? + 1;
    let end = begin + memchr(b' ', &head[begin..])?;
    let target = &head[begin..end];
    let (path, query) = target.split_at(memchr(b'?', target).unwrap_or(target.len()));
    let encoded: String = percent_encode(path, UNSAFE_IN_PATH)
        .chain(percent_encode(query, UNSAFE_IN_QUERY))
        .collect();
    let has_changed = encoded.len() > end - begin;
    has_changed.then(|| [&head[..begin], encoded.as_bytes(), &head[end..]].concat().into())
}

const UNSAFE_IN_PATH: &AsciiSet = &AsciiSet::EMPTY.add(b'<').add(b'>').add(b'`');
const UNSAFE_IN_QUERY: &AsciiSet = &AsciiSet::EMPTY.add(b'<').add(b'>').add(b'"');

/// What the headers of a request say of its body and its connection.
struct Framing {
    length: BodyLength,
    keeps_alive: bool,
    has_two_lengths: bool,
}

/// Reads the framing from the lines, since they are few and most names differ in length (RFC 9112,
/// 6.3).
fn framing(version: Version, lines: &[Header<'_>]) -> Result<Framing, HeadError> {
    let is_http10 = version == Version::HTTP_10;
    let mut length = None;
    let mut is_chunked = None;
    let mut closes = false;
    let mut is_persistent = !is_http10;
    for line in lines {
        let is_named = |name: &str| line.name.eq_ignore_ascii_case(name);
        match line.name.len() {
            17 if is_named("transfer-encoding") => {
                is_chunked = Some(framing::ends_chunked(line.value));
            }
            10 if is_named("connection") => {
                closes |= framing::lists(line.value, b"close");
                is_persistent |= is_http10 && framing::lists(line.value, b"keep-alive");
            }
            14 if is_named("content-length") => {
                // `Some(None)` if it is no number, or several differ.
                let is_same = |stated: &u64| length.is_none_or(|before| before == Some(*stated));
                length = Some(framing::number(line.value).filter(is_same));
            }
            _ => {}
        }
    }
    let has_two_lengths = is_chunked.is_some() && length.is_some();
    let length = match (is_chunked, length) {
        (None, None) => BodyLength::Exact(0),
        (None, Some(Some(length))) => BodyLength::Exact(length),
        (Some(true), _) if !is_http10 => BodyLength::Chunked,
        // The end of such a body cannot be determined.
        _ => return Err(HeadError::Malformed),
    };
    Ok(Framing { length, keeps_alive: is_persistent && !closes, has_two_lengths })
}

/// Calls `parse` with space for `max_headers` header lines.
fn with_lines<'a, T>(
    max_headers: usize,
    parse: impl FnOnce(&mut [MaybeUninit<Header<'a>>]) -> T,
) -> T {
    if max_headers <= STACK_HEADERS {
        return parse(&mut [const { MaybeUninit::uninit() }; STACK_HEADERS][..max_headers]);
    }
    let mut lines = Vec::new();
    lines.resize_with(max_headers, MaybeUninit::uninit);
    parse(&mut lines)
}

/// The most headers that a proxy commonly adds.
const ADDED_HEADERS: usize = 8;
/// Up to this many header lines are parsed on the stack.
const STACK_HEADERS: usize = 100;

/// Checks that a head was parsed to its end.
fn check(read: httparse::Result<usize>) -> Result<(), HeadError> {
    match read {
        Ok(Status::Complete(_)) => Ok(()),
        Err(httparse::Error::TooManyHeaders) => Err(HeadError::TooLarge),
        Ok(Status::Partial) | Err(_) => Err(HeadError::Malformed),
    }
}

fn version(minor: Option<u8>) -> Version {
    if minor == Some(1) { Version::HTTP_11 } else { Version::HTTP_10 }
}

/// Makes headers that share the memory of the head.
fn headers(head: &Bytes, lines: &[Header<'_>]) -> Result<HeaderMap, HeadError> {
    let mut headers = spare_headers();
    // The proxy adds headers, and that should not reallocate the map.
    headers.reserve(lines.len() + ADDED_HEADERS);
    for line in lines {
        let name = HeaderName::from_bytes(line.name.as_bytes());
        let value = HeaderValue::from_maybe_shared(head.slice_ref(line.value));
        let (Ok(name), Ok(value)) = (name, value) else { return Err(HeadError::Malformed) };
        headers.append(name, value);
    }
    Ok(headers)
}

/// Returns an empty map that has capacity for the headers of most messages.
pub fn spare_headers() -> HeaderMap {
    let spare = SPARE_MAPS.with_borrow_mut(Vec::pop);
    spare.unwrap_or_else(|| HeaderMap::with_capacity(SPARE_HEADERS_MIN))
}

/// Drops headers, and keeps their memory for the next head that this thread reads.
pub fn recycle(mut headers: HeaderMap) {
    headers.clear();
    SPARE_MAPS.with_borrow_mut(|spare| {
        if spare.len() < SPARE_MAPS_MAX
            && (SPARE_HEADERS_MIN..=SPARE_HEADERS_MAX).contains(&headers.capacity())
        {
            spare.push(headers);
        }
    });
}

thread_local! {
    /// Empty maps. To allocate one costs as much as to parse a short head.
    static SPARE_MAPS: RefCell<Vec<HeaderMap>> = const { RefCell::new(Vec::new()) };
}

/// Enough for a few dozen requests at a time, each with up to four maps. One takes 3 kB.
const SPARE_MAPS_MAX: usize = 256;
/// More headers than most messages have.
const SPARE_HEADERS_MIN: usize = 24;
/// The most headers that a spare map has capacity for. It takes 30 kB then.
const SPARE_HEADERS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: HeadLimits = HeadLimits { bytes: 200, headers: 3 };

    #[test]
    fn spare_headers_bring_nothing_into_the_next_head() {
        let mut headers = spare_headers();
        headers.insert(http::header::COOKIE, HeaderValue::from_static("of another client"));
        recycle(headers);
        assert_eq!(SPARE_MAPS.with_borrow(Vec::len), 1);
        let mut buffer = BytesMut::from("GET / HTTP/1.1\r\nhost: a\r\n\r\n");
        let head = HeadReader::default().request(&mut buffer, &LIMITS).unwrap().unwrap();
        assert_eq!(
            head.headers,
            HeaderMap::from_iter([(http::header::HOST, HeaderValue::from_static("a"))])
        );
    }

    /// Feeds text in pieces of each length, and returns the head and the rest of the buffer.
    fn read(text: &str) -> Result<Option<(ResponseHead, BytesMut)>, HeadError> {
        let mut last = Ok(None);
        for length in 1..=text.len() {
            let mut reader = HeadReader::default();
            let mut buffer = BytesMut::new();
            let mut pieces = text.as_bytes().chunks(length);
            let head = loop {
                let Some(piece) = pieces.next() else { break Ok(None) };
                buffer.extend_from_slice(piece);
                match reader.response(&mut buffer, &LIMITS) {
                    Ok(None) => {}
                    read => break read,
                }
            };
            pieces.for_each(|piece| buffer.extend_from_slice(piece));
            last = head.map(|head| head.map(|head| (head, buffer)));
        }
        last
    }

    #[test]
    fn a_head_is_read_however_it_arrives() {
        let text = "\r\nHTTP/1.1 200 Fine\r\nA: b c \r\nx:\r\na:d\r\n\r\nrest";
        let (head, rest) = read(text).unwrap().unwrap();
        assert_eq!((head.status, head.version), (StatusCode::OK, Version::HTTP_11));
        assert_eq!(head.reason.as_deref(), Some(&b"Fine"[..]));
        let lines: Vec<_> =
            head.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        assert_eq!(lines, [("a", &b"b c"[..]), ("a", b"d"), ("x", b"")]);
        assert_eq!(rest, "rest");
        let (head, _) = read("HTTP/1.0 404 Not Found\n\n").unwrap().unwrap();
        assert_eq!(
            (head.status.as_u16(), head.version, head.reason),
            (404, Version::HTTP_10, None)
        );
        assert!(read("HTTP/1.1 200 OK\r\na: b\r\n").unwrap().is_none());
    }

    #[test]
    fn a_head_ends_with_its_first_empty_line() {
        for end in ["\r\n\r\n", "\r\n\n", "\n\r\n", "\n\n"] {
            let (head, rest) =
                read(&format!("HTTP/1.1 200 OK\r\na: b{end}c\n\n\r\n")).unwrap().unwrap();
            assert_eq!((&head.headers["a"], &rest[..]), (&"b".parse().unwrap(), &b"c\n\n\r\n"[..]));
        }
    }

    #[test]
    fn a_head_has_nothing_of_the_one_whose_memory_it_uses() {
        for _ in 0..2 * SPARE_MAPS_MAX {
            let heads =
                ["a: b", "c: d"].map(|line| read(&format!("HTTP/1.1 200 OK\r\n{line}\r\n\r\n")));
            let [first, second] = heads.map(|head| head.unwrap().unwrap().0.headers);
            assert_eq!((first.len(), &first["a"]), (1, &"b".parse().unwrap()));
            assert_eq!((second.len(), &second["c"]), (1, &"d".parse().unwrap()));
            [first, second].into_iter().for_each(recycle);
        }
        assert!(SPARE_MAPS.with_borrow(Vec::len) <= SPARE_MAPS_MAX);
    }

    /// Feeds text in pieces of each length, and returns the request.
    #[track_caller]
    fn read_request(text: &[u8]) -> Result<Option<Box<RequestHead>>, HeadError> {
        let mut first = None;
        for length in 1..=text.len() {
            let mut reader = HeadReader::default();
            let mut buffer = BytesMut::new();
            let mut pieces = text.chunks(length);
            let read = loop {
                let Some(piece) = pieces.next() else { break Ok(None) };
                buffer.extend_from_slice(piece);
                match reader.request(&mut buffer, &LIMITS) {
                    Ok(None) => {}
                    read => break read,
                }
            };
            let shown = format!("{read:?}");
            let first = first.get_or_insert(read);
            assert_eq!(shown, format!("{first:?}"), "{text:?} in pieces of {length}");
        }
        first.unwrap_or(Ok(None))
    }

    #[test]
    fn a_request_is_read_however_it_arrives() {
        let text = "\r\n\r\nPOST /a?b=%20{c} HTTP/1.1\r\nHost: d\r\ncontent-length: 07\r\nconnection: Close\r\n\r\nrest";
        let head = read_request(text.as_bytes()).unwrap().unwrap();
        assert_eq!((&head.method, &*head.target.to_string()), (&Method::POST, "/a?b=%20{c}"));
        assert_eq!(
            (head.version, &head.headers["host"]),
            (Version::HTTP_11, &"d".parse().unwrap())
        );
        assert_eq!(
            (head.length, head.keeps_alive, head.ambiguity),
            (BodyLength::Exact(7), false, None)
        );
        let head = read_request(b"GET / HTTP/1.1\r\n\r\n").unwrap().unwrap();
        assert_eq!(
            (head.length, head.keeps_alive, head.headers.len()),
            (BodyLength::Exact(0), true, 0)
        );
        for text in ["\r", "\r\n", "G", "GET / HTTP/1.1\r\nhost: a\r\n"] {
            assert!(read_request(text.as_bytes()).unwrap().is_none(), "{text:?}");
        }
    }

    #[test]
    fn the_headers_say_how_a_request_ends() {
        let read = |version: &str, lines: &str| {
            let text = format!("PUT / HTTP/{version}\r\n{lines}\r\n\r\n");
            read_request(text.as_bytes())
                .map(|head| head.map(|head| (head.length, head.keeps_alive)).unwrap())
        };
        let none = BodyLength::Exact(0);
        let some = BodyLength::Exact(3);
        for (version, lines, expected) in [
            ("1.0", "a: b", (none, false)),
            ("1.0", "connection: a, Keep-Alive", (none, true)),
            ("1.0", "connection: keep-alive\r\nconnection: close", (none, false)),
            ("1.1", "content-length: 3\r\ncontent-length: 3", (some, true)),
            ("1.1", "transfer-encoding: Chunked", (BodyLength::Chunked, true)),
            ("1.1", "transfer-encoding: gzip, chunked", (BodyLength::Chunked, true)),
        ] {
            assert_eq!(read(version, lines), Ok(expected), "{version} {lines}");
        }
        for (version, lines) in [
            ("1.0", "transfer-encoding: chunked"),
            ("1.1", "transfer-encoding: chunked, gzip"),
            ("1.1", "transfer-encoding: chunked\r\ntransfer-encoding: x"),
            ("1.1", "transfer-encoding:"),
            ("1.1", "transfer-encoding: \u{e9}, chunked"),
            ("1.1", "content-length: 3\r\ncontent-length: 4"),
            ("1.1", "content-length: 3, 3"),
            ("1.1", "content-length: +1"),
            ("1.1", "content-length:"),
            ("1.1", "content-length: 18446744073709551616"),
        ] {
            assert_eq!(read(version, lines), Err(HeadError::Malformed), "{version} {lines}");
        }
    }

    #[test]
    fn a_request_with_another_reading_says_so() {
        for (text, expected) in [
            ("\nGET / HTTP/1.1\r\n\r\n", BARE_LINE_FEED),
            ("GET / HTTP/1.1\nhost: a\r\n\r\n", BARE_LINE_FEED),
            ("GET / HTTP/1.1\r\nhost: a\n\r\n", BARE_LINE_FEED),
            ("GET / HTTP/1.1\r\nhost: a\r\n\n", BARE_LINE_FEED),
            ("GET /#a HTTP/1.1\r\n\r\n", FRAGMENT),
            ("GET /<#> HTTP/1.1\r\n\r\n", FRAGMENT),
            (
                "PUT / HTTP/1.1\r\ncontent-length: 0\r\ntransfer-encoding:chunked\r\n\r\n",
                TWO_LENGTHS,
            ),
            (
                "PUT / HTTP/1.1\r\ntransfer-encoding: chunked\r\ncontent-length: x\r\n\r\n",
                TWO_LENGTHS,
            ),
        ] {
            let head = read_request(text.as_bytes()).unwrap().unwrap();
            assert_eq!(head.ambiguity, Some(expected), "{text:?}");
        }
    }

    #[test]
    fn a_target_is_percent_encoded_where_it_has_to_be() {
        for (target, expected) in [
            (&b"/a\"{b}|c?d=\"<e>{}`"[..], "/a\"{b}|c?d=%22%3Ce%3E{}`"),
            (b"/<`>?`", "/%3C%60%3E?`"),
            ("/caf\u{e9}".as_bytes(), "/caf%C3%A9"),
            (b"/\xff", "/%FF"),
            (b"http://a/<", "http://a/%3C"),
            (b"*", "*"),
            (b"a:80", "a:80"),
        ] {
            let text = [b"GET ", target, b" HTTP/1.1\r\nx: <\r\n\r\n"].concat();
            let head = read_request(&text).unwrap().unwrap();
            assert_eq!(
                (&*head.target.to_string(), &head.headers["x"]),
                (expected, &"<".parse().unwrap())
            );
        }
    }

    #[test]
    fn a_request_that_cannot_be_read_is_refused() {
        let long = format!("GET / HTTP/1.1\r\na: {}\r\n\r\n", "b".repeat(200));
        for text in [
            "\u{16}\u{3}\u{1}",
            "GET /\r\n\r\n",
            "GET / HTTP/1.2\r\n\r\n",
            "GET /\u{7f} HTTP/1.1\r\n\r\n",
            "GET http://<a>/ HTTP/1.1\r\n\r\n",
            "GET / HTTP/1.1\r\na b: c\r\n\r\n",
            "GET / HTTP/1.1\r\na: b\r\n c\r\n\r\n",
        ] {
            assert_eq!(
                read_request(text.as_bytes()).unwrap_err(),
                HeadError::Malformed,
                "{text:?}"
            );
        }
        let lines = "GET / HTTP/1.1\r\na: b\r\na: b\r\na: b\r\na: b\r\n\r\n";
        for text in [lines, &long, &"\r\n".repeat(101)] {
            assert_eq!(read_request(text.as_bytes()).unwrap_err(), HeadError::TooLarge, "{text:?}");
        }
    }

    #[test]
    fn a_head_that_is_malformed_or_too_large_is_refused() {
        let error = |text: &str| read(text).unwrap_err();
        assert_eq!(error("HTTP/2 200 OK\r\n\r\n"), HeadError::Malformed);
        assert_eq!(error("HTTP/1.1 99 OK\r\n\r\n"), HeadError::Malformed);
        assert_eq!(error("HTTP/1.1 200 OK\r\na b: c\r\n\r\n"), HeadError::Malformed);
        let lines = "a: b\r\n".repeat(4);
        assert_eq!(error(&format!("HTTP/1.1 200 OK\r\n{lines}\r\n")), HeadError::TooLarge);
        let long = "b".repeat(200);
        assert_eq!(error(&format!("HTTP/1.1 200 OK\r\na: {long}\r\n\r\n")), HeadError::TooLarge);
        assert_eq!(error(&format!("HTTP/1.1 200 OK\r\na: {long}")), HeadError::TooLarge);
    }
}
