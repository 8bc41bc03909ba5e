//! The right that a named caller needs for each admin call.

use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_core::model::name::JobName;
use mandoline_core::proxies::pause_flags::Pause;
use mandoline_proto::pb;
use tonic::Status;

/// A request that needs a right. Every call of the service has one, so none can be forgotten.
pub(super) trait Protected {
    /// Refuses the request if the caller lacks the right.
    fn check(&self, caller: &Caller) -> Result<(), Status>;
}

macro_rules! protected {
    ($($request:ident: $this:tt => $need:expr,)*) => {
        $(impl Protected for pb::$request {
            fn check(&$this, caller: &Caller) -> Result<(), Status> {
                caller.require($need)
            }
        })*
    };
}

protected! {
    GetJobRequest: self => Need::Call(&self.name),
    GetAssignmentRequest: self => Need::Call(&self.job),
    GetJobHistoryRequest: self => Need::Call(&self.job),
    ListMovesRequest: self => Need::Call(&self.job),
    ListHotRequest: self => Need::Call(&self.job),
    ExplainKeyRequest: self => Need::Call(&self.job),
    WakeTasksRequest: self => Need::Call(&self.job),
    MayRestartRequest: self => Need::Serve(&self.job),
    DrainTaskRequest: self => Need::Serve(&self.job),
    ApplyJobRequest: self => Need::Operate(self.spec.as_ref().map_or("", |spec| &spec.name)),
    PlanChangeRequest: self => Need::Operate(&self.job),
    FreezeJobRequest: self => Need::Operate(&self.job),
    SetJobStoreRequest: self => Need::Operate(&self.job),
    PinSliceRequest: self => Need::Operate(&self.job),
    UnpinSliceRequest: self => Need::Operate(&self.job),
    ReleaseSliceRequest: self => Need::Operate(&self.job),
    BelieveLostRequest: self => Need::Operate(&self.job),
    DeleteJobRequest: self => Need::Operate(&self.job),
    AddPauseRequest: self => of_pause(self.order.as_ref().and_then(|order| order.scope.as_ref())),
    GetDocumentRequest: self => Need::Read(&self.name),
    SetDocumentRequest: self => Need::Write(&self.name),
    ListChangesRequest: self => Need::Admin,
    SaveSnapshotRequest: self => Need::Admin,
    AddMemberRequest: self => Need::Admin,
    RemoveMemberRequest: self => Need::Admin,
    TransferRequest: self => Need::Admin,
}

impl Protected for pb::PurgeRequest {
    fn check(&self, caller: &Caller) -> Result<(), Status> {
        self.purges.iter().try_for_each(|purge| caller.require(Need::Purge(&purge.host)))
    }
}

impl Protected for pb::PageDataRequest {
    fn check(&self, caller: &Caller) -> Result<(), Status> {
        if self.job.is_empty() { Ok(()) } else { caller.require(Need::Call(&self.job)) }
    }
}

macro_rules! checked_later {
    ($($request:ident,)*) => {
        $(impl Protected for pb::$request {
            fn check(&self, _: &Caller) -> Result<(), Status> {
                Ok(())
            }
        })*
    };
}

// The answer has only what the caller may read.
checked_later! {
    ListJobsRequest,
    StatusRequest,
    CheckRequest,
    ListPausesRequest,
    ListDocumentsRequest,
}

// The leader knows the job of the plan or the pause.
checked_later! {
    ApplyPlanRequest,
    EndPauseRequest,
}

/// Returns what a caller needs to start or end a pause. A pause for several jobs is for
/// administrators.
pub(super) fn of_pause(scope: Option<&pb::Scope>) -> Need<'_> {
    match scope.filter(|scope| !scope.job.is_empty()) {
        Some(scope) => Need::Operate(&scope.job),
        None => Need::Admin,
    }
}

/// Returns true if the caller may read data about a job. All callers may read data with an empty
/// job name.
pub(super) fn sees(caller: &Caller, job: &str) -> bool {
    job.is_empty() || caller.may(Need::Call(job))
}

/// Returns true if the caller may read the private texts of a job's hot keys.
pub(super) fn sees_private_keys(caller: &Caller, job: &str) -> bool {
    caller.may(Need::Operate(job))
}

/// Returns true if the caller may read a pause.
pub(super) fn sees_pause(caller: &Caller, pause: &Pause) -> bool {
    sees(caller, pause.order.scope.job.as_ref().map_or("", JobName::as_str))
}

/// Returns true if the caller may read data about a document. All callers may read data with an
/// empty document name.
pub(super) fn reads(caller: &Caller, document: &str) -> bool {
    document.is_empty() || caller.may(Need::Read(document))
}

/// Returns true if the caller may read data about a named caller. All callers may read data with an
/// empty name.
pub(super) fn sees_caller(caller: &Caller, name: &str) -> bool {
    name.is_empty() || caller.name() == Some(name) || caller.may(Need::Admin)
}

/// Refuses a caller that may not change a job's `thing`, such as a plan. The caller gave only its
/// id, so the refusal names the job only if the caller may read it.
pub(super) fn require_for(caller: &Caller, need: Need<'_>, thing: &str) -> Result<(), Status> {
    match need {
        Need::Operate(job) if !sees(caller, job) && !caller.may(need) => {
            caller.count_refusal(&format!("may not `operate` the job of a {thing}"));
            Err(Status::permission_denied(format!(
                "{} may not do this: it needs the permission `operate` for the job of this {thing}",
                caller.name().unwrap_or_default()
            )))
        }
        _ => caller.require(need),
    }
}
