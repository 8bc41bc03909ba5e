//! The operator's record of a cluster: its hosts and services, and all that the CA has signed.
//!
//! A signature is different each time. Since the roster keeps them, a bundle changes only for a
//! reason.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use mandoline_access::certificate::now;
use mandoline_core::model::user_error::UserError;
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};

use crate::authority::{Authority, CERTIFICATE_SECONDS, GateProof, ServerName, Subject};
use crate::files::digest;
use crate::layout::Role;
use crate::service_layout::ServiceLayout;

/// The content of `cluster.json`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Roster {
    /// The CA's fingerprint.
    pub(crate) cluster: String,
    /// The job of the first service.
    pub(crate) job: String,
    /// The oldest first. A stored roster may lack this; then its bundles have the service file.
    #[serde(default)]
    pub(crate) services: Vec<ServiceRecord>,
    pub(crate) ca_certificate: String,
    /// For the web page, since a browser has no certificate.
    pub(crate) operator_token: String,
    /// All certificates end together, so the assigners' alarm stands for the others, too.
    pub(crate) valid_until: i64,
    #[serde(default)]
    pub(crate) gate_proof: GateProof,
    pub(crate) hosts: Vec<Host>,
    /// The hosts of the first assigners.
    pub(crate) founders: Vec<IpAddr>,
    pub(crate) removed: Vec<IpAddr>,
    revoked_serials: Vec<u64>,
    pub(crate) revocation_list: String,
}

/// A service as `setup` last got it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ServiceRecord {
    /// See [`ServiceLayout::number`].
    pub(crate) number: u16,
    /// Its file, as the operator has named it.
    pub(crate) file: Option<PathBuf>,
    pub(crate) text: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Host {
    pub(crate) address: IpAddr,
    has_assigner: bool,
    pub(crate) credentials: BTreeMap<Role, String>,
    /// Those of all services but the first, by their jobs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    service_credentials: BTreeMap<String, String>,
    /// Of all certificates that the host has ever had.
    serials: Vec<u64>,
}

impl Host {
    /// Returns the certificate and key of a service's tasks.
    pub(crate) fn credentials_of(&self, service: &ServiceLayout) -> &str {
        if service.is_first() {
            return &self.credentials[&Role::Gate];
        }
        &self.service_credentials[&service.job]
    }
}

impl Roster {
    pub(crate) fn new(authority: &Authority, job: String) -> Self {
        Self {
            cluster: authority.fingerprint(),
            job,
            services: Vec::new(),
            ca_certificate: authority.certify_itself(),
            operator_token: digest(random::<32>()),
            valid_until: now() + CERTIFICATE_SECONDS,
            gate_proof: GateProof::Name,
            hosts: Vec::new(),
            founders: Vec::new(),
            removed: Vec::new(),
            revoked_serials: Vec::new(),
            revocation_list: authority.revoke(&[]),
        }
    }

    /// Adds and removes hosts. [`Self::issue_missing`] has to follow.
    pub(crate) fn change_hosts(
        &mut self,
        authority: &Authority,
        add: &[IpAddr],
        remove: &[IpAddr],
    ) -> Result<(), UserError> {
        self.check(add, remove)?;
        for host in self.hosts.extract_if(.., |host| remove.contains(&host.address)) {
            self.removed.push(host.address);
            self.revoked_serials.extend(host.serials);
            self.revocation_list = authority.revoke(&self.revoked_serials);
        }
        self.removed.retain(|address| !add.contains(address));
        let first_new = self.hosts.len();
        for &address in add {
            if !self.has(address) {
                self.hosts.push(Host {
                    address,
                    has_assigner: false,
                    credentials: BTreeMap::new(),
                    service_credentials: BTreeMap::new(),
                    serials: vec![],
                });
            }
        }
        if !(1..=HOSTS_MAX).contains(&self.hosts.len()) {
            return Err(UserError::new(format!("a cluster needs 1 to {HOSTS_MAX} hosts"))
                .try_this("mandoline setup service.yaml 10.0.0.1 10.0.0.2 10.0.0.3"));
        }
        self.choose_assigners(first_new);
        if self.founders.is_empty() {
            self.founders = self.assigners();
        }
        Ok(())
    }

    /// Makes the next change issue all certificates anew.
    pub(crate) fn forget_certificates(&mut self) {
        self.valid_until = now() + CERTIFICATE_SECONDS;
        for host in &mut self.hosts {
            host.credentials.clear();
            host.service_credentials.clear();
        }
    }

