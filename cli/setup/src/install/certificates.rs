//! Public certificates: checks them, and copies them for the proxy.
//!
//! Programs such as certbot let only root read a key, and the proxy has a user of its own. So it
//! gets a copy, which a timer keeps up to date. The proxy notices a new copy by itself.

use std::path::Path;

use mandoline_agent::service::{PublicCertificate, Service};
use mandoline_cli_support::output::print_text;
use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::text::decode_pem;
use mandoline_proxy::config::listener::{CertificateFiles, ClientCertificates, ListenerTls};
use mandoline_proxy::upstreams::certificate_review::CertificateReview;
use mandoline_proxy::upstreams::tls::check_files;

use crate::bundle::Bundle;
use crate::files;
use crate::install::system::readers_in;
use crate::layout::{CERTIFICATE_COPIES, Layout, Role, certificate_copy};

/// Checks that the proxy would accept a certificate: it is whole, valid, and belongs to its key.
pub(super) fn check(PublicCertificate { chain, key }: &PublicCertificate) -> Result<(), UserError> {
    let certificates = vec![CertificateFiles { chain: chain.clone(), key: key.clone() }];
    check_files(&ListenerTls { certificates, clients: ClientCertificates::Off })
        .map_err(|error| UserError::new("the proxy cannot use a public certificate").because(error))
}

/// Checks that the certificates of a bundle are valid for the hosts of its services.
pub(super) fn check_hosts(bundle: &Bundle) -> Result<(), UserError> {
    let layout = &bundle.manifest.layout;
    let mut hosts = Vec::new();
    let mut has_load_balancer = false;
    for file in layout.services().map(|service| service.service_file()) {
        let Some(text) = bundle.texts.get(&file) else { continue };
        let Service { route, each_host, .. } = Service::parse(text, &file)?;
        hosts.extend(route.unwrap_or_default().host.iter().filter_map(|it| it.parse().ok()));
        has_load_balancer |= each_host.is_some_and(|it| !it.load_balancer.is_empty());
    }

    let chains: Vec<&Path> = layout.certificates.iter().map(|it| it.chain.as_path()).collect();
    let review = CertificateReview::of_files(&chains, hosts.iter(), !has_load_balancer);
    for doubt in review.doubts {
        eprintln!("note: {}", doubt.line());
    }
    review.faults.into_iter().next().map_or(Ok(()), Err)
}

/// Returns true if the proxy has a copy of a certificate, although that may be an older one.
pub(super) fn has_copy(certificate: &PublicCertificate) -> bool {
    Path::new(&certificate_copy(certificate)).exists()
}

/// Copies the certificates that have changed. A bad one keeps its old copy, and its error comes
/// after the others are done.
pub(super) fn copy_all(layout: &Layout) -> Result<(), UserError> {
    let results: Vec<_> = layout.certificates.iter().map(copy).collect();
    results.into_iter().collect()
}

/// Removes the copies that the proxy no longer uses.
pub(super) fn remove_unused(layout: &Layout) -> Result<(), UserError> {
    let Ok(copies) = Path::new(CERTIFICATE_COPIES).read_dir() else { return Ok(()) };
    let is_used =
        |path: &Path| layout.certificates.iter().any(|it| path == Path::new(&certificate_copy(it)));
    let paths = copies.flatten().map(|entry| entry.path());
    // A file without that ending is one that the timer is writing.
    let mut unused =
        paths.filter(|it| it.extension().is_some_and(|end| end == "pem") && !is_used(it));
    unused.try_for_each(|path| files::remove(&path))
}

fn copy(certificate: &PublicCertificate) -> Result<(), UserError> {
    let text = read_both(certificate)?;
    check(certificate)?;
    let copy = certificate_copy(certificate);
    let is_current = files::read(Path::new(&copy))?.is_some_and(|old| old == text.as_bytes());
    // A renewal may have written one file between the read and the check. The next run gets both.
    if is_current || read_both(certificate)? != text {
        return Ok(());
    }
    files::write(Path::new(&copy), &text, readers_in(Role::Proxy)?)?;
    print_text(&format!("the proxy has the certificate in {}\n", certificate.chain.display()));
    Ok(())
}

/// Returns the chain and the key as one text, so that the proxy never sees one without the other.
fn read_both(PublicCertificate { chain, key }: &PublicCertificate) -> Result<String, UserError> {
    let read = |path: &Path| {
        let text = decode_pem(&files::read(path)?.unwrap_or_default());
        text.map_err(|error| UserError::new(error).at(path.display()))
    };
    if chain == key { read(chain) } else { Ok(format!("{}\n{}", read(chain)?, read(key)?)) }
}
