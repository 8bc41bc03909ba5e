//! The protocol of one stream, which carries one HTTP request and its response. It does no I/O: a
//! message of the gateway goes in, and the next step comes out.

use std::mem;
use std::net::SocketAddr;

use bytes::Bytes;
use http::request::Parts;
use mandoline_proto::external::envoy_ext_proc::processing_request::Request;
use mandoline_proto::external::envoy_ext_proc::processing_response::Response;
use mandoline_proto::external::envoy_ext_proc::{
    BodySendMode, HttpBody, ProcessingRequest, ProcessingResponse, TrailersResponse,
};

use crate::held_request::{HeldRequest, RequestRules};
use crate::messages::{self, echo, reply};
use crate::refusal::Refusal;

/// The state of one stream.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    request: RequestStage,
    /// The session's token, until the response takes it.
    token: Option<Bytes>,
    has_response_ended: bool,
}

#[derive(Debug, Default)]
enum RequestStage {
    /// The head has not arrived.
    #[default]
    Expected,
    /// The body is arriving, and the head has no answer yet.
    Held(Box<HeldRequest>),
    /// The request has its endpoint, and the body passes as it arrives.
    Passing,
    /// The request has ended or is refused. Envoy may repeat the last piece of a long body, which
    /// then gets no answer.
    Closed,
}

/// What to do after a message.
#[derive(Debug)]
pub(crate) enum Step {
    /// Send these answers, which may be none.
    Send(Vec<ProcessingResponse>),
    /// Choose endpoints and call [`Exchange::route`], or refuse the request.
    Pick(Box<HeldRequest>, LastPart),
    /// Refuse the request.
    Refuse(Box<Parts>, Refusal),
    /// End the stream with an error, since the gateway does not send bodies in full duplex.
    WrongMode,
}

/// The last part of a request that has arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LastPart {
    Head { is_end: bool },
    Body,
    Trailers,
}

impl Exchange {
    pub(crate) fn handle(&mut self, message: ProcessingRequest, rules: &RequestRules) -> Step {
        let mut modes = message
            .protocol_config
            .iter()
            .flat_map(|it| [it.request_body_mode, it.response_body_mode]);
        if modes.any(|mode| mode != BodySendMode::FullDuplexStreamed as i32) {
            return Step::WrongMode;
        }
        let candidates = messages::candidates(&message);
        Step::Send(match message.request {
            Some(Request::ResponseHeaders(_)) => vec![messages::response_head(self.token.take())],
            Some(Request::ResponseBody(piece)) if !self.has_response_ended => {
                self.has_response_ended = piece.end_of_stream;
                echo(Response::ResponseBody, piece)
            }
            Some(Request::ResponseTrailers(_)) => {
                vec![reply(Response::ResponseTrailers(TrailersResponse {}))]
            }
            Some(Request::ResponseBody(_)) | None => Vec::new(),
            Some(part) => return self.handle_request(part, candidates, rules),
        })
    }

    fn handle_request(
        &mut self,
        part: Request,
        candidates: Option<Vec<SocketAddr>>,
        rules: &RequestRules,
    ) -> Step {
        let (mut request, last) =
            match (mem::replace(&mut self.request, RequestStage::Closed), part) {
                (RequestStage::Expected, Request::RequestHeaders(head)) => {
                    let request = Box::new(HeldRequest::new(messages::request_head(&head), rules));
                    let is_end = head.end_of_stream;
                    let last =
                        (is_end || !request.needs_body(rules)).then_some(LastPart::Head { is_end });
                    (request, last)
                }
                (RequestStage::Held(mut request), Request::RequestBody(piece)) => {
                    if let Err(refusal) = request.body.push(&piece.body) {
                        return Step::Refuse(Box::new(request.head), refusal);
                    }
                    (request, piece.end_of_stream.then_some(LastPart::Body))
                }
                (RequestStage::Held(request), Request::RequestTrailers(_)) => {
                    (request, Some(LastPart::Trailers))
                }
                (RequestStage::Passing, Request::RequestBody(piece)) => {
                    if !piece.end_of_stream {
                        self.request = RequestStage::Passing;
                    }
                    return Step::Send(echo(Response::RequestBody, piece));
                }
                (RequestStage::Passing, Request::RequestTrailers(_)) => {
                    return Step::Send(vec![REQUEST_TRAILERS]);
                }
                (stage, _) => {
                    self.request = stage;
                    return Step::Send(Vec::new());
                }
            };
        request.candidates = candidates.or_else(|| request.candidates.take());
        let Some(last) = last else {
            self.request = RequestStage::Held(request);
            return Step::Send(Vec::new());
        };
        Step::Pick(request, last)
    }

