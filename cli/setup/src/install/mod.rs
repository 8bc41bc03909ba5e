//! The command `mandoline install`.

mod system;
mod installation;
mod certificates;
mod cluster;
mod checks;
mod start;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::output::print_text;
use mandoline_cli_support::ports;
use mandoline_core::model::user_error::UserError;
use rustix::fs::Mode;

use crate::bundle::{Bundle, Manifest};
use crate::entrance::describe_port;
use crate::files::{self, Readers};
use crate::install::checks::{check_host, check_linked_services, check_new_ports, check_unused};
use crate::install::installation::Installation;
use crate::install::start::{HostState, Starter};
use crate::install::system::{create_users, readers_of, systemctl};
use crate::layout::{ASSIGNER_UNIT, CERTIFICATE_TIMER, Layout};

/// Installs a bundle from `mandoline setup` on this host, and starts its units
///
/// The command creates the system users, puts the files into /etc, joins the cluster, and creates
/// the jobs. If you install a changed bundle, it restarts only the systemd units that need it. It
/// keeps files that you have edited.
///
/// It exits with 0 once the host serves requests, or is only waiting for hosts that are not
/// installed yet. It exits with 1 if the files are in place but the host does not work. Running it
/// again is safe.
///
/// Example: sudo mandoline install 10.0.0.1
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// The bundle's folder
    #[arg(required_unless_present = "certificates")]
    bundle: Option<PathBuf>,
    /// Only copy renewed public certificates to the proxy. A systemd timer runs this every minute
    #[arg(long, conflicts_with = "bundle")]
    certificates: bool,
}

impl InstallArgs {
    /// Installs the bundle, and waits until the host serves.
    pub async fn run(self) -> Result<ExitCode, UserError> {
        // The users of the units have to enter our folders.
        rustix::process::umask(Mode::WGRP | Mode::WOTH);
        let Some(folder) = &self.bundle else { return copy_certificates() };
        let bundle = Bundle::read(folder)?;
        check_host(&bundle.manifest)?;
        certificates::check_hosts(&bundle)?;
        let _lock = files::lock(Path::new("/etc/mandoline"))?;
        check_linked_services(&bundle).await?;
        let installation = install_files(&bundle)?;

        let host = bundle.manifest.host;
        match Starter::new(&installation)?.run().await {
            Ok(HostState::Running(services)) => {
                installation.finish(Path::new("/"))?;
                let layout = &bundle.manifest.layout;
                certificates::remove_unused(layout)?;
                let port = describe_port(layout.port, layout.has_https());
                for (service, missing_hosts) in layout.services().zip(services) {
                    let job = &service.job;
                    print_text(&match missing_hosts.join(" and ") {
                        hosts if hosts.is_empty() => format!("{host} serves {job} at {port}\n"),
                        hosts => {
                            format!("{host} has {job}, which waits for the install on {hosts}\n")
                        }
                    });
                }
            }
            Ok(HostState::WaitingFor(hosts)) => {
                let hosts = hosts.join(" and ");
                print_text(&format!("{host} is installed, and waits for the install on {hosts}\n"));
            }
            Err(failure) => {
                eprintln!("{failure}");
                return Ok(ExitCode::FAILURE);
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn copy_certificates() -> Result<ExitCode, UserError> {
    let installation = Installation::read(Path::new("/"))?;
    let installation = installation.ok_or_else(|| {
        UserError::new("this host has no bundle").try_this("run `sudo mandoline install BUNDLE`")
    })?;
    certificates::copy_all(&installation.manifest.layout).map(|()| ExitCode::SUCCESS)
}

fn install_files(bundle: &Bundle) -> Result<Installation, UserError> {
    let root = Path::new("/");
    let Manifest { host, layout, .. } = &bundle.manifest;
    let before = Installation::read(root)?;
    match &before {
        Some(before) => {
            before.check_successor(&bundle.manifest)?;
            check_new_ports(*host, &before.manifest.layout, layout)?;
        }
        None => check_unused(&bundle.manifest)?,
    }
    let old_layout = before.as_ref().map(|it| &it.manifest.layout);
    if old_layout.is_none_or(|old| old.port != layout.port) {
        ports::bind(layout.listen(*host), "requests", "each_host.port")?;
    }

    for unit in old_layout.map(|old| units_to_stop(*host, old, layout)).unwrap_or_default() {
        print_text(&format!("stopping {unit}\n"));
        systemctl(&["disable", "--now", &unit])?;
    }

    create_users(layout)?;
    for file in layout.services().map(|service| PathBuf::from(service.variables_file())) {
        // An editor would create it for all to read.
        if !file.exists() {
            files::write(&file, "", Readers::Nobody)?;
        }
    }
    // The proxy needs the copies as soon as its file names them.
    if let Err(error) = certificates::copy_all(layout) {
        if !layout.certificates.iter().all(certificates::has_copy) {
            return Err(error);
        }
        eprintln!("warning: {}; it keeps the one that it has", error.line());
    }
    Installation::place(root, bundle, before, |path| readers_of(layout, path))
}

/// Returns the units that a host has run so far, and that its new layout lacks.
fn units_to_stop(host: IpAddr, old: &Layout, new: &Layout) -> Vec<String> {
    let units = |layout: &Layout| {
        let assigner = layout.assigners.contains(&host).then_some(ASSIGNER_UNIT);
        let timer = layout.has_https().then_some(CERTIFICATE_TIMER);
        let shared = assigner.into_iter().chain(timer).map(str::to_owned);
        layout.tasks().map(|task| task.unit).chain(shared).collect::<Vec<_>>()
    };
    let staying = units(new);
    units(old).into_iter().filter(|unit| !staying.contains(unit)).collect()
}
