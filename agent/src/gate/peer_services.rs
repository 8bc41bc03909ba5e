//! The services for other gates, with `--carry`. Each call goes to the server that it is about.

use std::sync::Arc;

use mandoline::transfer::serve::Exports;
use mandoline_proto::carry::CarryOffer;
use mandoline_proto::pb;
use mandoline_proto::pb::carry_server::{Carry, CarryServer};
use mandoline_proto::pb::transfers_server::{Transfers, TransfersServer};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::gate::backends::Backends;
use crate::gate::carry::Carrier;

pub(super) fn peer_services(backends: &Arc<Backends>) -> Routes {
    let services = || PeerServices(Arc::clone(backends));
    Routes::new(CarryServer::new(services()))
        .add_service(TransfersServer::new(services()))
        .prepare()
}

struct PeerServices(Arc<Backends>);

impl PeerServices {
    fn carriers(&self) -> Vec<Carrier> {
        self.0.list().iter().filter_map(|backend| backend.carrier.clone()).collect()
    }
}

#[tonic::async_trait]
impl Carry for PeerServices {
    async fn offer(
        &self,
        request: Request<pb::CarryOffer>,
    ) -> Result<Response<pb::CarryReceipt>, Status> {
        let offer = CarryOffer::try_from(request.into_inner());
        let offer = offer.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let receipt = Carrier::receive_among(&self.carriers(), offer).await;
        Ok(Response::new((&receipt.map_err(Status::failed_precondition)?).into()))
    }
}

#[tonic::async_trait]
impl Transfers for PeerServices {
    type PullStream = <Exports as Transfers>::PullStream;

    async fn pull(
        &self,
        request: Request<Streaming<pb::PullRequest>>,
    ) -> Result<Response<Self::PullStream>, Status> {
        let exports: Vec<Exports> = self.carriers().iter().map(Carrier::exports).collect();
        Exports::answer_among(&exports, request).await
    }
}
