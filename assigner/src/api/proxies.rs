//! Reports of proxies about pauses: the service `mandoline.v1.Proxies`, served by the leader.
//!
//! A proxy makes one short call now and then, without a stream. If it finds another leader, its
//! next report starts anew. The leader forgets a proxy that is silent for a while.

use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_core::leader::pause_tracker::{PAUSE_REPORT_EVERY, PauseReportError};
use mandoline_distributor::connections::PortKind;
use mandoline_proto::flags::{millis, pause_report};
use mandoline_proto::pb;
use mandoline_proto::pb::proxies_client::ProxiesClient;
use mandoline_proto::pb::proxies_server::{Proxies, ProxiesServer};
use mandoline_proto::pb::standing_reply::Reply;
use tonic::{Request, Response, Status};

use crate::alarms::rejected_documents::RejectedDocuments;
use crate::api::relay::CallRoute;
use crate::api::task::leader_of;
use crate::leader_loop::LeaderHandle;
use crate::raft::Consensus;

/// Receives the reports of proxies while this node leads. Otherwise names the leader.
pub struct ProxyService {
    consensus: Consensus,
    leader_handle: LeaderHandle,
    documents: RejectedDocuments,
    port: PortKind,
}

impl ProxyService {
    /// Returns the gRPC service for a port. The peers' port gets the calls that other nodes relay.
    pub(crate) fn new(
        consensus: Consensus,
        leader_handle: LeaderHandle,
        documents: RejectedDocuments,
        port: PortKind,
    ) -> ProxiesServer<Self> {
        ProxiesServer::new(Self { consensus, leader_handle, documents, port })
    }

    fn redirect(&self) -> Reply {
        Reply::Redirect(leader_of(&self.consensus.role().borrow()))
    }
}

#[tonic::async_trait]
impl Proxies for ProxyService {
    async fn stand(
        &self,
        request: Request<pb::Standing>,
    ) -> Result<Response<pb::StandingReply>, Status> {
        Caller::of(request.extensions()).require(Need::Proxy)?;
        let route = CallRoute::of(&self.consensus, self.port, &request)?;
        let message = request.into_inner();
        if let CallRoute::Relay(relay) = route {
            let stand =
                |leader, report| async move { ProxiesClient::new(leader).stand(report).await };
            let reply = relay.call(message, stand).await?;
            let redirect = || pb::StandingReply { reply: Some(self.redirect()) };
            return Ok(Response::new(reply.unwrap_or_else(redirect)));
        }
        let (proxy, standing) = pause_report(message.clone())?;
        let is_leader = self.consensus.role().borrow().leader_term().is_some();
        let reply = if is_leader {
            match self.leader_handle.submit_pause_report(proxy, standing).await {
                Some(Ok(())) => {
                    self.documents.record(&message);
                    Reply::Heard(pb::Heard {
                        version: Some(self.consensus.state().flags.version.into()),
                        every_ms: millis(PAUSE_REPORT_EVERY),
                        documents: Some(self.consensus.state().documents.version.into()),
                    })
                }
                Some(Err(error @ PauseReportError::Proxies)) => {
                    return Err(Status::resource_exhausted(error.to_string()));
                }
                Some(Err(error)) => return Err(Status::invalid_argument(error.to_string())),
                // This node has lost its leadership, or does not lead yet.
                None => self.redirect(),
            }
        } else {
            self.redirect()
        };
        Ok(Response::new(pb::StandingReply { reply: Some(reply) }))
    }
}
