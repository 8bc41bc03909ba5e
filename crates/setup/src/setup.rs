//! The command `mandoline setup`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use mandoline_access::certificate::now;
use mandoline_agent::service::Service;
use mandoline_cli_support::output::print_text;
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::yaml_file;
use mandoline_core::user_error::UserError;

use crate::authority::{Authority, DAY_SECONDS};
use crate::bundle::Bundle;
use crate::files::{self, Readers, cannot};
use crate::host_files::HostFiles;
use crate::layout::{Layout, READY_PORT};
use crate::roster::Roster;
use crate::store_url;

/// Writes a bundle of certificates and configuration for each host of a service
///
/// Each host gets a proxy and your server behind a gate, and three hosts also get an assigner. Copy
/// a host's bundle there, and run `mandoline install` on it. This command calls no host.
///
/// A service with `store: true` needs the URL of its database in the variable MANDOLINE_STORE.
///
/// The folder of --dir keeps the CA's key and the list of hosts, so a later run only names changes:
///   mandoline setup service.yaml 10.0.0.1 10.0.0.2 10.0.0.3
///   mandoline setup service.yaml 10.0.0.4                      # adds a host
///   mandoline setup service.yaml 10.0.0.5 --remove 10.0.0.2    # replaces one
///   mandoline setup service.yaml --renew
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
    /// Issue all certificates anew, for five years
    #[arg(long)]
    renew: bool,
    /// Folder for the CA and the bundles
    #[arg(long, default_value = "cluster", value_name = "DIR")]
    dir: PathBuf,
}

impl SetupArgs {
    /// Writes the bundles, and prints which of them have changed.
    pub fn run(self) -> Result<ExitCode, UserError> {
        let name = self.service.display().to_string();
        // Other line ends alone must not restart the gates.
        let service_text = &yaml_file::read_text(&self.service)?.replace("\r\n", "\n");
        let service = &Service::parse(service_text, &name)?;
        service.check_gated("setup").map_err(|error| error.at(&name))?;
        let layout = Layout::of(service).map_err(|error| error.at(&name))?;

        let _lock = files::lock(&self.dir)?;
        let store_url = service.store.then(|| self.choose_store_url()).transpose()?;
        let store_url = store_url.as_deref();
        let roster = &self.change_roster(&layout.job)?;
        if let Some(url) = store_url {
            files::write(&self.dir.join(STORE_FILE), &store_url::file_text(url), Readers::Nobody)?;
        }
        let layout =
            &Layout { assigners: roster.assigners(), removed: roster.removed.clone(), ..layout };
        let host_files = HostFiles { roster, layout, service, service_text, store_url };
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
        print_text(&format!("{table}\n{}", self.advice(roster, layout)));
        if let Some(warning) = service.warning(&self.service) {
            eprintln!("warning: {warning}");
        }
        warn_of_plain_https_port(layout);
        warn_of_few_assigners(layout);
        Ok(ExitCode::SUCCESS)
    }

    fn choose_store_url(&self) -> Result<String, UserError> {
        let text = files::read(&self.dir.join(STORE_FILE))?.unwrap_or_default();
        store_url::choose(store_url::in_file_text(&String::from_utf8_lossy(&text)))
    }

    /// Applies the options to the folder's roster, or to a new one. A refusal writes no file.
    fn change_roster(&self, job: &str) -> Result<Roster, UserError> {
        let known = read_cluster(&self.dir)?;
        let is_new = known.is_none();
        let (authority, mut roster) = known.unwrap_or_else(|| {
            let authority = Authority::generate();
            let roster = Roster::new(&authority, job.to_owned());
            (authority, roster)
        });
        if roster.job != job {
            let dir = self.dir.display();
            return Err(UserError::new(format!("{dir} is the cluster of the job {}", roster.job))
                .try_this(format!("keep that name, or give {job} other hosts and another --dir")));
        }
        if self.renew {
            roster.forget_certificates();
        }
        roster.change(&authority, &self.hosts, &self.remove)?;

        let write = |name, text: &str| files::write(&self.dir.join(name), text, Readers::Nobody);
        if is_new {
            write(".gitignore", "# This folder has private keys.\n*\n")?;
            write(KEY_FILE, &authority.key_pem())?;
        }
        files::write_record(&self.dir.join(ROSTER_FILE), &roster)?;
        write("ca.pem", &roster.ca_certificate)?;
        write("operators.token", &format!("{}\n", roster.operator_token))?;
        Ok(roster)
    }

    /// scp would take a name with a colon for that of a host.
    fn bundle_folder(&self, host: IpAddr) -> PathBuf {
        self.dir.join(host.to_string().replace(':', "_"))
    }

    fn advice(&self, roster: &Roster, layout: &Layout) -> String {
        let dir = self.dir.display();
        let code = layout.directory.display();
        let port = layout.port;
        let certificates = match (roster.valid_until - now()) / DAY_SECONDS {
            days @ 1.. => format!("The certificates last for {days} days"),
            _ => "The certificates have run out, so run this with --renew".to_owned(),
        };
        format!(
            "\
Copy each new or changed bundle to its host, which needs your code in {code}.
Then run `sudo mandoline install BUNDLE` there, on one host after another, new hosts first.
Each host takes requests at port {port}, and a load balancer's checks at :{READY_PORT}/readyz.
{certificates}. Keep the folder {dir} safe: it has the CA's key.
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
    let key = files::read(&file)?.and_then(|it| Authority::from_pem(&String::from_utf8_lossy(&it)));
    match key.filter(|key| key.fingerprint() == roster.cluster) {
        Some(authority) => Ok(Some((authority, roster))),
        None => Err(UserError::new(format!("{} is missing, or of another CA", file.display()))
            .because("the hosts would refuse the certificates of a new CA")
            .try_this("restore that file")),
    }
}

fn parts(layout: &Layout, host: IpAddr) -> String {
    let assigner = if layout.assigners.contains(&host) { "assigner, " } else { "" };
    let plural = if layout.servers == 1 { "" } else { "s" };
    format!("{assigner}proxy, {} server{plural}", layout.servers)
}

fn warn_of_plain_https_port(layout: &Layout) {
    if layout.port == HTTPS_PORT {
        eprintln!(
            "warning: port {HTTPS_PORT} serves plain HTTP without TLS, so browsers cannot connect. End TLS at a load balancer, and give another port"
        );
    }
}

fn warn_of_few_assigners(layout: &Layout) {
    if layout.assigners.len() < 3 {
        let hosts: Vec<String> = layout.assigners.iter().map(IpAddr::to_string).collect();
        eprintln!(
            "warning: while {} is down, no key moves, and an exclusive job serves no request. Of three hosts, any one may fail",
            hosts.join(" or ")
        );
    }
}

fn parse_host(text: &str) -> Result<IpAddr, &'static str> {
    let address = text.trim().trim_matches(['[', ']']).parse().map(|it: IpAddr| it.to_canonical());
    let address = address.ok().filter(|it| !it.is_unspecified() && !it.is_multicast());
    address.ok_or("give the host's IP address, without a port, such as 10.0.0.1")
}

const HTTPS_PORT: u16 = 443;
const KEY_FILE: &str = "ca.key";
const ROSTER_FILE: &str = "cluster.json";
const STORE_FILE: &str = "store.env";
