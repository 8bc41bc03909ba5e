//! The engines of one process, and their services for other tasks.
//!
//! A gate has several engines during a reload. They share its port, so each call has to find the
//! engine that it is about. Between themselves they need no connection.

use std::sync::{Arc, Mutex, Weak};

use mandoline_core::model::slice::union;
use mandoline_core::model::task::Task;
use mandoline_plumbing::lock::lock;
use mandoline_proto::carry::CarryOffer;
use mandoline_proto::pb;
use mandoline_proto::pb::carry_server::{Carry, CarryServer};
use mandoline_proto::pb::key_calls_server::{KeyCalls, KeyCallsServer};
use mandoline_proto::pb::transfers_server::{Transfers, TransfersServer};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::key_engine::carry::calls::{Calls, STRANGER};
use crate::key_engine::carry::receive::{BatchSource, NO_SUCH_MOVE, Receiver};
use crate::transfer::serve::Exports;

/// The engines of one process. Clones share them.
#[derive(Clone, Default)]
pub struct PeerGroup(Arc<Mutex<Vec<Weak<Member>>>>);

/// The parts of an engine that other tasks call.
pub(super) struct Member {
    pub(super) receiver: Arc<Receiver>,
    pub(super) exports: Exports,
    pub(super) calls: Calls,
}

impl PeerGroup {
    /// Returns the gRPC services for other tasks.
    pub fn routes(&self) -> Routes {
        let routes = Routes::new(CarryServer::new(self.clone()));
        let routes = routes.add_service(KeyCallsServer::new(self.clone()));
        routes.add_service(TransfersServer::new(self.clone())).prepare()
    }

    /// Adds a member, for as long as the result lives.
    pub(super) fn join(&self, member: Member) -> Arc<Member> {
        let member = Arc::new(member);
        let mut members = lock(&self.0);
        members.retain(|member| member.strong_count() > 0);
        members.push(Arc::downgrade(&member));
        member
    }

    /// Returns the receiver of a task, if the task is in this process.
    pub(super) fn receiver_of(&self, task: &Task) -> Option<Arc<Receiver>> {
        self.find_receiver(|receiver| receiver.is_of(task))
    }

    pub(super) fn find_member(&self, is_meant: impl Fn(&Member) -> bool) -> Option<Arc<Member>> {
        self.members().into_iter().find(|member| is_meant(member))
    }

    fn find_receiver(&self, is_meant: impl Fn(&Receiver) -> bool) -> Option<Arc<Receiver>> {
        self.members().iter().map(|it| &it.receiver).find(|it| is_meant(it)).cloned()
    }

    fn members(&self) -> Vec<Arc<Member>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).collect()
    }
}

#[tonic::async_trait]
impl Carry for PeerGroup {
    async fn offer(
        &self,
        request: Request<pb::CarryOffer>,
    ) -> Result<Response<pb::CarryReceipt>, Status> {
        let offer = CarryOffer::try_from(request.into_inner());
        let mut offer = offer.map_err(|error| Status::invalid_argument(error.to_string()))?;
        offer.ranges = union(offer.ranges);

        let receiver = self.find_receiver(|receiver| receiver.move_of(&offer).is_some());
        let receiver = receiver.ok_or_else(|| Status::failed_precondition(NO_SUCH_MOVE))?;
        let receipt = receiver.receive(offer, BatchSource::Pull).await;
        Ok(Response::new((&receipt.map_err(Status::failed_precondition)?).into()))
    }
}

#[tonic::async_trait]
impl KeyCalls for PeerGroup {
    async fn call(
        &self,
        request: Request<pb::SignedKeyCall>,
    ) -> Result<Response<pb::KeyReply>, Status> {
        let signed = request.into_inner();
        let member = self.find_member(|member| member.calls.peers.pull_key.0 == *signed.callee);
        let member = member.ok_or_else(|| Status::unauthenticated(STRANGER))?;
        Ok(Response::new(pb::KeyReply { message: member.calls.receive(signed).await? }))
    }
}

#[tonic::async_trait]
impl Transfers for PeerGroup {
    type PullStream = <Exports as Transfers>::PullStream;

    async fn pull(
        &self,
        request: Request<Streaming<pb::PullRequest>>,
    ) -> Result<Response<Self::PullStream>, Status> {
        let exports: Vec<Exports> = self.members().iter().map(|it| it.exports.clone()).collect();
        Exports::answer_among(&exports, request).await
    }
}
