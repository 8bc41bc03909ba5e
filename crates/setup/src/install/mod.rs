//! The command `mandoline install`.

mod system;
mod installation;
mod checks;
mod cluster;
mod start;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::output::print_text;
use mandoline_cli_support::{job_file, ports};
use mandoline_config_values::yaml_file;
use mandoline_core::user_error::UserError;
use rustix::fs::Mode;

use crate::bundle::{Bundle, Manifest};
use crate::files::{self, Readers};
use crate::install::checks::{check_host, check_unused};
use crate::install::installation::Installation;
use crate::install::start::{HostState, Starter};
use crate::install::system::{create_users, readers_of, systemctl};
use crate::layout::{ASSIGNER_UNIT, JOB_FILE, VARIABLES_FILE};

/// Installs this host's bundle of `mandoline setup`, and starts its units
///
/// It creates the users, puts the files into /etc, joins the cluster, and creates the job. With a
/// changed bundle it restarts only the units that need it. Files that you have edited stay.
///
/// It exits with 0 once the host serves, or waits only for hosts that are not installed yet. It
/// exits with 1 if the files are in place, but the host does not work. Running it again is safe.
///
/// Example: sudo mandoline install 10.0.0.1
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// The bundle's folder
    bundle: PathBuf,
}

impl InstallArgs {
    /// Installs the bundle, and waits until the host serves.
    pub async fn run(self) -> Result<ExitCode, UserError> {
        let bundle = Bundle::read(&self.bundle)?;
        let Manifest { host, layout, .. } = &bundle.manifest;
        check_host(&bundle.manifest)?;
        // The users of the units have to enter our folders.
        rustix::process::umask(Mode::WGRP | Mode::WOTH);
        let _lock = files::lock(Path::new("/etc/mandoline"))?;
        let installation = install_files(&bundle)?;

        let job = job_file::parse(&yaml_file::read_text(Path::new(JOB_FILE))?, JOB_FILE)?;
        match Starter::new(&installation)?.run(&job).await {
            Ok(HostState::Serving) => {
                installation.finish(Path::new("/"))?;
                print_text(&format!("{host} serves {} at port {}\n", layout.job, layout.port));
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

fn install_files(bundle: &Bundle) -> Result<Installation, UserError> {
    let root = Path::new("/");
    let Manifest { host, layout, .. } = &bundle.manifest;
    let before = Installation::read(root)?;
    match &before {
        Some(before) => before.check_successor(&bundle.manifest)?,
        None => check_unused(&bundle.manifest)?,
    }
    let old_layout = before.as_ref().map(|it| &it.manifest.layout);
    if old_layout.is_none_or(|old| old.port != layout.port) {
        ports::bind(layout.listen(*host), "requests", "each_host.port")?;
    }

    let old_gates = old_layout.into_iter().flat_map(|old| old.gates().skip(layout.servers.into()));
    let mut old_units: Vec<String> = old_gates.map(|gate| gate.unit).collect();
    let had_assigner = old_layout.is_some_and(|old| old.assigners.contains(host));
    if had_assigner && !layout.assigners.contains(host) {
        old_units.push(ASSIGNER_UNIT.to_owned());
    }
    for unit in old_units {
        print_text(&format!("stopping {unit}\n"));
        systemctl(&["disable", "--now", &unit])?;
    }

    create_users()?;
    // An editor would create it for all to read.
    if !Path::new(VARIABLES_FILE).exists() {
        files::write(Path::new(VARIABLES_FILE), "", Readers::Nobody)?;
    }
    Installation::place(root, bundle, before, readers_of)
}
