//! The PROXY header, in which a load balancer names the client of a connection. Version 1 is a line
//! of text, version 2 is binary.
//!
//! The specification (haproxy.org/download/2.8/doc/proxy-protocol.txt) allows the header only from
//! trusted senders, and makes it mandatory for them. The caller decides which senders are trusted.
//! Some connections keep their own address: those of the balancer itself (LOCAL), those of unknown
//! origin (UNKNOWN, UNSPEC), and those of unsupported kinds (UDP, Unix).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A parsed header of either version. The source is `None` if the connection keeps its own address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProxyHeader {
    /// The length of the header in bytes.
    pub(crate) length: usize,
    pub(crate) source: Option<IpAddr>,
}

/// The reasons to reject a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProxyHeaderError {
    /// The connection does not begin with a header.
    #[error("a trusted sender must begin with a PROXY header, but this one did not")]
    Missing,
    /// The header is longer than any reasonable one.
    #[error("the PROXY header is longer than {LENGTH_MAX} bytes")]
    TooLong,
    /// The header is invalid.
    #[error("the PROXY header is malformed: {0}")]
    Malformed(&'static str),
}

/// The longest header to read. Addresses take up to 232 bytes, and balancers add a few hundred
/// more.
pub(crate) const LENGTH_MAX: usize = 4096;
/// The longest line in the specification, including its line break.
const LINE_MAX: usize = 107;
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const LINE: &[u8; 6] = b"PROXY ";
// Version 2: the byte with the version and the command.
const COMMAND_LOCAL: u8 = 0x20;
const COMMAND_PROXY: u8 = 0x21;
// Version 2: the byte with the address family and the transport.
const TCP_V4: u8 = 0x11;
const TCP_V6: u8 = 0x21;

/// Parses a header at the beginning of the received bytes. Returns `None` if more bytes are needed.
pub(crate) fn parse(bytes: &[u8]) -> Result<Option<ProxyHeader>, ProxyHeaderError> {
    let begins = |with: &[u8]| {
        let common = bytes.len().min(with.len());
        bytes[..common] == with[..common]
    };
    if begins(SIGNATURE) {
        parse_v2(bytes)
    } else if begins(LINE) {
        parse_v1(bytes)
    } else {
        Err(ProxyHeaderError::Missing)
    }
}

fn parse_v1(bytes: &[u8]) -> Result<Option<ProxyHeader>, ProxyHeaderError> {
    let seen = &bytes[..bytes.len().min(LINE_MAX)];
    let Some(end) = seen.windows(2).position(|window| window == b"\r\n") else {
        let malformed = ProxyHeaderError::Malformed("its line does not end within 107 bytes");
        return if bytes.len() < LINE_MAX { Ok(None) } else { Err(malformed) };
    };
    let malformed = ProxyHeaderError::Malformed("its line does not have the expected fields");
    let line = std::str::from_utf8(&bytes[..end]).map_err(|_| malformed)?;
    let fields: Vec<&str> = line.split(' ').collect();
    let source = match fields[..] {
        // The specification says to ignore the rest of the line.
        [_, "UNKNOWN", ..] => None,
        [_, family @ ("TCP4" | "TCP6"), source, target, from, to] => {
            let ports = [from, to].map(port);
            let addresses = [source, target].map(|text| address(family, text));
            let ([Some(source), Some(_)], [Some(_), Some(_)]) = (addresses, ports) else {
                return Err(malformed);
            };
            Some(source)
        }
        _ => return Err(malformed),
    };
    Ok(Some(ProxyHeader { length: end + 2, source }))
}

fn address(family: &str, text: &str) -> Option<IpAddr> {
    match family {
        "TCP4" => text.parse().ok().map(IpAddr::V4),
        _ => text.parse().ok().map(IpAddr::V6),
    }
}

/// Parses a number without a sign or leading zeros.
fn port(text: &str) -> Option<u16> {
    let is_plain =
        text.bytes().all(|b| b.is_ascii_digit()) && (text == "0" || !text.starts_with('0'));
    if is_plain { text.parse().ok() } else { None }
}

