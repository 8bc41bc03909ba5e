//! Reads the facts of a certificate that rustls does not expose: validity, names and subject.
//!
//! This is no verification; rustls does that. [`crate::proven_names`] decides which of the names
//! give rights.
//!
//! The crate `x509-cert` refuses some certificates that rustls accepts, such as those with a padded
//! serial number. So it only checks this parser, in `tests/fuzz`.

use std::fmt::{self, Write as _};
use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use chrono::NaiveDateTime;

/// The readable facts of a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The start of its validity, in seconds since 1970.
    pub not_before: i64,
    /// The end of its validity, in seconds since 1970.
    pub not_after: i64,
    /// The subject, such as `CN=shop, O=Example`.
    pub subject: String,
    /// The subject's alternative names.
    pub names: Vec<CertificateName>,
    /// The subject of the CA that has signed it.
    pub issuer: String,
    /// Whether it has the timestamps of Certificate Transparency, which only public CAs add.
    pub is_publicly_logged: bool,
}

impl Certificate {
    /// Returns the days until it expires; negative once it has expired.
    pub const fn days_left(&self, now: i64) -> i64 {
        (self.not_after - now).div_euclid(86_400)
    }

    /// Returns true if the certificate should have been renewed by now: two weeks before its end.
    /// With a validity under ten weeks, it is when a fifth of that is left.
    pub fn is_running_out(&self, now: i64) -> bool {
        let life = self.not_after - self.not_before;
        self.not_after - now < (life / 5).min(14 * 86_400)
    }
}

/// A name that the certificate is valid for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateName {
    /// A host name, with or without a leading `*.`.
    Dns(String),
    /// A URI, such as `spiffe://example.org/shop`.
    Uri(String),
    /// A mail address.
    Mail(String),
    /// An IP address.
    Ip(IpAddr),
}

impl fmt::Display for CertificateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dns(text) | Self::Uri(text) | Self::Mail(text) => f.write_str(text),
            Self::Ip(address) => write!(f, "{address}"),
        }
    }
}

/// Parses a certificate (RFC 5280). Returns `None` if it is malformed.
pub fn parse(der: &[u8]) -> Option<Certificate> {
    let mut certificate = DerReader(DerReader(der).sequence()?);
    let mut fields = DerReader(certificate.sequence()?);
    fields.optional(VERSION);
    fields.next()?; // serial number
    fields.sequence()?; // signature algorithm
    let issuer = subject(fields.sequence()?).unwrap_or_default();
    let mut validity = DerReader(fields.sequence()?);
    let not_before = time(validity.next()?)?;
    let not_after = time(validity.next()?)?;
    let subject = subject(fields.sequence()?)?;
    fields.sequence()?; // public key
    fields.optional(ISSUER_ID);
    fields.optional(SUBJECT_ID);
    let mut names = Vec::new();
    let mut is_publicly_logged = false;
    if let Some(extensions) = fields.optional(EXTENSIONS) {
        let mut extensions = DerReader(DerReader(extensions).sequence()?);
        while !extensions.0.is_empty() {
            let mut extension = DerReader(extensions.sequence()?);
            let (_, id) = extension.next()?;
            extension.optional(BOOLEAN);
            let (_, value) = extension.next()?;
            is_publicly_logged |= id == TRANSPARENCY_TIMESTAMPS;
            if id == SUBJECT_ALT_NAME {
                names = alternative_names(DerReader(value).sequence()?)?;
            }
        }
    }
    Some(Certificate { not_before, not_after, subject, names, issuer, is_publicly_logged })
}

const VERSION: u8 = 0xa0;
const ISSUER_ID: u8 = 0x81;
const SUBJECT_ID: u8 = 0x82;
const EXTENSIONS: u8 = 0xa3;
const BOOLEAN: u8 = 0x01;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
/// 2.5.29.17
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];
/// 1.3.6.1.4.1.11129.2.4.2
const TRANSPARENCY_TIMESTAMPS: &[u8] = &[0x2b, 6, 1, 4, 1, 0xd6, 0x79, 2, 4, 2];

/// A sequence of DER fields: each has a tag, a length and a value.
struct DerReader<'a>(&'a [u8]);

impl<'a> DerReader<'a> {
    fn next(&mut self) -> Option<(u8, &'a [u8])> {
        let [tag, length, rest @ ..] = self.0 else { return None };
        let (length, rest) = match length {
            0..=0x7f => (usize::from(*length), rest),
            // No certificate is longer than 4 bytes can express.
            0x81..=0x84 => {
                let (digits, rest) = rest.split_at_checked(usize::from(length - 0x80))?;
                (digits.iter().fold(0, |sum, digit| sum << 8 | usize::from(*digit)), rest)
            }
            _ => return None,
        };
        let (value, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((*tag, value))
    }

    fn sequence(&mut self) -> Option<&'a [u8]> {
        self.next().and_then(|(tag, value)| (tag == SEQUENCE).then_some(value))
    }

    fn optional(&mut self, wanted: u8) -> Option<&'a [u8]> {
        if self.0.first() != Some(&wanted) {
            return None;
        }
        self.next().map(|(_, value)| value)
    }
}

