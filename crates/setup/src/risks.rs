//! Warnings of `setup`: about changes that fail requests or lose state if they are installed on one
//! host after another, and about settings that are probably not meant. Each says what to do.

use std::net::IpAddr;

use mandoline_agent::service::Service;
use mandoline_agent::state_policy::StatePolicy;
use mandoline_proxy::config::pattern::RoutePathPattern;

use crate::entrance::{Entrance, HTTPS_PORT, routes};
use crate::services::HostedService;

/// A cluster before or after a run of `setup`.
pub(crate) struct ClusterPlan<'a> {
    pub(crate) services: &'a [HostedService],
    pub(crate) entrance: &'a Entrance,
    pub(crate) assigners: &'a [IpAddr],
    pub(crate) hosts: usize,
}

/// Returns the warnings about a cluster as it is.
pub(crate) fn of_settings(plan: &ClusterPlan<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    if plan.entrance.port == HTTPS_PORT && plan.entrance.certificates.is_empty() {
        warnings.push(format!(
            "port {HTTPS_PORT} serves plain HTTP without TLS, so browsers cannot connect. Add each_host.certificate, or end TLS at a load balancer and give another port"
        ));
    }
    for hosted in plan.services {
        let mut paths = routes(hosted).into_iter().flatten().filter_map(|route| route.path);
        if let Some(path) = paths.find(|it| matches!(it, RoutePathPattern::Exact(_))) {
            let job = hosted.job();
            warnings.push(format!(
                "{job} gets only the path {path} itself. For all paths below it, end it with /*"
            ));
        }
    }
    for (index, later) in plan.services.iter().enumerate().filter(|it| it.1.store_url.is_some()) {
        if let Some(other) =
            plan.services[..index].iter().find(|it| it.store_url == later.store_url)
        {
            warnings.push(format!(
                "{} and {} have the same database URL, so each can read the other's state. To keep them apart, give each a database and a user of its own",
                other.job(),
                later.job()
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

/// Returns the warnings about a change.
pub(crate) fn of_change(before: &ClusterPlan<'_>, after: &ClusterPlan<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    let [old_port, new_port] = [before, after].map(|plan| plan.entrance.describe());
    if old_port != new_port {
        warnings.push(format!(
            "after its install a host takes requests at {new_port}, and no longer at {old_port}. So take one host at a time out of the load balancer, install its bundle, and add it again with the new port"
        ));
    }
    if after.entrance.trusted.is_empty() && !before.entrance.trusted.is_empty() {
        warnings.push(
            "the proxy no longer trusts a load balancer, so all servers see plain HTTP from its address. To keep it, give each_host.load_balancer to a service that stays".to_owned(),
        );
    }
    // A service's own change of its certificate is meant. But others may rely on one that leaves.
    let removed =
        before.services.iter().filter(|old| after.services.iter().all(|it| it.job() != old.job()));
    for old in removed {
        let certificate = old.service.each_host.as_ref().and_then(|it| it.certificate.as_ref());
        if let Some(lost) = certificate.filter(|it| !after.entrance.certificates.contains(it)) {
            warnings.push(format!(
                "the proxy no longer has the certificate {}. If another service needs it, name it in that one's file",
                lost.chain.display()
            ));
        }
    }
    for old in before.services {
        let job = old.job();
        let Some(new) = after.services.iter().find(|new| new.job() == job) else {
            warnings.push(format!(
                "the installs stop {job}, and the state in its memory is lost. Afterwards run `sudo mandoline job delete {job} --force` on one host"
            ));
            continue;
        };
        warnings.extend(of_service(old, new));

        let restarts = old.record.text != new.record.text || before.assigners != after.assigners;
        if restarts && old.service.kind.policy().is_some_and(StatePolicy::keeps_sessions) {
            warnings.push(format!(
                "each install restarts the servers of {job}, which waits for live sessions for only five minutes. To wait longer, first run `sudo mandoline task drain TASK --wait` for the tasks of that host"
            ));
        } else if restarts
            && old.service.kind.has_only_copy()
            && before.hosts == 1
            && old.layout.servers == 1
        {
            warnings.push(format!(
                "the install restarts the only server of {job}, and its state is lost. Add a second server or host, and install that one first"
            ));
        }
    }
    warnings
}

fn of_service(old: &HostedService, new: &HostedService) -> Vec<String> {
    let job = old.job();
    let mut warnings = Vec::new();
    if let Some(other) = replaced_file(old, new) {
        warnings.push(format!(
            "this replaces the service of {other}, because both have the job {job}. For a second service, run this again with {other}, and then give the new one another job"
        ));
    }
    if routes(old)
        .into_iter()
        .flatten()
        .any(|route| !routes(new).is_ok_and(|it| it.contains(&route)))
    {
        warnings.push(format!(
            "{job} loses a route, so those requests get 404 or reach another service. To move clients first, list the old host or path beside the new one"
        ));
    }
    if old.service.job.consistency != new.service.job.consistency {
        warnings.push(format!(
            "the consistency of a job cannot change, so the installs would fail. First run `sudo systemctl stop {}` on all hosts, and `sudo mandoline job delete {job}` on one. The state in memory is lost",
            old.layout.units()
        ));
    } else if let Some((change, harm)) = breaking_change(old, new) {
        warnings.push(format!(
            "{change} for {job}, and {harm}. First run `sudo systemctl stop {}` on all hosts, and only then install the bundles. State that is only in memory is lost",
            old.layout.units()
        ));
    }
    warnings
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
    let carries = |service: &Service| service.kind.policy().map(StatePolicy::carries);
    Some(if old.service.key() != new.service.key() {
        ("the key changes", "hosts with different keys refuse each other's requests")
    } else if old.service.kind.is_linked() != new.service.kind.is_linked() {
        ("`linked` changes", "state cannot move between gates and linked programs")
    } else if old.store_url.is_some() && new.store_url.is_none() {
        ("the store is turned off", "the new tasks do not load what it has saved")
    } else if old.store_url.is_some() && !is_same_database(old, new) {
        ("the store's database changes", "no key moves between tasks with different databases")
    } else if carries(&old.service) != carries(&new.service) {
        ("`carry` changes", "state moves only between gates that both have that setting")
    } else {
        return None;
    })
}

/// Returns true if two URLs differ only in the user, the password or the options.
fn is_same_database(old: &HostedService, new: &HostedService) -> bool {
    let [old, new] = [old, new].map(|service| {
        let url = service.store_url.as_deref()?;
        url.split('?').next()?.rsplit('@').next()?.rsplit("://").next()
    });
    old == new
}
