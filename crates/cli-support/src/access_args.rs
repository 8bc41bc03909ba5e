//! Options for access to a cluster: certificates, the token, and `--insecure`.
//!
//! The token comes from a file or from `MANDOLINE_TOKEN`. It never stands on a command line,
//! because `ps` shows command lines.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use mandoline_access::join_token::{JoinToken, JoinTokenError, read_token_file};
use mandoline_config_values::overlay;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_control_port::certificate_check::fault_of_files;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::cluster_tls::{ClusterTls, ClusterTlsFiles, read_revocation_lists};
use mandoline_plumbing::text::read_pem;
use serde::Deserialize;

use crate::access_file::follow_access_file;

/// Access to and from other processes.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args, Deserialize)]
// The heading is also that of all later arguments of a command, so these are the last ones.
#[command(next_help_heading = "Access")]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "access"))]
pub struct AccessArgs {
    /// Certificate of this process, PEM
    #[arg(long, env = "MANDOLINE_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the certificate, PEM
    #[arg(long, env = "MANDOLINE_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Certificate authority (CA) of the other processes, PEM; turns on TLS for calls
    #[arg(long, env = "MANDOLINE_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// File with the cluster's token; or put the token itself into MANDOLINE_TOKEN
    #[arg(long, env = "MANDOLINE_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// File with the callers that this server knows by name, and what each may do:
    /// `mandoline access init` writes one
    #[arg(long, env = "MANDOLINE_ACCESS_FILE", value_name = "FILE")]
    pub access_file: Option<PathBuf>,
    /// Lists of the certificates that the authority revoked (CRL), PEM; for callers in the access
    /// file
    #[arg(long, env = "MANDOLINE_TLS_CRL", value_name = "FILE")]
    pub tls_crl: Option<PathBuf>,
    /// Admit callers without TLS or credentials on any address; only for networks that nobody else
    /// can reach
    #[arg(
        long,
        env = "MANDOLINE_INSECURE",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    #[cfg_attr(feature = "schema", schemars(extend("default" = false)))]
    pub insecure: Option<bool>,
    /// Host names that browsers and scripts may use for this server if it requires no token. IP
    /// addresses and names of private networks are always allowed
    #[arg(long, env = "MANDOLINE_KNOWN_HOST", value_name = "NAME,..", value_delimiter = ',')]
    pub known_host: Option<Vec<String>>,
}

impl AccessArgs {
    /// Takes options that are not set from a file.
    pub fn overlay(&mut self, file: Self) {
        overlay!(self, file; tls_cert, tls_key, tls_ca, token_file, access_file, tls_crl, insecure, known_host);
    }

    /// Reads the files that the options name.
    pub fn load(&self) -> Result<AccessConfig, UserError> {
        let token = match (&self.token_file, std::env::var("MANDOLINE_TOKEN")) {
            (Some(path), _) => Some(read_token(path)?),
            (None, Ok(text)) if !text.is_empty() => Some(
                JoinToken::new(&text).map_err(|error| invalid_token("MANDOLINE_TOKEN", error))?,
            ),
            (None, _) => None,
        };
        let tls = match (&self.tls_cert, &self.tls_key, &self.tls_ca) {
            (None, None, None) => None,
            // Callers need only the authority.
            (None, None, Some(authority)) => Some(tls_with_authority(authority)?),
            (Some(certificate), Some(key), Some(authority)) => {
                let tls = with_certificate(tls_with_authority(authority)?, certificate, key)?;
                Some(match &self.tls_crl {
                    Some(lists) => with_revocation_lists(tls, lists)?,
                    None => tls,
                })
            }
            _ => {
                return Err(UserError::new(
                    "TLS needs three files: --tls-cert, --tls-key, --tls-ca",
                )
                .because("only some of them are set"));
            }
        };
        if let Some(fault) = tls.as_ref().and_then(fault_of_files) {
            tracing::warn!(fault, "TLS cannot work with these files");
        }
        let known_hosts = self.known_host.clone().unwrap_or_default();
        let callers = self.access_file.as_deref().map(follow_access_file).transpose()?;
        let insecure = self.insecure == Some(true);
        Ok(AccessConfig { tls, token, callers, insecure, known_hosts })
    }
}

