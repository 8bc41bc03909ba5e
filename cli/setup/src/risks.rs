//! Reviews a run of `setup` before it writes anything.
//!
//! An unsafe setting is refused. A change that fails requests or loses state, if it is installed on
//! one host after another, needs `--force`. A setting that is probably not meant gets a warning.

use std::net::IpAddr;

use mandoline_agent::state_policy::StatePolicy;
use mandoline_core::model::user_error::UserError;
use mandoline_proxy::config::pattern::RoutePathPattern;

use crate::entrance::{Entrance, HTTPS_PORT, routes};
use crate::services::HostedService;
use crate::store_url::{is_same_database, is_same_user};

/// A cluster before or after a run of `setup`.
pub(crate) struct ClusterPlan<'a> {
    pub(crate) services: &'a [HostedService],
    pub(crate) entrance: &'a Entrance,
    pub(crate) assigners: &'a [IpAddr],
    pub(crate) hosts: usize,
}

/// Refuses a run that is unsafe, and otherwise returns its warnings. A new cluster has no `before`.
pub(crate) fn review(
    before: Option<&ClusterPlan<'_>>,
    after: &ClusterPlan<'_>,
    is_forced: bool,
) -> Result<Vec<String>, UserError> {
    // A folder may have unsafe settings already. Each run changes only one service, so the user
    // could never mend them all if they were refused.
    let known = before.map(unsafe_settings).unwrap_or_default();
    let mut warnings = Vec::new();
    for setting in unsafe_settings(after) {
        if !known.contains(&setting) {
            return Err(setting);
        }
        warnings.push(setting.line());
    }

    if let Some(before) = before {
        let harms = harmful_changes(before, after);
        if !harms.is_empty() && !is_forced {
            return Err(UserError::new(
                "this change can lose state or fail requests, so nothing was written",
            )
            .because(harms.join("\n  and: "))
            .try_this("if you mean it, run this again with --force, and follow these steps"));
        }
        warnings.extend(harms);
        // `--remove-service` has no other purpose, so it needs no confirmation.
        warnings.extend(removed_services(before, after).map(HostedService::job).map(|job| {
            format!(
                "the installs stop {job}, and the state in its memory is lost. Afterwards run `sudo mandoline job delete {job} --force` on one host"
            )
        }));
    }
    warnings.extend(doubtful_settings(after));
    Ok(warnings)
}

/// Returns an error for each setting that no cluster should have.
fn unsafe_settings(plan: &ClusterPlan<'_>) -> Vec<UserError> {
    let mut errors = Vec::new();
    if plan.entrance.port == HTTPS_PORT && plan.entrance.certificates.is_empty() {
        errors.push(
            UserError::new(format!("port {HTTPS_PORT} serves plain HTTP without a certificate"))
                .because("browsers expect TLS at that port, so they cannot connect")
                .try_this(
                    "add each_host.certificate, or end TLS at a load balancer and give another port",
                ),
        );
    }
    let has_https = !plan.entrance.certificates.is_empty() || !plan.entrance.trusted.is_empty();
    for hosted in plan.services.iter().filter(|_| !has_https) {
        if hosted.service.session_cookie.as_ref().is_some_and(|it| it.needs_https()) {
            errors.push(
                UserError::new(format!("the session_cookie of {} needs HTTPS", hosted.job()))
                    .because("browsers drop it over plain HTTP, so no session would last")
                    .try_this("add each_host.certificate, or name the load balancer that ends TLS in each_host.load_balancer"),
            );
        }
    }
    let stores: Vec<(&str, &str)> =
        plan.services.iter().filter_map(|it| Some((it.job(), it.store_url.as_deref()?))).collect();
    for (index, (job, url)) in stores.iter().enumerate() {
        for (other, _) in stores[..index].iter().filter(|(_, other)| is_same_user(url, other)) {
            errors.push(
                UserError::new(format!("{other} and {job} have the same database user"))
                    .because("each can read and change the other's state")
                    .try_this("give each a database and a user of its own, by MANDOLINE_STORE. If that variable is left over from another service, unset it"),
            );
        }
    }
    errors
}

/// Describes the settings that work, but are probably not meant.
fn doubtful_settings(plan: &ClusterPlan<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    for hosted in plan.services {
        let mut paths = routes(hosted).into_iter().flatten().filter_map(|route| route.path);
        if let Some(path) = paths.find(|it| matches!(it, RoutePathPattern::Exact(_))) {
            let job = hosted.job();
            warnings.push(format!(
                "{job} gets only the path {path} itself. For all paths below it, end it with /*"
            ));
        }
    }
    if plan.assigners.len() < 3 {
        let hosts: Vec<String> = plan.assigners.iter().map(IpAddr::to_string).collect();
        warnings.push(format!(
            "while {} is down, no key moves, and an exclusive job serves no request. Of three hosts, any one may fail",
            hosts.join(" or ")
        ));
    }
    warnings
}

