//! Finds certificates that load well, but that clients would refuse.

use std::path::Path;

use mandoline_access::certificate::{self, Certificate, CertificateName};
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::tls::certificates;
use rustls::pki_types::CertificateDer;

use crate::config::ProxyConfig;
use crate::config::pattern::RouteHostPattern;

/// What is wrong with the certificates of a configuration.
#[derive(Default)]
pub struct CertificateReview {
    /// Clients will fail.
    pub faults: Vec<UserError>,
    /// Clients may fail, depending on what the configuration does not show.
    pub doubts: Vec<UserError>,
}

impl CertificateReview {
    /// Reviews the files that can be read. The listeners report the others.
    pub fn of(config: &ProxyConfig) -> Self {
        let tls = config.listeners.iter().filter_map(|listener| listener.tls.as_ref());
        let chains: Vec<&Path> = tls.flat_map(|it| &it.certificates).map(|it| &*it.chain).collect();
        let hosts = config.routes.iter().filter_map(|route| route.matches.host.as_ref());

        // A host may be meant for a plain listener, and a load balancer may expect another name.
        let needs_names = config.listeners.iter().all(|listener| listener.tls.is_some())
            && config.forwarded.trusted.is_empty();
        Self::of_files(&chains, hosts, needs_names)
    }

    /// Reviews files of chains for the hosts of routes. Unless clients check these names
    /// (`needs_names`), a missing one is only a doubt.
    pub fn of_files<'a>(
        chains: &[&Path],
        hosts: impl Iterator<Item = &'a RouteHostPattern>,
        needs_names: bool,
    ) -> Self {
        let mut review = Self::default();
        let mut names = Vec::new();
        for path in chains {
            let Ok(chain) = certificates(path) else { return review };
            let Some(own) = certificate::parse(&chain[0]) else { return review };
            if lacks_issuer(&own, &chain) {
                let doubt = UserError::new(format!("{} lacks the certificate of its CA, {}", path.display(), own.issuer))
                    .try_this("if that is an intermediate, and not a root that your clients trust, append it to the chain");
                review.doubts.push(doubt);
            }
            names.extend(own.names);
        }

        let list = if needs_names { &mut review.faults } else { &mut review.doubts };
        let is_missing = |host: &&RouteHostPattern| !names.iter().any(|name| covers(name, host));
        for host in hosts.filter(|_| !chains.is_empty()).filter(is_missing) {
            let names: Vec<String> = names.iter().map(ToString::to_string).collect();
            let error =
                UserError::new(format!("no certificate is valid for {host}, the host of a route"))
                    .because(format!("their names are: {}", names.join(", ")))
                    .try_this("add a certificate with that name, or correct the host");
            if !list.contains(&error) {
                list.push(error);
            }
        }
        review
    }
}

/// Refuses the certificate of a public CA without its intermediate. Such a CA never signs with its
/// root. Some browsers fetch what is missing, but other clients fail.
pub(super) fn check_intermediate(path: &Path, chain: &[CertificateDer<'_>]) -> Result<(), String> {
    let own = certificate::parse(&chain[0]).filter(|own| own.is_publicly_logged);
    match own.filter(|own| lacks_issuer(own, chain)) {
        Some(Certificate { issuer, .. }) => Err(format!(
            "{} lacks the intermediate certificate of {issuer}, so clients would refuse it: append that certificate, or use certbot's fullchain.pem",
            path.display()
        )),
        None => Ok(()),
    }
}

fn lacks_issuer(own: &Certificate, chain: &[CertificateDer<'_>]) -> bool {
    !chain.iter().filter_map(|it| certificate::parse(it)).any(|it| it.subject == own.issuer)
}

/// Returns true if a name is valid for a host, or for one of the hosts of a pattern.
fn covers(name: &CertificateName, host: &RouteHostPattern) -> bool {
    match (name, host) {
        (CertificateName::Dns(name), RouteHostPattern::Below(suffix)) => name.ends_with(&**suffix),
        (CertificateName::Dns(name), RouteHostPattern::Exact(host)) => {
            let parent = host.split_once('.').map(|(_, parent)| parent);
            **host == **name || name.strip_prefix("*.").is_some_and(|it| Some(it) == parent)
        }
        (CertificateName::Ip(address), RouteHostPattern::Exact(host)) => {
            host.trim_matches(['[', ']']).parse() == Ok(*address)
        }
        _ => false,
    }
}
