//! The services of a cluster. Each run of `setup` gets the file of one, and the roster has the
//! rest.

use std::path::{Path, PathBuf};

use mandoline_agent::service::Service;
use mandoline_core::model::user_error::UserError;

use crate::roster::ServiceRecord;
use crate::service_layout::{SERVICES_MAX, ServiceLayout};

/// A service with its place on the hosts.
pub(crate) struct HostedService {
    pub(crate) record: ServiceRecord,
    pub(crate) service: Service,
    pub(crate) layout: ServiceLayout,
    /// The URL of its store, if it has one.
    pub(crate) store_url: Option<String>,
}

impl HostedService {
    /// Reads and checks a record. The caller adds the store's URL.
    pub(crate) fn new(record: ServiceRecord) -> Result<Self, UserError> {
        let name = record.file.as_deref().unwrap_or_else(|| Path::new("the first service's file"));
        let name = name.display().to_string();
        let service = Service::parse(&record.text, &name)?;
        let layout = ServiceLayout::of(&service, record.number).map_err(|error| error.at(name))?;
        Ok(Self { record, service, layout, store_url: None })
    }

    pub(crate) fn job(&self) -> &str {
        &self.layout.job
    }

    /// Returns the file with the URL of its store in the operator's folder.
    pub(crate) fn store_file(&self, folder: &Path) -> PathBuf {
        if self.layout.is_first() {
            return folder.join("store.env");
        }
        folder.join(format!("store-{}.env", self.job()))
    }
}

/// Returns the records after `file` has added or changed the service of `job`, and `removed` have
/// left. The oldest service stays first.
pub(crate) fn change(
    known: &[HostedService],
    job: &str,
    file: &Path,
    text: &str,
    removed: &[String],
) -> Result<Vec<ServiceRecord>, UserError> {
    if removed.iter().any(|it| it == job) {
        return Err(UserError::new(format!(
            "{} is the service that is to be removed",
            file.display()
        ))
        .try_this(
            "give the file of a service that stays. To remove the last one, uninstall Mandoline",
        ));
    }
    if let Some(unknown) = removed.iter().find(|job| known.iter().all(|it| it.job() != *job)) {
        let jobs: Vec<&str> = known.iter().map(HostedService::job).collect();
        return Err(UserError::new(format!("the cluster has no service {unknown}"))
            .because(format!("its services are: {}", jobs.join(", "))));
    }

    // The next run may be in another directory.
    let file = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let given = |number| ServiceRecord { number, file: Some(file.clone()), text: text.to_owned() };
    let staying = known.iter().filter(|it| !removed.contains(&it.layout.job));
    let mut records: Vec<ServiceRecord> = staying
        .map(|it| if it.job() == job { given(it.record.number) } else { it.record.clone() })
        .collect();
    if known.iter().all(|it| it.job() != job) {
        records.push(given(free_number(known)?));
    }
    Ok(records)
}

/// Fails if a service may call one that the cluster lacks. That is likely a typo, and a later
/// service of this name would get a caller that nobody has chosen.
pub(crate) fn check_calls(services: &[HostedService]) -> Result<(), UserError> {
    let jobs: Vec<&str> = services.iter().map(HostedService::job).collect();
    for caller in services {
        if let Some(unknown) = caller.service.calls.iter().find(|it| !jobs.contains(&it.as_str())) {
            let caller = caller.job();
            return Err(UserError::new(format!(
                "{caller} calls {unknown}, but the cluster would have no such service"
            ))
            .because(format!("its services would be: {}", jobs.join(", ")))
            .try_this(format!(
                "set {unknown} up first, or take it out of `calls` and run setup with the file of {caller}"
            )));
        }
    }
    Ok(())
}

/// No later service gets 0, because it would inherit the first one's user and secrets.
fn free_number(known: &[HostedService]) -> Result<u16, UserError> {
    if known.is_empty() {
        return Ok(0);
    }
    let free = (1..SERVICES_MAX).find(|number| known.iter().all(|it| it.record.number != *number));
    free.ok_or_else(|| {
        UserError::new(format!("the hosts have no ports for more than {SERVICES_MAX} services"))
            .try_this("give the service other hosts and another --dir")
    })
}
