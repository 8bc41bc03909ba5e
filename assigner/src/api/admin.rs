//! The service for operators: `mandoline.v1.Admin`, on any node.
//!
//! A node forwards the calls that need the leader, by one hop. A forwarded call is marked, and no
//! node forwards it again. So two nodes that each take the other for the leader cannot pass it back
//! and forth. A node without a known leader waits for one, because an election is short. A call is
//! retried only if it certainly had no effect.
//!
//! Each node answers reads from the log entries that it has applied. Only the leader knows the
//! latest loads and the connected tasks, so `Status` asks it for them, and does without if the
//! leader cannot be reached.

mod statuses;
mod rights;
mod operator;
mod leader_router;
mod stored_plans;
mod page_cache;
mod purge_queue;
mod context;
mod deploys;
mod job_status;
mod jobs;
mod job_history;
mod planning;
mod tasks;
mod slices;
mod pauses;
mod documents;
mod members;
mod snapshots;
mod cluster_status;
mod task_rows;
mod job_page;
mod page_data;
mod explain;

use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, stream};
use mandoline_access::caller::{CallCounts, Caller};
use mandoline_control_port::access_config::MESSAGE_MAX_BYTES;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_server::{Admin, AdminServer};
use tonic::{Code, Request, Response, Status};

use crate::alarms::AlarmBoard;
use crate::api::admin::context::{AdminContext, CATCH_UP_TIMEOUT};
pub(crate) use crate::api::admin::explain::explanation_json;
use crate::api::admin::leader_router::{LEADER_SEARCH_TIMEOUT, LeaderRouter};
use crate::api::admin::page_cache::PageCache;
use crate::api::admin::purge_queue::PurgeQueue;
use crate::api::admin::rights::Protected;
use crate::api::admin::stored_plans::StoredPlans;
use crate::heat_recorder::HeatRecorder;
use crate::leader_loop::LeaderHandle;
use crate::metrics::AssignerMetrics;
use crate::raft::Consensus;

/// The service for operators. Clones share their state.
#[derive(Clone)]
pub struct AdminService {
    inner: Arc<AdminContext>,
}

impl AdminService {
    /// Creates the service. It reaches another leader through `connector`.
    pub fn new(
        consensus: Consensus,
        node: LeaderHandle,
        connector: Connector,
        metrics: AssignerMetrics,
        alarms: AlarmBoard,
        heat: HeatRecorder,
        calls: Arc<CallCounts>,
    ) -> Self {
        let context = AdminContext {
            router: LeaderRouter::new(consensus.clone(), connector, metrics.clone()),
            purges: PurgeQueue::new(consensus.clone()),
            consensus,
            leader: node,
            metrics,
            plans: StoredPlans::default(),
            alarms,
            heat,
            calls,
            pages: PageCache::default(),
        };
        Self { inner: Arc::new(context) }
    }

    /// Returns the gRPC service.
    pub fn server(self) -> AdminServer<Self> {
        AdminServer::new(self)
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES)
    }

    /// Refuses a call if its caller lacks a right, or if this node has no cluster. A cluster may be
    /// in its first second, so a change waits as long as it would for a leader.
    async fn admit<T: Protected>(&self, call: &str, request: &Request<T>) -> Result<(), Status> {
        request.get_ref().check(&Caller::of(request.extensions()))?;
        let within = if FREE.contains(&call) { CATCH_UP_TIMEOUT } else { LEADER_SEARCH_TIMEOUT };
        self.inner.require_cluster(within).await
    }

    /// Counts a reply before it is sent.
    fn count_reply<T>(
        &self,
        call: &'static str,
        result: Result<T, Status>,
    ) -> Result<Response<T>, Status> {
        let code = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
        self.inner.metrics.admin_call(call, code);
        result.map(Response::new)
    }
}

type PartStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn parts<T: Send + 'static>(parts: impl Iterator<Item = T> + Send + 'static) -> PartStream<T> {
    Box::pin(stream::iter(parts.map(Ok)))
}

