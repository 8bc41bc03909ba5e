//! Jobs whose tasks are parts of Mandoline itself. The leader creates one when its first task
//! registers.

use crate::model::name::{JobName, NAME_MAX_BYTES};
use crate::model::spec::{JobSpec, Ratio};

/// The job of proxies that share limits. Its keys are the clients of limits.
pub const LIMITS_JOB: &str = "mandoline-limits";

/// Returns the job of the proxies in a region.
pub fn limits_job(region: Option<&str>) -> JobName {
    let name = match region {
        None => LIMITS_JOB.to_owned(),
        Some(region) => format!("{LIMITS_JOB}.{}", region.replace('/', ".")),
    };
    let end = name.len().min(NAME_MAX_BYTES);
    JobName::new(&name[..end]).expect("a region has the characters of a name")
}

/// Returns the spec of an internal job. Returns `None` for a job of users.
pub fn internal_spec(job: &JobName) -> Option<JobSpec> {
    let region = job.as_str().strip_prefix(LIMITS_JOB)?;
    (region.is_empty() || region.starts_with('.')).then(|| JobSpec {
        // The keys have no state to save, so they always move at once.
        brake: Ratio::percent(100),
        confine_after: 0,
        ..JobSpec::new(job.clone())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_region_has_a_job_of_its_own() {
        assert_eq!(limits_job(None).as_str(), LIMITS_JOB);
        let long = "r".repeat(63);
        for region in ["eu", "eu/west-1", &long] {
            let job = limits_job(Some(region));
            assert!(internal_spec(&job).unwrap().check().is_ok(), "{job}");
        }
        assert!(internal_spec(&"mandoline-limitless".parse().unwrap()).is_none());
    }
}