    /// Issues the certificates that the hosts lack for these services.
    pub(crate) fn issue_missing(&mut self, authority: &Authority, services: &[&ServiceLayout]) {
        let names: Vec<Option<String>> = services.iter().map(|it| self.host_name_of(it)).collect();
        for host in &mut self.hosts {
            let Host { address, has_assigner, credentials, service_credentials, serials } = host;
            let mut issue = |name: &str, uri, server_name| {
                let serial = u64::from_be_bytes(random());
                serials.push(serial);
                let subject = Subject { title: format!("{name} at {address}"), uri, server_name };
                authority.issue(subject, serial, self.valid_until)
            };

            for role in Role::SHARED.into_iter().filter(|it| *has_assigner || *it != Role::Assigner)
            {
                let server_name = (role == Role::Assigner).then_some(ServerName::Address(*address));
                credentials
                    .entry(role)
                    .or_insert_with(|| issue(role.name(), role.uri(), server_name));
            }
            for (service, name) in services.iter().zip(&names) {
                let name = name.clone().map_or(ServerName::Address(*address), ServerName::Host);
                let new = || issue(&service.user(), service.uri(), Some(name));
                if service.is_first() {
                    credentials.entry(Role::Gate).or_insert_with(new);
                } else {
                    service_credentials.entry(service.job.clone()).or_insert_with(new);
                }
            }
            // A removed service's certificates give no rights, since the access file omits them.
            service_credentials.retain(|job, _| services.iter().any(|it| it.job == *job));
        }
    }

    /// Returns the name in a service's certificates, unless they have the address of their host.
    pub(crate) fn host_name_of(&self, service: &ServiceLayout) -> Option<String> {
        let has_address = service.is_first() && matches!(self.gate_proof, GateProof::Address);
        (!has_address).then(|| service.host_name())
    }

    pub(crate) fn assigners(&self) -> Vec<IpAddr> {
        self.hosts.iter().filter(|host| host.has_assigner).map(|host| host.address).collect()
    }

    fn has(&self, address: IpAddr) -> bool {
        self.hosts.iter().any(|host| host.address == address)
    }

    fn check(&self, add: &[IpAddr], remove: &[IpAddr]) -> Result<(), UserError> {
        let mut named = BTreeSet::new();
        if let Some(twice) = add.iter().chain(remove).find(|address| !named.insert(**address)) {
            return Err(UserError::new(format!("{twice} is given twice")).try_this(
                "name each host once. A new host at an old address takes the same bundle",
            ));
        }
        named.extend(self.hosts.iter().map(|host| host.address));
        if let Some(own) = named.iter().find(|address| address.is_loopback() && named.len() > 1) {
            return Err(UserError::new(format!("other hosts cannot reach {own}"))
                .try_this("give the host's address in your private network"));
        }
        let is_unknown = |it: &&IpAddr| !self.has(**it) && !self.removed.contains(it);
        if let Some(unknown) = remove.iter().find(is_unknown) {
            return Err(UserError::new(format!("the cluster has no host {unknown}")));
        }
        let assigners = self.assigners();
        let leaving = assigners.iter().filter(|address| remove.contains(address)).count();
        if leaving > 0 && 2 * leaving >= assigners.len() {
            return Err(UserError::new("the remaining assigners would not be a majority")
                .try_this("have three hosts installed, and replace one at a time"));
        }
        Ok(())
    }

    /// A host keeps its assigner, and a new host takes the place of a removed one. Two assigners
    /// would fail twice as often as one, and four tolerate no more failures than three.
    fn choose_assigners(&mut self, first_new: usize) {
        let wanted: usize = if self.hosts.len() < 3 { 1 } else { 3 };
        let missing = wanted.saturating_sub(self.assigners().len());
        let (old, new) = self.hosts.split_at_mut(first_new);
        for host in new.iter_mut().chain(old).filter(|host| !host.has_assigner).take(missing) {
            host.has_assigner = true;
        }
    }
}

fn random<const BYTES: usize>() -> [u8; BYTES] {
    generate(&SystemRandom::new()).expect("the system has random numbers").expose()
}

/// Nobody copies more bundles by hand.
const HOSTS_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;

    /// Each change is a list of hosts, with a minus before those to remove. Returns the assigners.
    fn after(changes: &[&[i8]]) -> String {
        let authority = Authority::generate();
        let mut roster = Roster::new(&authority, "a".to_owned());
        for change in changes {
            let hosts = |sign| -> Vec<IpAddr> {
                let numbers = change.iter().filter(|number| number.signum() == sign);
                numbers.map(|number| [10, 0, 0, number.unsigned_abs()].into()).collect()
            };
            if let Err(error) = roster.change_hosts(&authority, &hosts(1), &hosts(-1)) {
                return error.line();
            }
        }
        format!("{:?}", roster.assigners()).replace("10.0.0.", "")
    }

    #[test]
    fn a_cluster_keeps_a_majority_of_its_assigners_in_each_change() {
        let cases: &[(&[&[i8]], &str)] = &[
            (&[&[1, 2]], "[1]"),
            (&[&[1, 2], &[3]], "[1, 2, 3]"),
            (&[&[1, 2, 3], &[4, 3, 2, 1]], "[1, 2, 3]"),
            (&[&[1, 2, 3, 4], &[5, -2], &[5, -2]], "[1, 3, 5]"),
            (&[&[1, 2, 3, 4], &[-1]], "[2, 3, 4]"),
            (&[&[1, 2, 3], &[4, 5, -1, -2]], "not be a majority"),
            (&[&[1], &[2, -1]], "not be a majority"),
            (&[&[1, 2, 1]], "10.0.0.1 is given twice"),
            (&[&[1], &[-7]], "has no host 10.0.0.7"),
            (&[&[]], "needs 1 to 100 hosts"),
        ];
        for (changes, expected) in cases {
            let found = after(changes);
            assert!(found.contains(expected), "{changes:?}: {found}");
        }
    }
}
