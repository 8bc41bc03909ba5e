//! Decompresses a whole body, up to a limit.

use std::io::{self, Read};

use http::header::{CONTENT_ENCODING, HeaderMap};

/// The reason why a body cannot be decompressed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The name of a coding that the proxy does not know.
    #[error("its body is encoded with {0:?}: use gzip, deflate, br, zstd or none")]
    UnknownCoding(String),
    /// The data does not fit its coding.
    #[error(
        "its body cannot be decompressed: it is damaged, or not in the coding of its Content-Encoding"
    )]
    Damaged,
    /// The limit in bytes that the result is beyond.
    #[error("its body has more than {0} bytes after decompression")]
    TooLong(usize),
}

impl DecodeError {
    /// Returns true if the coding is the problem, and not the data.
    pub const fn is_unknown_coding(&self) -> bool {
        matches!(self, Self::UnknownCoding(_))
    }
}

/// The most codings of a body. More are of no use, and each takes time.
const CODINGS_MAX: usize = 3;
/// The largest window of a zstd body, as RFC 9659 says. It bounds the memory.
const ZSTD_WINDOW_LOG: u32 = 23;
const BROTLI_BUFFER_BYTES: usize = 4 << 10;

/// Decompresses a body by its `Content-Encoding`. Returns `None` if it is not compressed.
pub fn decode(
    headers: &HeaderMap,
    body: &[u8],
    max_bytes: usize,
) -> Result<Option<Vec<u8>>, DecodeError> {
    let lines = headers.get_all(CONTENT_ENCODING).iter().map(|line| line.as_bytes());
    let codings = lines.flat_map(|line| line.split(|byte| *byte == b','));
    let codings = codings.map(<[u8]>::trim_ascii).filter(|coding| !coding.is_empty());
    let codings: Vec<String> =
        codings.map(|coding| String::from_utf8_lossy(coding).to_ascii_lowercase()).collect();
    if body.is_empty() {
        return Ok(None);
    }
    if codings.len() > CODINGS_MAX {
        return Err(DecodeError::UnknownCoding(codings.join(", ")));
    }
    let mut decoded: Option<Vec<u8>> = None;
    // The last coding was applied last.
    for coding in codings.iter().rev().filter(|coding| *coding != "identity") {
        decoded = Some(decode_one(coding, decoded.as_deref().unwrap_or(body), max_bytes)?);
    }
    Ok(decoded)
}

fn decode_one(coding: &str, body: &[u8], max_bytes: usize) -> Result<Vec<u8>, DecodeError> {
    match coding {
        "gzip" | "x-gzip" => read(flate2::read::MultiGzDecoder::new(body), max_bytes),
        "deflate" => read(flate2::read::ZlibDecoder::new(body), max_bytes),
        "br" => read(brotli::Decompressor::new(body, BROTLI_BUFFER_BYTES), max_bytes),
        "zstd" => {
            let decoder = zstd::stream::read::Decoder::with_buffer(body).and_then(|mut decoder| {
                decoder.window_log_max(ZSTD_WINDOW_LOG)?;
                Ok(decoder)
            });
            read(decoder.map_err(|_| DecodeError::Damaged)?, max_bytes)
        }
        other => Err(DecodeError::UnknownCoding(other.to_owned())),
    }
}

fn read(decoder: impl Read, max_bytes: usize) -> Result<Vec<u8>, DecodeError> {
    let mut decoded = Vec::new();
    let all: io::Result<usize> = decoder.take(max_bytes as u64 + 1).read_to_end(&mut decoded);
    match all {
        Ok(length) if length > max_bytes => Err(DecodeError::TooLong(max_bytes)),
        Ok(_) => Ok(decoded),
        Err(_) => Err(DecodeError::Damaged),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(coding: &str) -> HeaderMap {
        let line = |coding: &str| (CONTENT_ENCODING, coding.parse().unwrap());
        coding.split('|').map(line).fold(HeaderMap::new(), |mut all, (name, value)| {
            all.append(name, value);
            all
        })
    }

    fn encoded(coding: &str, text: &[u8]) -> Vec<u8> {
        let encoder: Box<dyn Read> = match coding {
            "gzip" => Box::new(flate2::read::GzEncoder::new(text, flate2::Compression::default())),
            "br" => Box::new(brotli::CompressorReader::new(text, BROTLI_BUFFER_BYTES, 4, 22)),
            _ => Box::new(zstd::stream::read::Encoder::new(text, 0).unwrap()),
        };
        read(encoder, 1 << 20).unwrap()
    }

    #[test]
    fn a_body_is_decompressed_up_to_a_limit() {
        let text = vec![b'a'; 1_000_000];
        for coding in ["gzip", "br", "zstd"] {
            let body = encoded(coding, &text);
            assert!(body.len() < 2_000, "{coding}: {}", body.len());
            let decode = |max_bytes| decode(&headers(coding), &body, max_bytes);
            assert_eq!(decode(text.len()), Ok(Some(text.clone())), "{coding}");
            assert_eq!(decode(text.len() - 1), Err(DecodeError::TooLong(text.len() - 1)));
            let cut = &body[..body.len() / 2];
            assert_eq!(super::decode(&headers(coding), cut, 1 << 20), Err(DecodeError::Damaged));
        }
    }

    #[test]
    fn codings_are_undone_in_reverse() {
        let body = encoded("zstd", &encoded("gzip", b"text"));
        for coding in ["gzip, zstd", "X-Gzip|ZSTD", "identity,gzip,,zstd"] {
            assert_eq!(decode(&headers(coding), &body, 100), Ok(Some(b"text".to_vec())));
        }
        for coding in ["zstd, gzip", "gzip", "br"] {
            assert_eq!(decode(&headers(coding), &body, 100), Err(DecodeError::Damaged), "{coding}");
        }
        assert_eq!(decode(&headers("identity"), &body, 1), Ok(None));
        let unknown = |coding| decode(&headers(coding), &body, 100);
        assert_eq!(unknown("compress"), Err(DecodeError::UnknownCoding("compress".to_owned())));
        assert!(matches!(unknown("br,br,br,br"), Err(DecodeError::UnknownCoding(_))));
    }
}