/// Implements the service: each call has a function that answers it. The calls that are `free` need
/// no operators' token.
macro_rules! admin_calls {
    (
        free { $($free:ident: $free_call:ident($free_request:ident) -> $free_reply:ident = $free_handler:path,)* }
        protected { $($name:ident: $call:ident($request:ident) -> $reply:ident = $handler:path,)* }
    ) => {
        const FREE: &[&str] = &["GetAssignment", "SaveSnapshot", $(stringify!($free)),*];

        admin_calls! {
            $($free: $free_call($free_request) -> $free_reply = $free_handler,)*
            $($name: $call($request) -> $reply = $handler,)*
        }
    };
    ($($name:ident: $call:ident($request:ident) -> $reply:ident = $handler:path,)*) => {
        #[tonic::async_trait]
        impl Admin for AdminService {
            type GetAssignmentStream = PartStream<pb::Part>;
            type SaveSnapshotStream = PartStream<pb::SnapshotPart>;

            async fn get_assignment(
                &self,
                request: Request<pb::GetAssignmentRequest>,
            ) -> Result<Response<Self::GetAssignmentStream>, Status> {
                let result = self.admit("GetAssignment", &request).await
                    .and_then(|()| jobs::assignment(&self.inner, request.get_ref()));
                self.count_reply("GetAssignment", result.map(|all| parts(all.into_iter())))
            }

            async fn save_snapshot(
                &self,
                request: Request<pb::SaveSnapshotRequest>,
            ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
                let result = match self.admit("SaveSnapshot", &request).await {
                    Ok(()) => snapshots::save(&self.inner, request).await,
                    Err(status) => Err(status),
                };
                self.count_reply("SaveSnapshot", result.map(parts))
            }

            $(async fn $call(
                &self,
                request: Request<pb::$request>,
            ) -> Result<Response<pb::$reply>, Status> {
                let result = match self.admit(stringify!($name), &request).await {
                    Ok(()) => $handler(&self.inner, request).await,
                    Err(status) => Err(status),
                };
                self.count_reply(stringify!($name), result)
            })*
        }
    };
}

admin_calls! {
    free {
        GetJob: get_job(GetJobRequest) -> JobStatus = jobs::get,
        ListJobs: list_jobs(ListJobsRequest) -> ListJobsReply = jobs::list,
        ListMoves: list_moves(ListMovesRequest) -> ListMovesReply = job_history::moves,
        ListHot: list_hot(ListHotRequest) -> ListHotReply = slices::list_hot,
        ExplainKey: explain_key(ExplainKeyRequest) -> ExplainKeyReply = explain::explain,
        PlanChange: plan_change(PlanChangeRequest) -> PlanChangeReply = planning::plan,
        GetJobHistory: get_job_history(GetJobHistoryRequest) -> GetJobHistoryReply = job_history::versions,
        ListChanges: list_changes(ListChangesRequest) -> ListChangesReply = job_history::changes,
        Status: status(StatusRequest) -> StatusReply = cluster_status::status,
        Check: check(CheckRequest) -> CheckReply = cluster_status::check,
        PageData: page_data(PageDataRequest) -> PageDataReply = page_data::page_data,
        ListPauses: list_pauses(ListPausesRequest) -> ListPausesReply = pauses::list,
        GetDocument: get_document(GetDocumentRequest) -> GetDocumentReply = documents::get,
        ListDocuments: list_documents(ListDocumentsRequest) -> ListDocumentsReply = documents::list,
        // Rollouts ask for each task, and drain it before it stops.
        MayRestart: may_restart(MayRestartRequest) -> MayRestartReply = tasks::may_restart,
        DrainTask: drain_task(DrainTaskRequest) -> DrainTaskReply = tasks::drain,
        // It changes nothing: a deletion needs the database's password.
        WakeTasks: wake_tasks(WakeTasksRequest) -> WakeTasksReply = jobs::wake_tasks,
        // Applications purge what they have changed.
        Purge: purge(PurgeRequest) -> PurgeReply = documents::purge,
    }
    protected {
        ApplyJob: apply_job(ApplyJobRequest) -> ApplyJobReply = jobs::apply,
        FreezeJob: freeze_job(FreezeJobRequest) -> FreezeJobReply = jobs::freeze,
        SetJobStore: set_job_store(SetJobStoreRequest) -> SetJobStoreReply = jobs::set_store,
        PinSlice: pin_slice(PinSliceRequest) -> PinSliceReply = slices::pin,
        UnpinSlice: unpin_slice(UnpinSliceRequest) -> UnpinSliceReply = slices::unpin,
        BelieveLost: believe_lost(BelieveLostRequest) -> BelieveLostReply = tasks::declare_lost,
        ReleaseSlice: release_slice(ReleaseSliceRequest) -> ReleaseSliceReply = slices::release,
        DeleteJob: delete_job(DeleteJobRequest) -> DeleteJobReply = jobs::delete,
        ApplyPlan: apply_plan(ApplyPlanRequest) -> ApplyPlanReply = planning::apply,
        AddMember: add_member(AddMemberRequest) -> AddMemberReply = members::add,
        RemoveMember: remove_member(RemoveMemberRequest) -> RemoveMemberReply = members::remove,
        Transfer: transfer(TransferRequest) -> TransferReply = members::transfer,
        AddPause: add_pause(AddPauseRequest) -> AddPauseReply = pauses::add,
        EndPause: end_pause(EndPauseRequest) -> EndPauseReply = pauses::end,
        SetDocument: set_document(SetDocumentRequest) -> SetDocumentReply = documents::set,
    }
}

/// Returns true for the path of a call by which a person changes something.
pub fn is_change(path: &str) -> bool {
    path.strip_prefix("/mandoline.v1.Admin/").is_some_and(|call| !FREE.contains(&call))
}