/// Describes each change that can lose state or fail requests, with the steps that limit the harm.
fn harmful_changes(before: &ClusterPlan<'_>, after: &ClusterPlan<'_>) -> Vec<String> {
    let mut harms = Vec::new();
    let [old_port, new_port] = [before, after].map(|plan| plan.entrance.describe());
    if old_port != new_port {
        harms.push(format!(
            "after its install a host takes requests at {new_port}, and no longer at {old_port}. So take one host at a time out of the load balancer, install its bundle, and add it again with the new port"
        ));
    }
    if after.entrance.trusted.is_empty() && !before.entrance.trusted.is_empty() {
        harms.push(
            "the proxy no longer trusts a load balancer, so all servers see plain HTTP from its address. To keep it, give each_host.load_balancer to a service that stays".to_owned(),
        );
    }
    // A service's own change of its certificate is meant. But others may rely on one that leaves.
    for old in removed_services(before, after) {
        let certificate = old.service.each_host.as_ref().and_then(|it| it.certificate.as_ref());
        if let Some(lost) = certificate.filter(|it| !after.entrance.certificates.contains(it)) {
            harms.push(format!(
                "the proxy no longer has the certificate {}. If another service needs it, name it in that one's file",
                lost.chain.display()
            ));
        }
    }
    for old in before.services {
        let job = old.job();
        let Some(new) = after.services.iter().find(|new| new.job() == job) else { continue };
        harms.extend(harmful_changes_of_service(old, new));

        let restarts = old.record.text != new.record.text || before.assigners != after.assigners;
        if restarts && old.service.kind.policy().is_some_and(StatePolicy::keeps_sessions) {
            harms.push(format!(
                "each install restarts the servers of {job}, which waits for live sessions for only five minutes. To wait longer, first run `sudo mandoline task drain TASK --wait` for the tasks of that host"
            ));
        } else if restarts
            && old.service.kind.has_only_copy(old.store_url.is_some())
            && before.hosts == 1
            && old.layout.servers == 1
        {
            harms.push(format!(
                "the install restarts the only server of {job}, and its state is lost. Add a second server or host, and install that one first"
            ));
        }
    }
    harms
}

fn removed_services<'a>(
    before: &ClusterPlan<'a>,
    after: &ClusterPlan<'a>,
) -> impl Iterator<Item = &'a HostedService> + use<'a> {
    let staying = after.services;
    before.services.iter().filter(move |old| staying.iter().all(|it| it.job() != old.job()))
}

fn harmful_changes_of_service(old: &HostedService, new: &HostedService) -> Vec<String> {
    let job = old.job();
    let mut harms = Vec::new();
    if let Some(other) = replaced_file(old, new) {
        harms.push(format!(
            "this replaces the service of {other}, because both have the job {job}. For a second service, give the new file another job"
        ));
    }
    if routes(old)
        .into_iter()
        .flatten()
        .any(|route| !routes(new).is_ok_and(|it| it.contains(&route)))
    {
        harms.push(format!(
            "{job} loses a route, so those requests get 404 or reach another service. To move clients first, list the old host or path beside the new one"
        ));
    }
    if let (Some(tasks), None) = (old.service.job.local_disks, new.service.job.local_disks) {
        harms.push(format!(
            "{job} loses local_disks, so its keys would move away from their data. To keep it, add `local_disks: {tasks}` to the job. Otherwise run `sudo mandoline job remove-local-disks {job}` on one host before the installs"
        ));
    }
    if old.service.job.consistency != new.service.job.consistency {
        harms.push(format!(
            "the consistency of a job cannot change, so the installs would fail. First run `sudo systemctl stop {}` on all hosts, and `sudo mandoline job delete {job}` on one. The state in memory is lost",
            old.layout.units()
        ));
    } else if let Some((change, harm)) = breaking_change(old, new) {
        let store_step = match (&old.store_url, &new.store_url) {
            (Some(old), Some(new)) if is_same_database(old, new) => String::new(),
            (Some(_), _) => format!(" and `sudo mandoline store remove {job}` on one"),
            (None, _) => String::new(),
        };
        harms.push(format!(
            "{change} for {job}, and {harm}. First run `sudo systemctl stop {}` on all hosts{store_step}, and only then install the bundles. State that is only in memory is lost",
            old.layout.units()
        ));
    }
    harms
}

/// Returns the name of the old file, if another file with another text has the same job.
pub(crate) fn replaced_file(old: &HostedService, new: &HostedService) -> Option<String> {
    let old_file = old.record.file.as_ref()?;
    let paths = [old_file, new.record.file.as_ref()?].map(|file| file.canonicalize().ok());
    // A file that is gone was renamed.
    let is_other = paths[0].is_some() && paths[0] != paths[1];
    (is_other && old.record.text != new.record.text).then(|| old_file.display().to_string())
}

/// Returns a change after which old and new tasks cannot work together, with the reason.
fn breaking_change(
    old: &HostedService,
    new: &HostedService,
) -> Option<(&'static str, &'static str)> {
    let carries = |hosted: &HostedService| {
        hosted.service.kind.policy().map(|policy| policy.carries() || hosted.store_url.is_some())
    };
    let urls = old.store_url.as_deref().zip(new.store_url.as_deref());
    Some(if old.service.key() != new.service.key() {
        ("the key changes", "hosts with different keys refuse each other's requests")
    } else if old.service.kind.is_linked() != new.service.kind.is_linked() {
        ("`linked` changes", "state cannot move between gates and linked programs")
    } else if old.store_url.is_some() && new.store_url.is_none() {
        ("the store is turned off", "the new tasks do not load what it has saved")
    } else if urls.is_some_and(|(old, new)| !is_same_database(old, new)) {
        ("the store's database changes", "no key moves between tasks with different databases")
    } else if carries(old) != carries(new) {
        ("`carry` changes", "state moves only between gates that both have that setting")
    } else {
        return None;
    })
}
