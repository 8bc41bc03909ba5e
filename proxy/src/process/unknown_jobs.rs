//! Warns the operator about jobs that no assigner knows, because the proxy refuses their requests.

use std::time::Duration;

use mandoline::Clerk;
use mandoline_core::model::user_error::UserError;
use tokio::time::sleep;

use crate::no_assignment::NoAssignment;

/// Time for the assigners to answer before the proxy prints a warning. Usually they answer within
/// milliseconds.
const WARNING_DELAY: Duration = Duration::from_secs(1);

/// Prints a warning for each job without an assignment shortly after the start.
pub(crate) async fn report_unknown_jobs(clerks: Vec<Clerk>) {
    sleep(WARNING_DELAY).await;
    for missing in clerks.iter().filter_map(NoAssignment::of) {
        eprintln!("{}", explain(&missing));
    }
}

fn explain(missing: &NoAssignment) -> UserError {
    match missing {
        NoAssignment::NoJob(job) => {
            UserError::new(format!("there is no job {job}: `mandoline job apply` makes one"))
                .because("requests for it get 503 until then")
                .try_this(format!(
                    "echo 'name: {job}' | mandoline job apply -, or give another --job (`mandoline job list` shows all jobs)"
                ))
        }
        NoAssignment::NoAnswer(why) => UserError::new("no assigner has answered yet")
            .because(format!("{why}; requests get 503 until one does"))
            .try_this("start one (`mandoline dev`), or set its address with --assigners HOST:PORT"),
    }
}