    /// Answers all parts of a request that have arrived.
    pub(crate) fn route(
        &mut self,
        request: HeldRequest,
        last: LastPart,
        endpoints: &[SocketAddr],
        token: Option<Bytes>,
    ) -> Vec<ProcessingResponse> {
        self.token = token;
        let mut replies = vec![messages::route(endpoints, request.changes)];
        // The pieces share the body, so it counts against the budget until the last one is sent.
        let body = Bytes::from_owner(request.body);
        match last {
            LastPart::Head { is_end: true } => {}
            LastPart::Head { is_end: false } => self.request = RequestStage::Passing,
            LastPart::Body => {
                replies.extend(echo(Response::RequestBody, HttpBody { body, end_of_stream: true }));
            }
            LastPart::Trailers => {
                if !body.is_empty() {
                    replies.extend(echo(
                        Response::RequestBody,
                        HttpBody { body, end_of_stream: false },
                    ));
                }
                replies.push(REQUEST_TRAILERS);
            }
        }
        replies
    }
}

const REQUEST_TRAILERS: ProcessingResponse = reply(Response::RequestTrailers(TrailersResponse {}));

#[cfg(test)]
mod tests {
    use mandoline_config_values::units::ByteSize;
    use mandoline_proto::external::envoy_ext_proc::{
        BodyResponse, HeaderMap, HeaderValue, HeadersResponse, HttpHeaders, HttpTrailers,
        ProtocolConfiguration,
    };

    use super::*;
    use crate::held_body::BodyBudget;

    const SESSION: (&str, &str) = ("x-session-id", "a");
    const CHAT: &str = r#"{"model":"m","prompt":"hi"}"#;

    fn rules() -> RequestRules {
        let budget = BodyBudget::new(ByteSize(40), ByteSize(40));
        let key = "llm-session".parse().unwrap();
        RequestRules { key, budget, model_rewrite: true, parents: None }
    }

    fn head(fields: &[(&str, &str)], end_of_stream: bool) -> Request {
        let field = |&(key, value): &(&str, &str)| HeaderValue {
            key: key.into(),
            value: value.into(),
            raw_value: Bytes::new(),
        };
        let headers = Some(HeaderMap { headers: fields.iter().map(field).collect() });
        Request::RequestHeaders(HttpHeaders { headers, end_of_stream })
    }

    fn piece(text: &str, end_of_stream: bool) -> HttpBody {
        HttpBody { body: text.to_owned().into(), end_of_stream }
    }

    fn body(text: &str, end_of_stream: bool) -> Request {
        Request::RequestBody(piece(text, end_of_stream))
    }

    /// Plays a transcript. Each row has a message, and its answers in short.
    #[track_caller]
    fn check(rows: Vec<(Request, &str)>) {
        let mut exchange = Exchange::default();
        let rules = rules();
        for (request, wanted) in rows {
            let message = ProcessingRequest { request: Some(request), ..Default::default() };
            let replies = match exchange.handle(message, &rules) {
                Step::Send(replies) => replies,
                Step::Pick(mut request, last) => match request.prepare(&rules) {
                    Ok(session) => exchange.route(*request, last, &[], session.token),
                    Err(refusal) => vec![refusal.response(&request.head)],
                },
                Step::Refuse(head, refusal) => vec![refusal.response(&head)],
                Step::WrongMode => unreachable!("the messages name no mode"),
            };
            assert_eq!(replies.into_iter().map(describe).collect::<Vec<_>>().join(", "), wanted);
        }
        assert_eq!(rules.budget.used_bytes(), 0);
    }