/// Parses `YYMMDDHHMMSSZ` or `YYYYMMDDHHMMSSZ` into seconds since 1970.
fn time((tag, text): (u8, &[u8])) -> Option<i64> {
    // RFC 5280 has another first year than `%y`.
    let century = match (tag, text) {
        (UTC_TIME, [b'0'..=b'4', ..]) => "20",
        (UTC_TIME, _) => "19",
        (GENERALIZED_TIME, _) => "",
        _ => return None,
    };
    let text = format!("{century}{}", str::from_utf8(text).ok()?);
    let time = NaiveDateTime::parse_from_str(&text, "%Y%m%d%H%M%SZ").ok()?;
    (text.len() == "YYYYMMDDHHMMSSZ".len()).then(|| time.and_utc().timestamp())
}

fn subject(rest: &[u8]) -> Option<String> {
    let mut text = String::new();
    let mut sets = DerReader(rest);
    while !sets.0.is_empty() {
        let (SET, set) = sets.next()? else { return None };
        let mut set = DerReader(set);
        while !set.0.is_empty() {
            let mut pair = DerReader(set.sequence()?);
            let (_, id) = pair.next()?;
            let (_, value) = pair.next()?;
            let Some((_, name)) = ATTRIBUTES.iter().find(|(known, _)| *known == id) else {
                continue;
            };
            if !text.is_empty() {
                text.push_str(", ");
            }
            // Writing to a string cannot fail.
            let _: fmt::Result = write!(text, "{name}={}", escape(value));
        }
    }
    Some(text)
}

/// The subject attributes to print, with their names.
const ATTRIBUTES: [(&[u8], &str); 7] = [
    (&[0x55, 4, 3], "CN"),
    (&[0x55, 4, 10], "O"),
    (&[0x55, 4, 11], "OU"),
    (&[0x55, 4, 6], "C"),
    (&[0x55, 4, 7], "L"),
    (&[0x55, 4, 8], "ST"),
    (&[0x55, 4, 5], "serialNumber"),
];

/// Makes a value safe for headers and lists. Special characters are escaped as in RFC 4514, and
/// anything but printable ASCII becomes `?`.
fn escape(value: &[u8]) -> String {
    let mut text = String::new();
    for &byte in value {
        match byte {
            b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' | b'=' => {
                text.push('\\');
                text.push(byte.into());
            }
            b' '..=b'~' => text.push(byte.into()),
            _ => text.push('?'),
        }
    }
    text
}

fn alternative_names(rest: &[u8]) -> Option<Vec<CertificateName>> {
    let mut names = Vec::new();
    let mut rest = DerReader(rest);
    while !rest.0.is_empty() {
        let (tag, value) = rest.next()?;
        let text = || {
            let graphic = value.iter().all(u8::is_ascii_graphic);
            graphic.then(|| String::from_utf8_lossy(value).into_owned())
        };
        let name = match tag {
            0x81 => text().map(CertificateName::Mail),
            0x82 => text().map(|name| CertificateName::Dns(name.to_ascii_lowercase())),
            0x86 => text().map(CertificateName::Uri),
            0x87 => {
                let v4 = <[u8; 4]>::try_from(value).map(IpAddr::from);
                let address = v4.or_else(|_| <[u8; 16]>::try_from(value).map(IpAddr::from));
                address.ok().map(CertificateName::Ip)
            }
            _ => None,
        };
        names.extend(name);
    }
    Some(names)
}

/// Returns the seconds since 1970.
pub fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_seconds_since_1970() {
        for (tag, text, wanted) in [
            (UTC_TIME, "700101000000Z", Some(0)),
            (UTC_TIME, "000301000000Z", Some(951_868_800)),
            (UTC_TIME, "491231235959Z", Some(2_524_607_999)),
            (GENERALIZED_TIME, "20240229120000Z", Some(1_709_208_000)),
            (GENERALIZED_TIME, "99991231235959Z", Some(253_402_300_799)),
            (UTC_TIME, "701301000000Z", None),
            (UTC_TIME, "700101000000", None),
            (UTC_TIME, "70010100000Z", None),
            (UTC_TIME, "+10101000000Z", None),
        ] {
            assert_eq!(time((tag, text.as_bytes())), wanted, "{text}");
        }
    }

    #[test]
    fn a_certificate_runs_out_two_weeks_before_its_end_or_in_the_last_fifth_of_its_life() {
        for (life, left, runs_out) in
            [(365, 15, false), (365, 13, true), (30, 7, false), (30, 5, true), (30, -1, true)]
        {
            let day = 86_400;
            let certificate = Certificate { not_after: life * day, ..Certificate::default() };
            let now = (life - left) * day;
            assert_eq!(certificate.days_left(now), left);
            assert_eq!(certificate.is_running_out(now), runs_out, "{left} of {life} days");
        }
    }

    #[test]
    fn what_is_no_certificate_is_none() {
        for bad in [&[][..], &[0x30], &[0x30, 0x84, 0xff, 0xff, 0xff, 0xff], &[0x30, 2, 0x30, 0]] {
            assert_eq!(parse(bad), None);
        }
        assert_eq!(escape(b"a,b=c\r\n\xff"), "a\\,b\\=c???");
    }
}
