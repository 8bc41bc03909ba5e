//! Reads bodies from a buffer that grows.

use bytes::{Buf, Bytes, BytesMut};
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use httparse::{EMPTY_HEADER, Status};
use memchr::memchr_iter;

use crate::framing::BodyLength;

/// A body that cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// A chunk breaks the grammar.
    #[error("a chunk of the body is malformed")]
    Chunk,
    /// The trailers break the grammar, or are beyond a limit.
    #[error("the trailers are malformed or too large")]
    Trailers,
    /// The connection ended before the body.
    #[error("the connection ended before the body")]
    Short,
}

/// Takes a body off the front of a buffer.
#[derive(Clone, Debug)]
pub struct BodyReader {
    state: ReadState,
    // Bytes of chunk extensions that may still come.
    extensions_left: usize,
}

/// The part of the body to which the next byte belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadState {
    /// Within a body of known length, with the bytes left.
    Exact(u64),
    /// Within a body that ends with the connection.
    UntilClose,
    /// In the size of a chunk, after this many digits.
    Size { size: u64, digits: u8 },
    /// In white space after this size.
    Padding(u64),
    /// In an extension after this size.
    Extension(u64),
    /// At the line feed after this size.
    SizeEnd(u64),
    /// Within a chunk, with the bytes left.
    Chunk(u64),
    /// At the carriage return or the line feed after a chunk.
    ChunkEnd(u8),
    /// In the trailers, of which this many bytes were searched for their end.
    Trailers { searched: usize },
    /// After the body.
    End,
}

/// The most bytes of chunk extensions in one body. Nobody uses them, and they cost time.
const EXTENSIONS_MAX: usize = 16 << 10;
/// The most bytes and lines of trailers.
const TRAILERS_MAX_BYTES: usize = 16 << 10;
const TRAILERS_MAX: usize = 64;

impl BodyReader {
    /// Begins a body of this length.
    pub const fn new(length: BodyLength) -> Self {
        let state = match length {
            BodyLength::Exact(0) => ReadState::End,
            BodyLength::Exact(length) => ReadState::Exact(length),
            BodyLength::Chunked => ReadState::Size { size: 0, digits: 0 },
            BodyLength::UntilClose => ReadState::UntilClose,
        };
        Self { state, extensions_left: EXTENSIONS_MAX }
    }

    /// Returns true once the whole body was read.
    pub const fn is_over(&self) -> bool {
        matches!(self.state, ReadState::End)
    }

    /// Returns the number of bytes left, if the head stated the length.
    pub const fn left(&self) -> Option<u64> {
        match self.state {
            ReadState::Exact(left) => Some(left),
            ReadState::End => Some(0),
            _ => None,
        }
    }

    /// Returns how many bytes to read next: what is left of the body, within bounds.
    pub fn next_read(&self) -> usize {
        let left = self.left().map_or(READ_MAX_BYTES, |left| left.try_into().unwrap_or(usize::MAX));
        left.clamp(READ_MIN_BYTES, READ_MAX_BYTES)
    }

