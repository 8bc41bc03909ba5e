//! Reads and writes the messages of `ext_proc`, with the names that the Gateway API's inference
//! extension gives to headers and metadata.

use std::net::SocketAddr;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use mandoline_proto::external::envoy_ext_proc::processing_response::Response;
use mandoline_proto::external::envoy_ext_proc::{
    self as pb, BodyMutation, BodyResponse, CommonResponse, HeaderAppendAction, HeaderMutation,
    HeaderValueOption, HeadersResponse, HttpBody, HttpHeaders, ProcessingRequest,
    ProcessingResponse, Struct, Value,
};

/// Reads the head of a request. It is a `GET /` unless the gateway names a valid method and path.
pub(crate) fn request_head(message: &HttpHeaders) -> Parts {
    let (mut head, ()) = http::Request::new(()).into_parts();
    head.headers = headers(message);
    for (name, value) in fields(message) {
        match name {
            ":method" => head.method = value.try_into().unwrap_or_default(),
            ":path" => head.uri = value.try_into().unwrap_or_default(),
            _ => {}
        }
    }
    head
}

/// Reads the status of a response.
pub(crate) fn status(message: &HttpHeaders) -> StatusCode {
    let status = fields(message).find(|(name, _)| *name == ":status");
    status.and_then(|(_, value)| value.try_into().ok()).unwrap_or_default()
}

/// Reads the valid headers. `:authority` becomes `host`.
pub(crate) fn headers(message: &HttpHeaders) -> HeaderMap {
    let header = |(name, value): (&str, &[u8])| {
        let name = if name == ":authority" { "host" } else { name };
        Some((HeaderName::try_from(name).ok()?, HeaderValue::from_bytes(value).ok()?))
    };
    fields(message).filter_map(header).take(HEADERS_MAX).collect()
}

/// Returns the endpoints that the gateway allows, if it limits them. A value of a wrong type allows
/// none.
pub(crate) fn candidates(message: &ProcessingRequest) -> Option<Vec<SocketAddr>> {
    let subset =
        metadata(message, "envoy.lb.subset_hint", "x-gateway-destination-endpoint-subset")?;
    let values = subset.list_value.iter().flat_map(|list| &list.values).chain([subset]);
    let entries = values.flat_map(|value| value.string_value.split(','));
    Some(entries.filter_map(|entry| entry.trim().parse().ok()).collect())
}

/// Returns the endpoint that has answered, if the gateway names it.
pub(crate) fn served_by(message: &ProcessingRequest) -> Option<SocketAddr> {
    metadata(message, BALANCER, "x-gateway-destination-endpoint-served")?.string_value.parse().ok()
}

/// Answers the head of a request: the gateway tries `endpoints` in order.
pub(crate) fn route(endpoints: &[SocketAddr], mut headers: HeaderMutation) -> ProcessingResponse {
    let list = endpoints.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
    headers.set_headers.push(set_header(DESTINATION, list.clone()));
    let response = Some(CommonResponse {
        header_mutation: Some(headers),
        body_mutation: None,
        clear_route_cache: true,
    });
    let entry = |name: &str, value| Some(Struct { fields: [(name.to_owned(), value)].into() });
    let struct_value = entry(DESTINATION, Value { string_value: list, ..Value::default() });
    ProcessingResponse {
        response: Some(Response::RequestHeaders(HeadersResponse { response })),
        dynamic_metadata: entry(BALANCER, Value { struct_value, ..Value::default() }),
    }
}

/// Answers the head of a response, and adds the session's token to it.
pub(crate) fn response_head(token: Option<Bytes>) -> ProcessingResponse {
    let header_mutation = token.map(|token| HeaderMutation {
        set_headers: vec![set_header("x-session-token", token)],
        remove_headers: Vec::new(),
    });
    let response = Some(CommonResponse { header_mutation, ..CommonResponse::default() });
    reply(Response::ResponseHeaders(HeadersResponse { response }))
}

/// Returns a body to the gateway, which has kept no copy. `direction` says whose body it is.
pub(crate) fn echo(
    direction: fn(BodyResponse) -> Response,
    HttpBody { mut body, end_of_stream }: HttpBody,
) -> Vec<ProcessingResponse> {
    let mut replies = Vec::new();
    loop {
        let piece = body.split_to(body.len().min(PIECE_BYTES));
        let piece = HttpBody { body: piece, end_of_stream: end_of_stream && body.is_empty() };
        let body_mutation = Some(BodyMutation { streamed_response: Some(piece) });
        let response = Some(CommonResponse { body_mutation, ..CommonResponse::default() });
        replies.push(reply(direction(BodyResponse { response })));
        if body.is_empty() {
            return replies;
        }
    }
}

pub(crate) const fn reply(response: Response) -> ProcessingResponse {
    ProcessingResponse { response: Some(response), dynamic_metadata: None }
}

/// Sets a header, in place of any that has its name.
pub(crate) fn set_header(name: &str, value: impl Into<Bytes>) -> HeaderValueOption {
    let key = name.to_owned();
    let raw_value = value.into();
    HeaderValueOption {
        header: Some(pb::HeaderValue { key, value: String::new(), raw_value }),
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd.into(),
    }
}

/// Returns all names and values. Envoy fills `raw_value`, and other gateways may fill `value`.
fn fields(message: &HttpHeaders) -> impl Iterator<Item = (&str, &[u8])> {
    message.headers.iter().flat_map(|map| &map.headers).map(|field| {
        let value =
            if field.raw_value.is_empty() { field.value.as_bytes() } else { &field.raw_value };
        (field.key.as_str(), value)
    })
}

fn metadata<'a>(message: &'a ProcessingRequest, namespace: &str, name: &str) -> Option<&'a Value> {
    message.metadata_context.as_ref()?.filter_metadata.get(namespace)?.fields.get(name)
}

/// The name of the chosen endpoints, as a header and as metadata.
pub(crate) const DESTINATION: &str = "x-gateway-destination-endpoint";
/// The metadata of the gateway's load balancer.
const BALANCER: &str = "envoy.lb";
/// Envoy recommends messages of at most 64 KiB. This leaves room for the other fields.
const PIECE_BYTES: usize = 62_000;
/// Envoy allows 100 by default. A `HeaderMap` panics near 25,000.
const HEADERS_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_may_be_one_text_with_ipv6() {
        let text = Value { string_value: "[::1]:1,  10.0.0.7:2 ,".to_owned(), ..Value::default() };
        let fields = [("x-gateway-destination-endpoint-subset".to_owned(), text)].into();
        let mut message = ProcessingRequest::default();
        let metadata = &mut message.metadata_context.get_or_insert_default().filter_metadata;
        metadata.insert("envoy.lb.subset_hint".to_owned(), Struct { fields });
        let wanted = ["[::1]:1", "10.0.0.7:2"].map(|address| address.parse().unwrap());
        assert_eq!(candidates(&message).unwrap(), wanted);
    }
}