fn parse_v2(bytes: &[u8]) -> Result<Option<ProxyHeader>, ProxyHeaderError> {
    let Some(&[command, family, high, low]) = bytes.get(12..16) else { return Ok(None) };
    let rest = usize::from(u16::from_be_bytes([high, low]));
    let length = 16 + rest;
    if length > LENGTH_MAX {
        return Err(ProxyHeaderError::TooLong);
    }
    let is_local = match command {
        COMMAND_LOCAL => true,
        COMMAND_PROXY => false,
        _ => return Err(ProxyHeaderError::Malformed("its version or command is unknown")),
    };
    // For the balancer's own connections, the other fields do not matter.
    if !is_local && (family >> 4 > 3 || family & 0xf > 2) {
        return Err(ProxyHeaderError::Malformed("its address family or transport is unknown"));
    }
    let Some(body) = bytes.get(16..length) else { return Ok(None) };
    let short = ProxyHeaderError::Malformed("it is shorter than its addresses");
    let source = match family {
        _ if is_local => None,
        TCP_V4 if rest < 12 => return Err(short),
        TCP_V6 if rest < 36 => return Err(short),
        TCP_V4 => body.first_chunk::<4>().map(|octets| IpAddr::V4(Ipv4Addr::from(*octets))),
        TCP_V6 => body.first_chunk::<16>().map(|octets| IpAddr::V6(Ipv6Addr::from(*octets))),
        _ => None,
    };
    Ok(Some(ProxyHeader { length, source }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(bytes: &[u8], wanted: Result<Option<&str>, ProxyHeaderError>) {
        for cut in 0..bytes.len() {
            assert!(wanted.is_err() || parse(&bytes[..cut]) == Ok(None), "cut short at {cut}");
        }
        let mut more = bytes.to_vec();
        more.extend_from_slice(b"GET / HTTP/1.1\r\n");
        let parsed = parse(&more);
        let wanted = wanted.map(|source| {
            let source = source.map(|text| text.parse().unwrap());
            Some(ProxyHeader { length: bytes.len(), source })
        });
        assert_eq!(parsed, wanted, "{:?}", String::from_utf8_lossy(bytes));
    }

    fn v2(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        let length = u16::try_from(body.len()).unwrap().to_be_bytes();
        [SIGNATURE.as_slice(), &[command, family], &length, body].concat()
    }

    #[test]
    fn lines_say_whom_they_are_for() {
        check(b"PROXY TCP4 192.0.2.1 198.51.100.1 5000 443\r\n", Ok(Some("192.0.2.1")));
        check(b"PROXY TCP6 2001:db8::1 ::1 5000 443\r\n", Ok(Some("2001:db8::1")));
        check(b"PROXY UNKNOWN\r\n", Ok(None));
        check(b"PROXY UNKNOWN a b c d e\r\n", Ok(None));
    }

    #[test]
    fn lines_that_say_something_else_are_refused() {
        let malformed = ProxyHeaderError::Malformed("its line does not have the expected fields");
        for bad in [
            "PROXY TCP4 192.0.2.1 198.51.100.1 5000\r\n",
            "PROXY TCP4 2001:db8::1 ::1 5000 443\r\n",
            "PROXY TCP4 192.0.2.1 198.51.100.1 5000 65536\r\n",
            "PROXY TCP4 192.0.2.1 198.51.100.1 +5000 443\r\n",
            "PROXY TCP4 192.0.2.1 198.51.100.1 05000 443\r\n",
            "PROXY TCP4  192.0.2.1 198.51.100.1 5000 443\r\n",
            "PROXY TCP5 192.0.2.1 198.51.100.1 5000 443\r\n",
            "PROXY \r\n",
        ] {
            check(bad.as_bytes(), Err(malformed));
        }
        let endless = [b"PROXY UNKNOWN ".as_slice(), &[b'x'; 200]].concat();
        assert!(matches!(parse(&endless), Err(ProxyHeaderError::Malformed(_))));
        for other in ["GET / HTTP/1.1\r\n", "PROXy TCP4", "\r\n\r\n\0\r\nQUIX\n", "x"] {
            assert_eq!(parse(other.as_bytes()), Err(ProxyHeaderError::Missing));
        }
    }

    #[test]
    fn bytes_say_whom_they_are_for() {
        let four = [192, 0, 2, 1, 198, 51, 100, 1, 0, 80, 1, 187];
        let six = [[0x20, 1, 0xd, 0xb8].as_slice(), &[0; 11], &[7], &[0; 20]].concat();
        check(&v2(0x21, 0x11, &four), Ok(Some("192.0.2.1")));
        check(&v2(0x21, 0x21, &six), Ok(Some("2001:db8::7")));
        // Bytes after the addresses are ignored.
        check(&v2(0x21, 0x11, &[four.as_slice(), &[4, 0, 1, 0]].concat()), Ok(Some("192.0.2.1")));
        check(&v2(0x20, 0x11, &four), Ok(None));
        check(&v2(0x20, 0x00, &[]), Ok(None));
        check(&v2(0x20, 0x41, &[0; 12]), Ok(None));
        check(&v2(0x20, 0xff, b"whatever"), Ok(None));
        check(&v2(0x21, 0x00, b"whatever"), Ok(None));
        check(&v2(0x21, 0x12, &four), Ok(None));
        check(&v2(0x21, 0x31, &[0; 216]), Ok(None));
    }

    #[test]
    fn bytes_that_say_something_else_are_refused() {
        let malformed = |bytes: &[u8]| matches!(parse(bytes), Err(ProxyHeaderError::Malformed(_)));
        assert!(malformed(&v2(0x11, 0x11, &[0; 12])));
        assert!(malformed(&v2(0x22, 0x11, &[0; 12])));
        assert!(malformed(&v2(0x21, 0x41, &[0; 12])));
        assert!(malformed(&v2(0x21, 0x13, &[0; 12])));
        assert!(malformed(&v2(0x21, 0x11, &[0; 11])));
        assert!(malformed(&v2(0x21, 0x21, &[0; 35])));
        assert_eq!(parse(&v2(0x21, 0x11, &[0; 5000])), Err(ProxyHeaderError::TooLong));
    }
}
