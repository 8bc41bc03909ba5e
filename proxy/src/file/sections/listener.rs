//! The section `listeners` of a proxy's configuration file.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use mandoline_config_values::read_from_text;
use mandoline_config_values::text::from_text;
use mandoline_config_values::text_form::TextForm;
use serde::Deserialize;

use crate::config::listener::{
    CertificateFiles, ClientCertificates, ListenAddress, ListenerConfig, ListenerTls,
};
use crate::config::network::IpNetwork;

/// An address for requests, and its protocols.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "listener"))]
#[cfg_attr(test, schemars(description = "An address for requests, with its protocols."))]
pub(crate) struct ListenerSection {
    /// `IP:PORT`, or `unix:` and the absolute path of a socket.
    #[serde(deserialize_with = "from_text")]
    #[cfg_attr(test, schemars(with = "mandoline_config_values::text::Text<ListenAddress>"))]
    address: ListenAddress,
    /// The permissions of a Unix socket, which decide who can connect.
    #[cfg_attr(test, schemars(extend("default" = "0660")))]
    mode: Option<FileMode>,
    /// Turns on TLS for clients.
    tls: Option<ListenerTlsSection>,
    /// The networks whose connections must begin with a PROXY header, version 1 or 2. On a Unix
    /// socket, any network means all clients.
    #[serde(default)]
    proxy_protocol: Vec<IpNetwork>,
    /// Whether the listener speaks HTTP/2 besides HTTP/1.1.
    #[cfg_attr(test, schemars(extend("default" = true)))]
    http2: Option<bool>,
    /// The most concurrent requests on one HTTP/2 connection, 1 to 10,000.
    #[cfg_attr(test, schemars(range(min = 1, max = 10_000), extend("default" = 128)))]
    http2_streams: Option<u32>,
}

/// TLS of a listener.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "tls"))]
#[cfg_attr(test, schemars(description = "TLS 1.2 and 1.3 for the clients of a listener."))]
struct ListenerTlsSection {
    /// A client gets the first certificate that matches its server name (SNI), or else the first of
    /// all.
    #[cfg_attr(test, schemars(length(min = 1)))]
    certificates: Vec<CertificateSection>,
    /// Asks clients for a certificate.
    clients: Option<ClientsSection>,
}

/// A certificate and its key.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "certificate"))]
struct CertificateSection {
    /// A file with the certificate, followed by its intermediates (PEM).
    chain: PathBuf,
    /// A file with its private key (PEM), without a password.
    key: PathBuf,
}

/// Checks of client certificates.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "clients"))]
struct ClientsSection {
    /// A file with the CAs of client certificates (PEM).
    authorities: PathBuf,
    /// Whether clients without a certificate are rejected.
    #[cfg_attr(test, schemars(extend("default" = true)))]
    required: Option<bool>,
}

/// The permissions of a file, in octal.
#[derive(Clone, Copy, Debug)]
struct FileMode(u32);

read_from_text!(FileMode);

impl TextForm for FileMode {
    const PATTERN: Option<&str> = Some(r"^0?[67][0-7]{2}$");
}

impl FromStr for FileMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let digits = text.strip_prefix('0').unwrap_or(text);
        let is_octal = digits.len() == 3 && digits.bytes().all(|b| (b'0'..=b'7').contains(&b));
        match u32::from_str_radix(digits, 8) {
            Ok(mode) if is_octal && owner_may_use(mode) => Ok(Self(mode)),
            Ok(_) if is_octal => Err(locked_out(digits)),
            _ => Err(format!("{text:?} is no file mode: give octal digits, such as '0660'")),
        }
    }
}

const fn owner_may_use(mode: u32) -> bool {
    mode & 0o600 == 0o600
}

/// Returns the error for a mode that locks the owner out. Most likely, a program wrote the octal
/// mode as a decimal number.
fn locked_out(digits: &str) -> String {
    let hint = match digits.parse::<u32>() {
        Ok(meant @ ..=0o777) if owner_may_use(meant) => format!("did you mean '{meant:04o}'?"),
        _ => "give a mode such as '0660'".to_owned(),
    };
    format!("with {digits}, the socket's owner cannot use it: {hint}")
}

impl ListenerSection {
    /// Returns the listener. Relative paths start at the folder `base_dir`.
    pub(crate) fn listener(&self, base_dir: &Path) -> ListenerConfig {
        let mut listener = ListenerConfig::new(self.address.clone());
        if let (ListenAddress::Unix { mode, .. }, Some(FileMode(given))) =
            (&mut listener.address, self.mode)
        {
            *mode = given;
        }
        if let (Some(http2), Some(streams)) = (&mut listener.http2, self.http2_streams) {
            http2.streams = streams;
        }
        if self.http2 == Some(false) {
            listener.http2 = None;
        }
        listener.tls = self.tls.as_ref().map(|tls| tls.tls(base_dir));
        listener.proxy_protocol.clone_from(&self.proxy_protocol);
        listener
    }
}

impl ListenerTlsSection {
    fn tls(&self, base_dir: &Path) -> ListenerTls {
        let files = self.certificates.iter().map(|certificate| CertificateFiles {
            chain: base_dir.join(&certificate.chain),
            key: base_dir.join(&certificate.key),
        });
        let clients = self.clients.as_ref().map_or(ClientCertificates::Off, |clients| {
            let authorities = base_dir.join(&clients.authorities);
            match clients.required {
                Some(false) => ClientCertificates::Optional(authorities),
                _ => ClientCertificates::Required(authorities),
            }
        });
        ListenerTls { certificates: files.collect(), clients }
    }
}
