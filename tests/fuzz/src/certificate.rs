//! Certificates in DER, compared with x509-cert. Our parser verifies nothing, so it may accept
//! more.

use std::net::IpAddr;

use mandoline_access::certificate::{self, CertificateName};
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::time::Time;

pub(crate) fn check(input: &[u8]) -> bool {
    let ours = certificate::parse(input);
    if let Some(ours) = &ours {
        // The proxy puts these texts into headers.
        let text = ours.names.iter().fold(ours.subject.clone(), |text, it| format!("{text} {it}"));
        assert!(text.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{text:?}");
    }

    let Ok(theirs) = x509_cert::Certificate::from_der(input) else { return ours.is_some() };
    let theirs = theirs.tbs_certificate;
    let Ok(names) = theirs.get::<SubjectAltName>() else { return ours.is_some() };
    let names = names.into_iter().flat_map(|(_, names)| names.0).filter_map(name);
    let ours = ours.expect("we read each certificate that x509-cert reads");
    assert_eq!(ours.names, names.collect::<Vec<_>>());
    assert_eq!(ours.not_before, seconds(theirs.validity.not_before));
    assert_eq!(ours.not_after, seconds(theirs.validity.not_after));
    true
}

/// Converts a name of the kinds that we read.
fn name(name: GeneralName) -> Option<CertificateName> {
    let name = match name {
        GeneralName::DnsName(text) => CertificateName::Dns(text.as_str().to_ascii_lowercase()),
        GeneralName::UniformResourceIdentifier(text) => CertificateName::Uri(text.to_string()),
        GeneralName::Rfc822Name(text) => CertificateName::Mail(text.to_string()),
        GeneralName::IpAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(bytes.as_bytes()).map(IpAddr::from);
            CertificateName::Ip(v4.or(v6).ok()?)
        }
        _ => return None,
    };
    name.to_string().bytes().all(|byte| byte.is_ascii_graphic()).then_some(name)
}

fn seconds(time: Time) -> i64 {
    time.to_unix_duration().as_secs().cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_parser_reads_a_padded_serial_number() {
        const FIRST_BYTE_OF_SERIAL: usize = 15;
        let mut der = include_bytes!("../seeds/certificate/client.der").to_vec();
        der[FIRST_BYTE_OF_SERIAL] = 0;
        assert!(certificate::parse(&der).is_some());
        assert!(x509_cert::Certificate::from_der(&der).is_err());
    }
}