fn tls_with_authority(authority: &Path) -> Result<ClusterTls, UserError> {
    let files = ClusterTlsFiles { authority: authority.into(), ..ClusterTlsFiles::default() };
    Ok(ClusterTls { authority: read(authority)?, files: Some(files), ..ClusterTls::default() })
}

/// Reads a certificate and its key, in place of those in `tls`.
pub fn with_certificate(
    mut tls: ClusterTls,
    certificate: &Path,
    key: &Path,
) -> Result<ClusterTls, UserError> {
    warn_if_world_readable(key);
    tls.certificate = read(certificate)?;
    tls.key = read(key)?;
    let files = tls.files.get_or_insert_default();
    files.certificate = certificate.into();
    files.key = key.into();
    Ok(tls)
}

fn with_revocation_lists(mut tls: ClusterTls, path: &Path) -> Result<ClusterTls, UserError> {
    tls.revoked = read_revocation_lists(path).map_err(|why| {
        UserError::new(format!("cannot use the revocation list {} (--tls-crl)", path.display()))
            .because(why)
            .try_this("write the file anew, as a whole")
    })?;
    tls.files.get_or_insert_default().revoked = path.into();
    Ok(tls)
}

/// Reads a token from its file. The token changes with the file.
pub fn read_token(path: &Path) -> Result<JoinToken, UserError> {
    warn_if_world_readable(path);
    let text = read_token_file(path).map_err(|error| unreadable(path, error))?;
    JoinToken::from_file(path, &text).map_err(|error| invalid_token(path.display(), error))
}

fn invalid_token(source: impl Display, error: JoinTokenError) -> UserError {
    UserError::new(format!("{source}: {error}"))
}

/// Warns if every user of this machine can read a secret.
fn warn_if_world_readable(path: &Path) {
    if is_world_readable(path) {
        let file = path.display();
        tracing::warn!(%file, "Every user of this machine can read this secret; run `chmod go= {file}`");
    }
}

/// Returns true if every user of this machine can read a file or a folder.
pub fn is_world_readable(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o004 != 0)
}

fn read(path: &Path) -> Result<Vec<u8>, UserError> {
    read_pem(path).map_err(|error| unreadable(path, error))
}

fn unreadable(path: &Path, error: std::io::Error) -> UserError {
    UserError::new(format!("cannot read {}", path.display())).because(error)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_secret_that_everyone_can_read_is_told_from_one_that_is_kept() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (mode, open) in [(0o644, true), (0o604, true), (0o600, false), (0o440, false)] {
            file.as_file().set_permissions(std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(is_world_readable(file.path()), open, "{mode:o}");
        }
        assert!(!is_world_readable(Path::new("/nowhere")));
    }

    #[test]
    fn a_process_without_its_whole_revocation_list_does_not_start() {
        let tls = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/tls");
        let list = std::fs::read(tls.join("callers.crl")).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let args = AccessArgs {
            tls_cert: Some(tls.join("node.pem")),
            tls_key: Some(tls.join("node.key")),
            tls_ca: Some(tls.join("authority.pem")),
            tls_crl: Some(file.path().to_owned()),
            ..AccessArgs::default()
        };
        for (length, starts) in [(0, false), (200, false), (list.len(), true)] {
            std::fs::write(file.path(), &list[..length]).unwrap();
            let error = args.load().err().map(|error| error.to_string());
            assert_eq!(error.is_none(), starts, "{length} bytes: {error:?}");
            let name = file.path().to_str().unwrap();
            assert!(error.is_none_or(|error| error.contains(name)), "{length} bytes");
        }
    }
}
