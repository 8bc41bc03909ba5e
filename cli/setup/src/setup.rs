//! The command `mandoline setup`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use mandoline_access::certificate::now;
use mandoline_agent::check_gate_service;
use mandoline_agent::service::Service;
use mandoline_agent::state_policy::StoreUse;
use mandoline_cli_support::output::print_text;
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::yaml_file;
use mandoline_core::model::text::counted;
use mandoline_core::model::user_error::UserError;

use crate::authority::{Authority, DAY_SECONDS};
use crate::bundle::{Bundle, below};
use crate::entrance::{Entrance, routes};
use crate::files::{self, Readers, cannot};
use crate::host_files::HostFiles;
use crate::layout::{Layout, READY_PORT};
use crate::risks::{self, ClusterPlan};
use crate::roster::{Roster, ServiceRecord};
use crate::service_layout::ServiceLayout;
use crate::services::{self, HostedService};
use crate::store_url;

/// Writes a bundle of certificates and configuration for each host of your services
///
/// Each host gets a proxy and the servers of each service, and three hosts also get an assigner.
/// This command only writes files, and connects to no host. Copy each bundle to its host, and run
/// `mandoline install` there.
///
/// A service with a `Keyed<T>` or with the handlers of a hook needs the URL of its database in the
/// environment variable MANDOLINE_STORE, unless its file has `carry: true`.
///
/// The folder of --dir keeps the key of the certificate authority (CA), the hosts and the services,
/// so a later run only has to name what changes:
///   mandoline setup service.yaml 10.0.0.1 10.0.0.2 10.0.0.3
///   mandoline setup service.yaml 10.0.0.4                      # adds a host
///   mandoline setup service.yaml 10.0.0.5 --remove 10.0.0.2    # replaces one
///   mandoline setup service.yaml --renew
///   mandoline setup chat.yaml                                  # adds or changes a second service
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct SetupArgs {
    /// The service file, as for `mandoline dev --service`
    #[arg(value_name = "FILE")]
    service: PathBuf,
    /// The IP addresses at which the hosts reach each other
    #[arg(value_name = "HOST", value_delimiter = ',', value_parser = parse_host)]
    hosts: Vec<IpAddr>,
    /// Remove a host that you have shut down, and revoke its certificates
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_host)]
    remove: Vec<IpAddr>,
    /// Remove the service with this job from all hosts
    #[arg(long, value_name = "JOB", value_delimiter = ',')]
    remove_service: Vec<String>,
    /// Issue new certificates for all hosts, valid for five years
    #[arg(long)]
    renew: bool,
    /// Confirm a change that can lose state or fail requests, such as another key, port or store.
    /// Without this, the command lists such changes and writes nothing
    #[arg(long)]
    force: bool,
    /// Folder for the CA and the bundles
    #[arg(long, default_value = "cluster", value_name = "DIR")]
    dir: PathBuf,
}

