//! The service `ExternalProcessor`: the loop between a gateway's stream and its [`Exchange`].

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use http::request::Parts;
use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_proto::external::envoy_ext_proc::external_processor_server::ExternalProcessor;
use mandoline_proto::external::envoy_ext_proc::{ProcessingRequest, ProcessingResponse};
use tokio::task::block_in_place;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::{Request, Response, Status, Streaming};
use tracing::debug;

use crate::endpoints::{Endpoints, RoutedRequest};
use crate::exchange::{Exchange, LastPart, Step};
use crate::held_request::{HeldRequest, RequestRules};
use crate::refusal::Refusal;

/// What all streams share.
pub(crate) struct Picker {
    pub(crate) rules: RequestRules,
    pub(crate) endpoints: Endpoints,
    /// The open streams. It is closed while the picker shuts down.
    pub(crate) streams: TaskTracker,
}

/// The gRPC service of a picker.
pub(crate) struct PickerService(pub(crate) Arc<Picker>);

#[tonic::async_trait]
impl ExternalProcessor for PickerService {
    type ProcessStream = BoxStream<'static, Result<ProcessingResponse, Status>>;

    /// A stream has no queue: the next message is read once the gateway has taken the answers to
    /// the last one. The picker never ends a stream without an error, since Envoy would then pass
    /// the request on as the client sent it.
    async fn process(
        &self,
        request: Request<Streaming<ProcessingRequest>>,
    ) -> Result<Response<Self::ProcessStream>, Status> {
        let job = self.0.endpoints.clerk.job();
        Caller::of(request.extensions()).require(Need::Call(job.as_str()))?;
        let picker = Arc::clone(&self.0);
        let _open = self.0.streams.token();
        let mut stream =
            GatewayStream { picker, exchange: Exchange::default(), routed: None, _open };
        let replies = request.into_inner().flat_map(move |message| {
            let (replies, error) = match message.and_then(|message| stream.handle(message)) {
                Ok(replies) => (replies, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            stream::iter(replies.into_iter().map(Ok).chain(error))
        });
        Ok(Response::new(replies.boxed()))
    }
}

struct GatewayStream {
    picker: Arc<Picker>,
    exchange: Exchange,
    routed: Option<RoutedRequest>,
    _open: TaskTrackerToken,
}

impl GatewayStream {
    fn handle(&mut self, message: ProcessingRequest) -> Result<Vec<ProcessingResponse>, Status> {
        if let Some(routed) = &mut self.routed {
            self.picker.endpoints.record(routed, &message);
        }
        match self.exchange.handle(message, &self.picker.rules) {
            Step::Send(replies) => Ok(replies),
            Step::Pick(request, last) => Ok(self.pick(*request, last)),
            Step::Refuse(head, refusal) => Ok(self.refuse(&head, refusal)),
            Step::WrongMode => Err(Status::failed_precondition(
                "the picker needs both bodies in full duplex: set request_body_mode and response_body_mode to FULL_DUPLEX_STREAMED",
            )),
        }
    }

    fn pick(&mut self, mut request: HeldRequest, last: LastPart) -> Vec<ProcessingResponse> {
        let Picker { rules, endpoints, .. } = &*self.picker;
        let session = if request.is_slow_to_prepare() {
            block_in_place(|| request.prepare(rules))
        } else {
            request.prepare(rules)
        };
        match session.and_then(|it| Ok((endpoints.pick(it.key, &request, last)?, it.token))) {
            Ok((routed, token)) => {
                let routed = self.routed.insert(routed);
                self.exchange.route(request, last, &routed.endpoints, token)
            }
            Err(refusal) => self.refuse(&request.head, refusal),
        }
    }

    fn refuse(&self, head: &Parts, refusal: Refusal) -> Vec<ProcessingResponse> {
        debug!(?refusal, "Request refused");
        self.picker.endpoints.counters.count_refusal(refusal);
        vec![refusal.response(head)]
    }
}
