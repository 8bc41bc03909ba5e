//! The heads of messages, and their trailers (RFC 9113, 8).

use bytes::BytesMut;
use http::header::{self, HeaderMap, HeaderValue};
use http::uri::{self, Authority, PathAndQuery, Scheme};
use http::{Method, StatusCode, Uri};
use mandoline_http1::head::spare_headers;

use crate::frame::StreamId;
use crate::hpack::{Field, Http2FieldName, Pseudo};

/// The head of a response.
#[derive(Debug)]
pub struct Http2ResponseHead {
    /// The status code.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
}

/// The head of a request.
#[derive(Debug)]
pub struct Http2RequestHead {
    /// The method.
    pub method: Method,
    /// The target, with scheme and host if the client names a host.
    pub target: Uri,
    /// The protocol inside the stream, if the client asks for a tunnel (RFC 8441).
    pub protocol: Option<HeaderValue>,
    /// The headers.
    pub headers: HeaderMap,
}

/// A message that breaks a rule. It ends only its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Http2HeadError {
    /// A field or their order is not what HTTP allows.
    #[error("a header is malformed")]
    Malformed,
    /// The fields are larger than the limit.
    #[error("the headers are too large")]
    TooLarge,
}

/// A header block that goes on in the next frame.
#[derive(Debug)]
pub(crate) struct PartialBlock {
    pub(crate) stream: StreamId,
    pub(crate) is_end: bool,
    pub(crate) bytes: BytesMut,
    pub(crate) frames: usize,
}

/// Collects the fields of one header block. Decoding continues after an invalid field, because
/// later blocks may refer to the remaining ones.
#[derive(Debug)]
pub(crate) struct Fields {
    // By the order of `Pseudo`.
    pseudo: [Option<HeaderValue>; 6],
    headers: HeaderMap,
    bytes_left: usize,
    fault: Option<Http2HeadError>,
}

impl Fields {
    /// Accepts fields up to a total size of `bytes_left`.
    pub(crate) fn new(bytes_left: usize) -> Self {
        Self { pseudo: Default::default(), headers: spare_headers(), bytes_left, fault: None }
    }

    pub(crate) fn add(&mut self, field: &Field) {
        if self.fault.is_some() {
            return;
        }
        let Some(bytes_left) = self.bytes_left.checked_sub(field.size) else {
            self.fault = Some(Http2HeadError::TooLarge);
            return;
        };
        self.bytes_left = bytes_left;
        self.fault = self.try_add(field).is_none().then_some(Http2HeadError::Malformed);
    }

    fn try_add(&mut self, field: &Field) -> Option<()> {
        let value = field.value.as_ref()?;
        // RFC 9113, 8.2.1.
        let edges = [value.as_bytes().first(), value.as_bytes().last()];
        if edges.into_iter().flatten().any(|edge| matches!(edge, b' ' | b'\t')) {
            return None;
        }
        match &field.name {
            Http2FieldName::Header(name) => {
                self.headers.try_append(name, value.clone()).ok()?;
                Some(())
            }
            // Pseudo-headers stand first, and each once.
            Http2FieldName::Pseudo(name) if self.headers.is_empty() => {
                let slot = &mut self.pseudo[*name as usize];
                slot.replace(value.clone()).is_none().then_some(())
            }
            _ => None,
        }
    }

    fn take(&mut self, name: Pseudo) -> Option<HeaderValue> {
        self.pseudo[name as usize].take()
    }

    /// Returns the headers, if no pseudo-header is left.
    fn into_headers(self) -> Result<HeaderMap, Http2HeadError> {
        match self.fault {
            Some(fault) => Err(fault),
            None if self.pseudo.iter().any(Option::is_some) => Err(Http2HeadError::Malformed),
            None => Ok(self.headers),
        }
    }

    /// Returns the head of a response.
    pub(crate) fn into_response(mut self) -> Result<Http2ResponseHead, Http2HeadError> {
        let status = self.take(Pseudo::Status);
        let headers = self.into_headers()?;
        let status = status.and_then(|status| StatusCode::from_bytes(status.as_bytes()).ok());
        // Connections of HTTP/2 do not switch to another protocol (RFC 9113, 8.6).
        let status = status.filter(|status| *status != StatusCode::SWITCHING_PROTOCOLS);
        Ok(Http2ResponseHead { status: status.ok_or(Http2HeadError::Malformed)?, headers })
    }

    /// Returns the head of a request.
    pub(crate) fn into_request(mut self) -> Result<Http2RequestHead, Http2HeadError> {
        let names = [Pseudo::Method, Pseudo::Scheme, Pseudo::Authority, Pseudo::Path];
        let [method, scheme, authority, path] = names.map(|name| self.take(name));
        let protocol = self.take(Pseudo::Protocol);
        let headers = self.into_headers()?;
        let method = method.and_then(|method| Method::from_bytes(method.as_bytes()).ok());
        let method = method.ok_or(Http2HeadError::Malformed)?;
        // Of a list of codings, only trailers make sense here (RFC 9113, 8.2.2).
        let is_plain = headers.get_all(header::TE).iter().all(|coding| coding == "trailers");
        let is_connect = method == Method::CONNECT;
        let has_target = match (&scheme, &path) {
            (Some(_), Some(_)) => !is_connect || protocol.is_some(),
            (None, None) => is_connect && protocol.is_none(),
            _ => false,
        };
        // What follows a CONNECT is no body (RFC 9113, 8.5).
        let has_body = || headers.get(header::CONTENT_LENGTH).is_some_and(|length| length != "0");
        if !is_plain
            || !has_target
            || (is_connect && has_body())
            || (protocol.is_some() && !is_connect)
        {
            return Err(Http2HeadError::Malformed);
        }
        let target = target(scheme.as_ref(), authority.as_ref(), path.as_ref());
        Ok(Http2RequestHead {
            method,
            target: target.ok_or(Http2HeadError::Malformed)?,
            protocol,
            headers,
        })
    }

    pub(crate) fn into_trailers(self) -> Result<HeaderMap, Http2HeadError> {
        self.into_headers()
    }
}

fn target(
    scheme: Option<&HeaderValue>,
    authority: Option<&HeaderValue>,
    path: Option<&HeaderValue>,
) -> Option<Uri> {
    let mut parts = uri::Parts::default();
    if let Some(authority) = authority {
        parts.authority = Some(Authority::try_from(authority.as_bytes()).ok()?);
    }
    if let Some(scheme) = scheme {
        let scheme = Scheme::try_from(scheme.as_bytes()).ok()?;
        // Without a host, the target stays a path.
        parts.scheme = authority.is_some().then_some(scheme);
        let path = path?.as_bytes();
        let is_path = path.starts_with(b"/") || path == b"*";
        if !is_path {
            return None;
        }
        parts.path_and_query = Some(PathAndQuery::try_from(path).ok()?);
    }
    Uri::from_parts(parts).ok()
}

/// Returns the value of `:path`.
pub(crate) fn path(target: &Uri) -> &str {
    match target.path_and_query().map(|path| path.as_str()) {
        None | Some("") => "/",
        Some(path) => path,
    }
}