impl SetupArgs {
    /// Writes the bundles, and prints which of them have changed.
    pub fn run(self) -> Result<ExitCode, UserError> {
        // Other line ends alone must not restart the gates.
        let text = yaml_file::read_text(&self.service)?.replace("\r\n", "\n");
        let given = Service::parse(&text, &self.service.display().to_string())?;
        let checked = given.check_job().and_then(|()| check_gate_service(&given));
        checked.map_err(|error| error.at(self.service.display()))?;
        let job = given.job.name.as_str();

        // Nothing is written before all checks have passed.
        let _lock = files::lock(&self.dir)?;
        let known = read_cluster(&self.dir)?;
        let is_new = known.is_none();
        let (authority, mut roster) = known.unwrap_or_else(|| {
            let authority = Authority::generate();
            let roster = Roster::new(&authority, job.to_owned());
            (authority, roster)
        });
        let old_services = self.known_services(&roster, job)?;
        let (old_assigners, old_hosts) = (roster.assigners(), roster.hosts.len());
        let services = self.change_services(&old_services, job, &text)?;
        let entrance = Entrance::of(&services)?;

        roster.services = services.iter().map(|service| service.record.clone()).collect();
        if self.renew {
            roster.forget_certificates();
        }
        roster.change_hosts(&authority, &self.hosts, &self.remove)?;
        roster.issue_missing(&authority, &Vec::from_iter(services.iter().map(|it| &it.layout)));

        let assigners = &roster.assigners();
        let after = ClusterPlan {
            services: &services,
            entrance: &entrance,
            assigners,
            hosts: roster.hosts.len(),
        };
        let old_entrance =
            (!old_services.is_empty()).then(|| Entrance::of(&old_services)).transpose()?;
        let before = old_entrance.as_ref().map(|entrance| ClusterPlan {
            services: &old_services,
            entrance,
            assigners: &old_assigners,
            hosts: old_hosts,
        });
        let warnings = risks::review(before.as_ref(), &after, self.force)?;

        self.write_folder(&roster, &services, is_new.then_some(&authority))?;
        let table = self.write_bundles(&roster, &entrance, &services)?;
        print_text(&format!("{table}\n{}", self.advice(&roster, &entrance, &services)));
        for warning in given.warning(&self.service).into_iter().chain(warnings) {
            eprintln!("warning: {warning}");
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the services from before this run, which has the file of `job`.
    fn known_services(&self, roster: &Roster, job: &str) -> Result<Vec<HostedService>, UserError> {
        let mut records = roster.services.clone();
        if records.is_empty() {
            records.extend(self.record_from_bundles(roster)?);
        }
        if records.is_empty() && roster.job != job {
            let dir = self.dir.display();
            return Err(UserError::new(format!(
                "{dir} lacks the file of its service {}",
                roster.job
            ))
            .try_this("run `mandoline setup` with that file first"));
        }
        let read = |record| {
            let hosted = HostedService::new(record)?;
            let store_url = self
                .known_store_url(&hosted)?
                .filter(|_| hosted.service.kind.store_use() != StoreUse::No);
            Ok(HostedService { store_url, ..hosted })
        };
        records.into_iter().map(read).collect()
    }

    /// Finds the service of a stored folder whose roster lists none, as 0.1.0 wrote it.
    fn record_from_bundles(&self, roster: &Roster) -> Result<Option<ServiceRecord>, UserError> {
        for host in &roster.hosts {
            let file = below(&self.bundle_folder(host.address), "/etc/mandoline/service.yaml");
            let Some(text) = files::read_text(&file)? else { continue };
            // That file may have been edited since, or be of another cluster.
            if Service::parse(&text, "").is_ok_and(|it| it.job.name.as_str() == roster.job) {
                return Ok(Some(ServiceRecord { number: 0, file: None, text }));
            }
        }
        Ok(None)
    }

    /// Returns the services after this run. Only that of `job` takes its store from the
    /// environment.
    fn change_services(
        &self,
        known: &[HostedService],
        job: &str,
        text: &str,
    ) -> Result<Vec<HostedService>, UserError> {
        let mut services = Vec::new();
        for record in services::change(known, job, &self.service, text, &self.remove_service)? {
            let mut hosted = HostedService::new(record)?;
            hosted.store_url = self.store_url(&hosted, hosted.job() == job)?;
            if let Some(old) = known.iter().find(|old| old.job() == hosted.job()) {
                check_is_same_service(old, &hosted)?;
            }
            services.push(hosted);
        }
        services::check_calls(&services)?;
        Ok(services)
    }

    /// Returns the URL for a service's tasks. If only a running server shows whether it needs one,
    /// the task refuses to start without it.
    fn store_url(
        &self,
        hosted: &HostedService,
        is_given: bool,
    ) -> Result<Option<String>, UserError> {
        let store_use = hosted.service.kind.store_use();
        if store_use == StoreUse::No {
            return Ok(None);
        }
        let known = self.known_store_url(hosted)?;
        let url = if is_given { store_url::choose(known)? } else { known };
        match (&url, store_use) {
            (None, StoreUse::Yes) if is_given => Err(store_url::missing()),
            (None, StoreUse::Yes) => {
                let file = hosted.store_file(&self.dir);
                let advice =
                    format!("restore it, or run this with the file of {} first", hosted.job());
                Err(UserError::new(format!("{} is missing", file.display())).try_this(advice))
            }
            _ => Ok(url),
        }
    }

    fn known_store_url(&self, service: &HostedService) -> Result<Option<String>, UserError> {
        let text = files::read_text(&service.store_file(&self.dir))?.unwrap_or_default();
        Ok(store_url::in_file_text(&text))
    }

    /// Writes all but the bundles. Only a new folder gets the CA's key.
    fn write_folder(
        &self,
        roster: &Roster,
        services: &[HostedService],
        new_authority: Option<&Authority>,
    ) -> Result<(), UserError> {
        let write = |name, text: &str| files::write(&self.dir.join(name), text, Readers::Nobody);
        if let Some(authority) = new_authority {
            write(".gitignore", "# This folder has private keys.\n*\n")?;
            write(KEY_FILE, &authority.key_pem())?;
        }
        files::write_record(&self.dir.join(ROSTER_FILE), roster)?;
        write("ca.pem", &roster.ca_certificate)?;
        write("operators.token", &format!("{}\n", roster.operator_token))?;
        for service in services {
            if let Some(url) = &service.store_url {
                files::write(
                    &service.store_file(&self.dir),
                    &store_url::file_text(url),
                    Readers::Nobody,
                )?;
            }
        }
        Ok(())
    }

    /// Writes the bundles, and returns a table of them.
    fn write_bundles(
        &self,
        roster: &Roster,
        entrance: &Entrance,
        services: &[HostedService],
    ) -> Result<TextTable, UserError> {
        let layout = &Layout {
            assigners: roster.assigners(),
            removed: roster.removed.clone(),
            port: entrance.port,
            certificates: entrance.certificates.clone(),
            oldest_service: services[0].layout.clone(),
            later_services: services[1..].iter().map(|service| service.layout.clone()).collect(),
        };
        let host_files = HostFiles { roster, layout, entrance, services };
        let mut table = TextTable::new(&["BUNDLE", "RUNS", "STATE"]);
        for host in &roster.hosts {
            let folder = self.bundle_folder(host.address);
            let if_written = if folder.exists() { "changed" } else { "new" };
            let texts = host_files.of(host);
            let bundle = Bundle::new(&roster.cluster, host.address, layout.clone(), texts);
            let state = if bundle.write(&folder)? { if_written } else { "unchanged" };
            table.row([folder.display().to_string(), parts(layout, host.address), state.into()]);
        }
        for host in &roster.removed {
            Bundle::remove(&self.bundle_folder(*host))?;
        }
        Ok(table)
    }

    /// scp would take a name with a colon for that of a host.
    fn bundle_folder(&self, host: IpAddr) -> PathBuf {
        self.dir.join(host.to_string().replace(':', "_"))
    }

    fn advice(&self, roster: &Roster, entrance: &Entrance, services: &[HostedService]) -> String {
        let dir = self.dir.display();
        let code: Vec<_> =
            services.iter().map(|it| it.layout.directory.to_string_lossy()).collect();
        let code = code.join(" and ");
        let port = entrance.describe();
        let inner_ports: String =
            services.iter().filter_map(|it| describe_ports(&it.layout)).collect();
        let certificates = match (roster.valid_until - now()) / DAY_SECONDS {
            days @ 1.. => format!("The certificates last for {days} days"),
            _ => "The certificates have expired, so run this with --renew".to_owned(),
        };
        format!(
            "\
Copy each new or changed bundle to its host, which needs your code in {code}.
Then run `sudo mandoline install BUNDLE` there, on one host after another, new hosts first.
Each host takes requests at {port}, and a load balancer's checks at :{READY_PORT}/readyz.
{inner_ports}{certificates}. Keep the folder {dir} safe: it has the CA's key.
"
        )
    }
}

/// Reads the cluster of a folder, unless the folder is empty.
fn read_cluster(dir: &Path) -> Result<Option<(Authority, Roster)>, UserError> {
    let Some(roster) = files::read_record::<Roster>(&dir.join(ROSTER_FILE))? else {
        if dir.read_dir().map_err(cannot("read", dir))?.next().is_none() {
            return Ok(None);
        }
        return Err(UserError::new(format!("{} has files, but no {ROSTER_FILE}", dir.display()))
            .try_this("restore that file. For a new cluster, give an empty --dir"));
    };
    let file = dir.join(KEY_FILE);
    let key = files::read_text(&file)?.and_then(|it| Authority::from_pem(&it));
    match key.filter(|key| key.fingerprint() == roster.cluster) {
        Some(authority) => Ok(Some((authority, roster))),
        None => Err(UserError::new(format!("{} is missing, or of another CA", file.display()))
            .because("the hosts would refuse the certificates of a new CA")
            .try_this("restore that file")),
    }
}

/// Refuses a copy of another service's file that has a route of its own, but still the same job.
fn check_is_same_service(old: &HostedService, new: &HostedService) -> Result<(), UserError> {
    match risks::replaced_file(old, new) {
        Some(other) if routes(old)? != routes(new)? => {
            Err(UserError::new(format!("the job {} belongs to the service of {other}", old.job()))
                .try_this(format!(
                    "give a second service another job. To change that one, edit {other}"
                )))
        }
        _ => Ok(()),
    }
}

fn parts(layout: &Layout, host: IpAddr) -> String {
    let assigner = if layout.assigners.contains(&host) { "assigner, " } else { "" };
    let servers = layout.services().map(|service| {
        let count = counted(service.servers.into(), "server");
        if layout.later_services.is_empty() { count } else { format!("{count} of {}", service.job) }
    });
    format!("{assigner}proxy, {}", servers.collect::<Vec<_>>().join(", "))
}

/// Returns a line about the ports of a service, unless they are those of the manual's first page.
fn describe_ports(service: &ServiceLayout) -> Option<String> {
    let ports: Vec<String> =
        service.tasks().flat_map(|it| it.ports()).map(|it| it.to_string()).collect();
    (service.is_linked || !service.is_first())
        .then(|| format!("The hosts call {} at port {}.\n", service.job, ports.join(", ")))
}

fn parse_host(text: &str) -> Result<IpAddr, &'static str> {
    if text.ends_with(".yaml") || text.ends_with(".yml") {
        return Err("give one service file in each run; the folder remembers the others");
    }
    let address = text.trim().trim_matches(['[', ']']).parse().map(|it: IpAddr| it.to_canonical());
    let address = address.ok().filter(|it| !it.is_unspecified() && !it.is_multicast());
    address.ok_or("give the host's IP address, without a port, such as 10.0.0.1")
}

const KEY_FILE: &str = "ca.key";
const ROSTER_FILE: &str = "cluster.json";
