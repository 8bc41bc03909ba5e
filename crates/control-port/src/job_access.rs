//! The first checks of each request about a job: the caller's identity, its rights, and whether
//! this process knows the job.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::name::{JobName, NameError};
use mandoline_distributor::hub::Hub;

use crate::admission::error_response;
use crate::guard::AccessGuard;

/// The source of the hub. It decides the answer for an unknown job.
#[derive(Clone)]
pub enum HubSource {
    /// An assigner node. It knows every job while it follows a leader, which this function reports.
    Node(Arc<dyn Fn() -> bool + Send + Sync>),
    /// A distributor or a proxy. It knows only its own jobs, once it has received their
    /// assignments.
    Follower,
}

/// The jobs of a port, and the check of their callers.
#[derive(Clone)]
pub struct JobAccess {
    /// The source of the hub.
    pub source: HubSource,
    /// The assignments.
    pub hub: Hub,
    /// The guard of the port.
    pub guard: AccessGuard,
}

/// The reason why a job is not known here.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnknownJob {
    #[error("no job {0}: `mandoline job list` shows those that are")]
    NoSuchJob(JobName),
    #[error(
        "this node has no source yet, so it cannot say whether job {0} exists: ask another node"
    )]
    NotReady(JobName),
    #[error("nothing was heard of a job {0} here, or not yet: ask another, such as an assigner")]
    NotReceived(JobName),
}

/// A rejected request of plain HTTP: the status, and what the caller should do.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JobRequestError(pub(crate) StatusCode, pub(crate) String);

impl JobAccess {
    /// Admits a request for a path below `/api/v1/jobs/JOB/`, and returns its caller and its job.
    pub(crate) fn admit(&self, request: &Parts) -> Result<(Caller, JobName), JobRequestError> {
        let refuse = |code| move |why: tonic::Status| JobRequestError(code, why.message().into());
        let caller = self.guard.admit(&request.headers, &request.extensions);
        let caller = caller.map_err(refuse(StatusCode::UNAUTHORIZED))?;
        let job: JobName = request.uri.path().split('/').nth(4).unwrap_or_default().parse()?;
        caller.require(Need::Call(job.as_str())).map_err(refuse(StatusCode::FORBIDDEN))?;
        Ok((caller, job))
    }

    /// Returns the newest assignment of a job.
    pub(crate) fn assignment(&self, job: &JobName) -> Result<Arc<Assignment>, UnknownJob> {
        self.hub.get(job).ok_or_else(|| match &self.source {
            HubSource::Node(follows) if follows() => UnknownJob::NoSuchJob(job.clone()),
            HubSource::Node(_) => UnknownJob::NotReady(job.clone()),
            HubSource::Follower => UnknownJob::NotReceived(job.clone()),
        })
    }
}

impl JobRequestError {
    /// Rejects a request that is wrong at every node.
    pub(crate) fn invalid(why: impl ToString) -> Self {
        Self(StatusCode::BAD_REQUEST, why.to_string())
    }

    /// Rejects a request that may succeed later, or at another node.
    pub(crate) fn unavailable(why: impl ToString) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, why.to_string())
    }
}

impl From<NameError> for JobRequestError {
    fn from(error: NameError) -> Self {
        Self::invalid(format!("job: {error}"))
    }
}

impl From<UnknownJob> for JobRequestError {
    fn from(error: UnknownJob) -> Self {
        match error {
            UnknownJob::NoSuchJob(_) => Self(StatusCode::NOT_FOUND, error.to_string()),
            UnknownJob::NotReady(_) | UnknownJob::NotReceived(_) => Self::unavailable(error),
        }
    }
}

impl IntoResponse for JobRequestError {
    fn into_response(self) -> Response {
        error_response(self.0, &self.1)
    }
}