    fn describe(reply: ProcessingResponse) -> String {
        let head = |name: &str, head: HeadersResponse| {
            let changes = head.response.unwrap().header_mutation.unwrap_or_default();
            let removed = changes.remove_headers.iter().map(|name| format!(" -{name}"));
            let set = changes.set_headers.into_iter().map(|set| set.header.unwrap().key);
            let set =
                set.filter(|name| name != messages::DESTINATION).map(|name| format!(" +{name}"));
            name.to_owned() + &removed.chain(set).collect::<String>()
        };
        let body = |body: BodyResponse| {
            let piece = body.response.unwrap().body_mutation.unwrap().streamed_response.unwrap();
            let end = if piece.end_of_stream { " end" } else { "" };
            match piece.body.len() {
                0..100 => format!("<{}>{end}", String::from_utf8_lossy(&piece.body)),
                bytes => format!("{bytes} bytes{end}"),
            }
        };
        match reply.response.unwrap() {
            Response::RequestHeaders(reply) => head("route", reply),
            Response::ResponseHeaders(reply) => head("response", reply),
            Response::RequestBody(reply) | Response::ResponseBody(reply) => body(reply),
            Response::RequestTrailers(_) | Response::ResponseTrailers(_) => "trailers".to_owned(),
            Response::ImmediateResponse(it) => {
                format!("{} {}", it.status.unwrap().code, it.details)
            }
        }
    }

    #[test]
    fn a_request_whose_body_is_not_needed_is_routed_at_once() {
        check(vec![(head(&[], true), "route")]);
        check(vec![(head(&[("upgrade", "WebSocket")], false), "route")]);
        check(vec![(head(&[("content-type", "multipart/form-data")], false), "route")]);
        check(vec![
            (head(&[SESSION], false), "route"),
            (body("no", false), "<no>"),
            (body(&"x".repeat(70_000), true), "62000 bytes, 8000 bytes end"),
            (body("again", true), ""),
            (Request::ResponseHeaders(HttpHeaders::default()), "response"),
        ]);
    }

    #[test]
    fn a_body_is_held_until_it_ends_and_its_response_gets_a_token() {
        check(vec![
            (head(&[], false), ""),
            (body(&CHAT[..5], false), ""),
            (body(&CHAT[5..], false), ""),
            (body("", true), format!("route, <{CHAT}> end").as_str()),
            (body("", true), ""),
            (Request::ResponseHeaders(HttpHeaders::default()), "response +x-session-token"),
            (Request::ResponseBody(piece("one", false)), "<one>"),
            (Request::ResponseBody(piece("", true)), "<> end"),
            (Request::ResponseBody(piece("", true)), ""),
        ]);
    }

    #[test]
    fn trailers_end_a_body() {
        let trailers = || Request::RequestTrailers(HttpTrailers {});
        check(vec![(head(&[], false), ""), (trailers(), "route, trailers")]);
        check(vec![(head(&[SESSION], false), "route"), (trailers(), "trailers")]);
        check(vec![
            (head(&[], false), ""),
            (body(CHAT, false), ""),
            (trailers(), format!("route, <{CHAT}>, trailers").as_str()),
            (Request::ResponseTrailers(HttpTrailers {}), "trailers"),
        ]);
    }

    #[test]
    fn a_body_without_a_session_reaches_a_server_and_gets_no_token() {
        check(vec![
            (head(&[], false), ""),
            (body("{", true), "route, <{> end"),
            (Request::ResponseHeaders(HttpHeaders::default()), "response"),
        ]);
    }

    #[test]
    fn a_refused_request_gets_no_echo() {
        check(vec![(head(&[SESSION, SESSION], false), ""), (body("{", true), "400 bad_key")]);
        check(vec![
            (head(&[], false), ""),
            (body(CHAT, false), ""),
            (body(CHAT, false), "413 body_too_large"),
            (body("", true), ""),
        ]);
    }

    #[test]
    fn reserved_headers_are_removed() {
        let servers = ["x-prefiller-url", "x-prefiller-host-port", "x-encoder-hosts-ports"];
        for name in [messages::DESTINATION].into_iter().chain(servers) {
            check(vec![(head(&[(name, "127.0.0.1:1")], true), format!("route -{name}").as_str())]);
        }
    }

    #[test]
    fn a_header_replaces_the_model() {
        check(vec![
            (head(&[SESSION, ("x-gateway-model-name-rewrite", "new")], false), ""),
            (
                body(r#"{"model":"m"}"#, true),
                r#"route -x-gateway-model-name-rewrite +content-length, <{"model":"new"}> end"#,
            ),
        ]);
    }

    #[test]
    fn a_gateway_in_another_mode_gets_an_error() {
        let protocol_config = Some(ProtocolConfiguration::default());
        let message = ProcessingRequest { protocol_config, ..Default::default() };
        assert!(matches!(Exchange::default().handle(message, &rules()), Step::WrongMode));
    }
}
