//! The host's own tools, for users and units.

use std::process::{Command, Stdio};

use mandoline_core::model::user_error::UserError;

use crate::files::Readers;
use crate::layout::{Layout, Role};
use crate::service_layout::ServiceLayout;

/// Creates the users that are missing. The home of each is its unit's state directory.
pub(super) fn create_users(layout: &Layout) -> Result<(), UserError> {
    let shared = Role::SHARED.into_iter().filter_map(Role::user);
    for user in shared.chain(layout.services().map(ServiceLayout::user)) {
        run("systemd-sysusers", &["--inline", &format!("u {user} - - /var/lib/{user}")])?;
    }
    Ok(())
}

/// Returns who may read a file of a bundle. Only root may change one.
pub(super) fn readers_of(layout: &Layout, path: &str) -> Result<Readers, UserError> {
    if layout.services().any(|service| service.store_file() == path) {
        return Ok(Readers::Nobody);
    }
    if let Some(service) = layout.services().find(|service| service.credentials_file() == path) {
        return group_of(&service.user());
    }
    match Role::SHARED.into_iter().find(|role| role.credentials_file() == path) {
        Some(role) => readers_in(role),
        None => Ok(Readers::Everybody),
    }
}

/// Returns the readers of a file that is only for one role.
pub(super) fn readers_in(role: Role) -> Result<Readers, UserError> {
    role.user().map_or(Ok(Readers::Nobody), |user| group_of(&user))
}

fn group_of(user: &str) -> Result<Readers, UserError> {
    let group = run("id", &["-g", user])?.trim().parse();
    group.map(Readers::Group).map_err(|_| UserError::new(format!("{user} has no group")))
}

pub(super) fn systemctl(args: &[&str]) -> Result<String, UserError> {
    run("systemctl", args)
}

pub(super) fn is_active(unit: &str) -> bool {
    systemctl(&["is-active", unit]).is_ok()
}

/// Returns how often systemd has started a unit again, because its process had ended.
pub(super) fn restarts(unit: &str) -> u32 {
    let shown = systemctl(&["show", "--value", "--property=NRestarts", unit]);
    shown.unwrap_or_default().trim().parse().unwrap_or_default()
}

/// Returns the end of a unit's log: enough for a stack trace and the lines of a restart.
pub(super) fn last_lines(unit: &str) -> String {
    run("journalctl", &["--output=cat", "--lines=40", "--unit", unit]).unwrap_or_default()
}

fn run(program: &str, args: &[&str]) -> Result<String, UserError> {
    let failure = || UserError::new(format!("`{program} {}` has failed", args.join(" ")));
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failure().because(error))?;
    if !output.status.success() {
        return Err(failure().because(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
