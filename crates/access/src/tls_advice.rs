//! Says in plain words why a certificate or a key cannot work, and what to make instead.
//!
//! rustls names most of these faults only by the `Debug` form of an inner error, often inside an
//! I/O error. So they are found by their text. The tests of the control port's `certificate_check`
//! do that with real certificates.

use mandoline_core::model::user_error::chain;

/// Writes an error with its sources in one line. Advice replaces the words of the TLS library.
pub fn describe(error: &dyn std::error::Error) -> String {
    let text = chain(error);
    match text.split_once(INVALID).zip(advice(&text)) {
        Some(((before, _), advice)) => format!("{before}{INVALID}{advice}"),
        None => text,
    }
}

/// Returns true if this description of an error says that the server's certificate is refused.
pub fn is_about_certificate(text: &str) -> bool {
    text.contains(INVALID)
}

/// Returns the advice for an error of the TLS library, if its own words need any.
pub fn advice(text: &str) -> Option<&'static str> {
    ADVICE.iter().find(|(sign, _)| text.contains(sign)).map(|(_, advice)| *advice)
}

const INVALID: &str = "invalid peer certificate: ";
const ADVICE: [(&str, &str); 5] = [
    (
        "CaUsedAsEndEntity",
        "it is the certificate of an authority (CA:TRUE), as a plain `openssl req -x509` makes it: make one with `-addext basicConstraints=CA:FALSE`",
    ),
    (
        "UnsupportedCertVersion",
        "it has version 1, and so no names: sign it again with `-extfile FILE`, and write subjectAltName there",
    ),
    (
        "UnsupportedSignatureAlgorithm",
        "its authority has signed it in a way that is not supported: use an authority with RSA, Ed25519, P-256 or P-384, and sign with SHA-256 or SHA-384",
    ),
    (
        "failed to parse private key",
        "the key is of a kind that is not supported: make one with RSA of 2048 to 4096 bits, Ed25519, P-256 or P-384",
    ),
    (
        "UnknownIssuer",
        "its authority is not trusted (UnknownIssuer): add the authority to the file of --tls-ca, or of `ca`",
    ),
];