    /// Takes the next data or the trailers off the buffer. Returns `None` if more bytes are needed,
    /// or the body is over.
    pub fn read(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame<Bytes>>, BodyError> {
        while !buffer.is_empty() {
            match self.state {
                ReadState::End => break,
                ReadState::UntilClose => return Ok(Some(Frame::data(buffer.split().freeze()))),
                ReadState::Exact(left) => {
                    let (data, left) = take(buffer, left);
                    self.state = if left == 0 { ReadState::End } else { ReadState::Exact(left) };
                    return Ok(Some(Frame::data(data)));
                }
                ReadState::Chunk(left) => {
                    let (data, left) = take(buffer, left);
                    self.state =
                        if left == 0 { ReadState::ChunkEnd(b'\r') } else { ReadState::Chunk(left) };
                    return Ok(Some(Frame::data(data)));
                }
                ReadState::Trailers { searched } => return self.read_trailers(buffer, searched),
                state => {
                    self.state = state.after(buffer[0]).ok_or(BodyError::Chunk)?;
                    if matches!(self.state, ReadState::Padding(_) | ReadState::Extension(_)) {
                        let left = self.extensions_left.checked_sub(1);
                        self.extensions_left = left.ok_or(BodyError::Chunk)?;
                    }
                    buffer.advance(1);
                }
            }
        }
        Ok(None)
    }

    /// Returns the data in the next bytes, and takes nothing. Returns `None` if the body ends in
    /// them, or is malformed.
    pub fn peek(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut reader = self.clone();
        let mut buffer = BytesMut::from(bytes);
        let mut data = Vec::new();
        while let Some(frame) = reader.read(&mut buffer).ok()? {
            data.extend_from_slice(frame.data_ref()?);
        }
        (!reader.is_over()).then_some(data)
    }

    /// Takes the trailers and the empty line after them, once they are here.
    fn read_trailers(
        &mut self,
        buffer: &mut BytesMut,
        searched: usize,
    ) -> Result<Option<Frame<Bytes>>, BodyError> {
        if buffer.starts_with(b"\r\n") {
            buffer.advance(2);
            self.state = ReadState::End;
            return Ok(None);
        }
        let end = buffer[searched..].windows(4).position(|end| end == b"\r\n\r\n");
        let Some(end) = end else {
            self.state = ReadState::Trailers { searched: buffer.len().saturating_sub(3) };
            let is_long = buffer.len() > TRAILERS_MAX_BYTES;
            return if is_long { Err(BodyError::Trailers) } else { Ok(None) };
        };
        let length = searched + end + 4;
        if length > TRAILERS_MAX_BYTES {
            return Err(BodyError::Trailers);
        }
        // Malformed trailers stay in the buffer, so that the bytes after them are never parsed as a
        // request.
        let trailers = trailers(&buffer[..length])?;
        buffer.advance(length);
        self.state = ReadState::End;
        Ok(Some(Frame::trailers(trailers)))
    }

    /// Records the end of the connection. Fails if the body is incomplete.
    pub const fn ended(&mut self) -> Result<(), BodyError> {
        match self.state {
            ReadState::UntilClose | ReadState::End => {
                self.state = ReadState::End;
                Ok(())
            }
            _ => Err(BodyError::Short),
        }
    }
}

impl ReadState {
    /// Returns the state after a byte that frames the chunks.
    fn after(self, byte: u8) -> Option<Self> {
        Some(match (self, byte) {
            (Self::Size { size, digits }, b'0'..=b'9' | b'a'..=b'f' | b'A'..=b'F')
                if digits < SIZE_DIGITS_MAX =>
            {
                let digit = (byte as char).to_digit(16)?;
                Self::Size { size: size << 4 | u64::from(digit), digits: digits + 1 }
            }
            (Self::Size { digits: 0, .. }, _) | (Self::Extension(_), b'\n') => return None,
            (Self::Size { size, .. } | Self::Padding(size) | Self::Extension(size), b'\r') => {
                Self::SizeEnd(size)
            }
            (Self::Size { size, .. } | Self::Padding(size), b' ' | b'\t') => Self::Padding(size),
            (Self::Size { size, .. } | Self::Padding(size), b';') | (Self::Extension(size), _) => {
                Self::Extension(size)
            }
            (Self::SizeEnd(0), b'\n') => Self::Trailers { searched: 0 },
            (Self::SizeEnd(size), b'\n') => Self::Chunk(size),
            (Self::ChunkEnd(b'\r'), b'\r') => Self::ChunkEnd(b'\n'),
            (Self::ChunkEnd(b'\n'), b'\n') => Self::Size { size: 0, digits: 0 },
            _ => return None,
        })
    }
}

/// The bounds of one read. There is a minimum because the next head may follow.
const READ_MIN_BYTES: usize = 4 << 10;
const READ_MAX_BYTES: usize = 64 << 10;

/// This many hexadecimal digits fit in 64 bits.
const SIZE_DIGITS_MAX: u8 = 16;

/// Takes up to `left` bytes, and returns how many are left then.
fn take(buffer: &mut BytesMut, left: u64) -> (Bytes, u64) {
    let here = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
    (buffer.split_to(here).freeze(), left - here as u64)
}

fn trailers(lines: &[u8]) -> Result<HeaderMap, BodyError> {
    let mut parsed = [EMPTY_HEADER; TRAILERS_MAX];
    let read = httparse::parse_headers(lines, &mut parsed);
    let Ok(Status::Complete((_, parsed))) = read else { return Err(BodyError::Trailers) };
    // httparse also takes a bare line feed for the end of a line.
    if memchr_iter(b'\n', lines).any(|offset| !lines[..offset].ends_with(b"\r")) {
        return Err(BodyError::Trailers);
    }
    let mut trailers = HeaderMap::with_capacity(parsed.len());
    for line in parsed {
        let name = HeaderName::from_bytes(line.name.as_bytes());
        let value = HeaderValue::from_bytes(line.value);
        let (Ok(name), Ok(value)) = (name, value) else { return Err(BodyError::Trailers) };
        trailers.append(name, value);
    }
    Ok(trailers)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a body in pieces of each length: the data, the trailers, and what is left of the text.
    #[track_caller]
    fn read(
        length: BodyLength,
        text: &str,
    ) -> Result<(String, Option<HeaderMap>, String), BodyError> {
        let mut last = None;
        for piece in 1..=text.len() {
            let read = read_in_pieces(length, text, piece);
            assert!(last.is_none_or(|last| last == read), "{text:?} in pieces of {piece}");
            last = Some(read);
        }
        last.unwrap()
    }

    fn read_in_pieces(
        length: BodyLength,
        text: &str,
        piece: usize,
    ) -> Result<(String, Option<HeaderMap>, String), BodyError> {
        let mut reader = BodyReader::new(length);
        let mut buffer = BytesMut::new();
        let mut data = Vec::new();
        let mut trailers = None;
        for piece in text.as_bytes().chunks(piece) {
            buffer.extend_from_slice(piece);
            while let Some(part) = reader.read(&mut buffer)? {
                match part.into_data() {
                    Ok(more) => data.extend(more),
                    Err(part) => trailers = part.into_trailers().ok(),
                }
            }
        }
        reader.ended()?;
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        Ok((text(&data), trailers, text(&buffer)))
    }

    #[test]
    fn a_body_ends_where_its_length_says() {
        let whole = |data: &str, rest: &str| Ok((data.to_owned(), None, rest.to_owned()));
        assert_eq!(read(BodyLength::Exact(3), "abcd"), whole("abc", "d"));
        assert_eq!(read(BodyLength::Exact(0), "d"), whole("", "d"));
        assert_eq!(read(BodyLength::Exact(5), "abcd"), Err(BodyError::Short));
        assert_eq!(read(BodyLength::UntilClose, "abcd"), whole("abcd", ""));
    }

    #[test]
    fn chunks_are_joined_and_trailers_are_kept() {
        let body = "3;a=\"b\"\r\nabc\r\nA \t;x\r\n\r\n23456789\r\n0\r\n";
        let (data, trailers, rest) =
            read(BodyLength::Chunked, &format!("{body}x-sum: 7\r\n\r\nHTTP")).unwrap();
        assert_eq!((&*data, &*rest), ("abc\r\n23456789", "HTTP"));
        assert_eq!(trailers.unwrap()["x-sum"], "7");
        let (_, trailers, rest) = read(BodyLength::Chunked, &format!("{body}\r\nHTTP")).unwrap();
        assert_eq!((trailers, &*rest), (None, "HTTP"));
    }

    #[test]
    fn a_malformed_chunk_is_an_error() {
        for text in [
            "\r\n",
            ";\r\n",
            "g\r\n",
            "5\n",
            "5\r5",
            "5;a\n",
            "5 5\r\n",
            "5\t\n",
            "00000000000000005\r\n",
            "1\r\naa",
            "1\r\na\n",
        ] {
            assert_eq!(read(BodyLength::Chunked, text), Err(BodyError::Chunk), "{text:?}");
        }
        for text in ["0\r\n\n\r\n\r\n", "0\r\nx y: z\r\n\r\n", "0\r\nx: y\nz: a\r\n\r\n"] {
            assert_eq!(read(BodyLength::Chunked, text), Err(BodyError::Trailers), "{text:?}");
        }
        assert_eq!(read(BodyLength::Chunked, "3\r\nab"), Err(BodyError::Short));
    }

    #[test]
    fn extensions_and_trailers_have_limits() {
        let chunk = format!("1;{}\r\na\r\n", "e".repeat(1000));
        let text = chunk.repeat(17);
        let read = |text: &str| read_in_pieces(BodyLength::Chunked, text, 999);
        assert_eq!(read(&text), Err(BodyError::Chunk));
        let long = format!("0\r\nx: {}", "y".repeat(TRAILERS_MAX_BYTES));
        assert_eq!(read(&long), Err(BodyError::Trailers));
        let many = format!("0\r\n{}\r\n", "x: y\r\n".repeat(TRAILERS_MAX + 1));
        assert_eq!(read(&many), Err(BodyError::Trailers));
    }

    #[test]
    fn the_limit_of_trailers_does_not_depend_on_how_they_arrive() {
        for (bytes, error) in
            [(TRAILERS_MAX_BYTES, None), (TRAILERS_MAX_BYTES + 1, Some(BodyError::Trailers))]
        {
            let value = "y".repeat(bytes - "x: \r\n\r\n".len());
            let text = format!("0\r\nx: {value}\r\n\r\nGET");
            for piece in [1, 999, text.len()] {
                let read = read_in_pieces(BodyLength::Chunked, &text, piece);
                assert_eq!(read.err(), error, "{bytes} bytes in pieces of {piece}");
            }
        }
    }
}
