//! The id of a request that has to take effect once, and its digest.

use std::sync::atomic::AtomicBool;

use ciborium::Value as Cbor;
use http::header::{AUTHORIZATION, COOKIE, HeaderValue};
use http::request::Parts;
use mandoline_core::owner::remembered::RequestDigest;
use ring::digest::{Context, SHA256};
use serde::Serialize;

use crate::http::headers::{AUTH, IDEMPOTENCY_KEY, SUBJECT};
use crate::keyed::codec::catch_panic;
use crate::keyed::error::{Error, REQUEST_ID_MAX_BYTES};

/// What an entry was made for.
pub(super) enum Purpose {
    /// Work of the task's own, which no caller repeats.
    OwnWork,
    /// A request or a call. Its id is boxed, because most have none.
    Request(Option<Box<RequestId>>),
}

/// A request's id, and all that tells the request from another one except its body.
pub(super) struct RequestId {
    pub(super) text: Box<str>,
    /// Clients choose their ids, so they must not be able to use up those of calls.
    namespace: &'static str,
    origin: Context,
    /// A second change would be taken for a repeat of the first.
    pub(super) is_used: AtomicBool,
}

impl RequestId {
    /// Reads the header `Idempotency-Key`, if the request has it.
    pub(super) fn of_request(head: &Parts) -> Result<Option<Box<Self>>, Error> {
        let mut ids = head.headers.get_all(IDEMPOTENCY_KEY).iter().map(HeaderValue::to_str);
        let is_valid = |text: &str| {
            (1..=REQUEST_ID_MAX_BYTES).contains(&text.len())
                && text.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let text = match (ids.next(), ids.next()) {
            (None, _) => return Ok(None),
            (Some(Ok(text)), None) if is_valid(text) => text,
            _ => return Err(Error::InvalidRequestId),
        };

        let mut origin = Context::new(&SHA256);
        add(&mut origin, head.method.as_str().as_bytes());
        add(&mut origin, head.uri.path_and_query().map_or("", |it| it.as_str()).as_bytes());
        // A token may be renewed between two attempts, so it counts only if the name is unknown.
        let caller = match head.headers.contains_key(SUBJECT) {
            true => [AUTH, SUBJECT],
            false => [AUTHORIZATION, COOKIE],
        };
        for name in &caller {
            // HTTP/2 splits cookies, and a task that forwards the request joins them like this.
            let lines: Vec<_> = head.headers.get_all(name).iter().map(|it| it.as_bytes()).collect();
            add(&mut origin, name.as_str().as_bytes());
            add(&mut origin, &lines.join(&b"; "[..]));
        }
        Ok(Some(Self::new(text, "request", origin)))
    }

    /// Takes the id of a call from a task of the job.
    pub(super) fn of_call(id: &str) -> Box<Self> {
        Self::new(id, "call", Context::new(&SHA256))
    }

    fn new(text: &str, namespace: &'static str, origin: Context) -> Box<Self> {
        Box::new(Self { text: text.into(), namespace, origin, is_used: AtomicBool::new(false) })
    }

    pub(super) fn digest(&self, body: &(impl Serialize + ?Sized)) -> Result<RequestDigest, Error> {
        let body = catch_panic(|| Cbor::serialized(body).ok()).flatten();
        let mut body = body.ok_or(Error::Misconfigured(BAD_BODY))?;
        sort_maps(&mut body);
        let mut content = self.origin.clone();
        add(&mut content, &encoded(&body));

        let mut id = Context::new(&SHA256);
        add(&mut id, self.namespace.as_bytes());
        add(&mut id, self.text.as_bytes());
        Ok(RequestDigest { id: first_half(id), content: first_half(content) })
    }
}

/// The order of a `HashMap` differs between two attempts.
fn sort_maps(item: &mut Cbor) {
    match item {
        Cbor::Array(items) => items.iter_mut().for_each(sort_maps),
        Cbor::Tag(_, inner) => sort_maps(inner),
        Cbor::Map(pairs) => {
            pairs.iter_mut().for_each(|(_, value)| sort_maps(value));
            pairs.sort_by_cached_key(|(key, _)| encoded(key));
        }
        _ => {}
    }
}

fn encoded(item: &Cbor) -> Vec<u8> {
    let mut bytes = Vec::new();
    ciborium::into_writer(item, &mut bytes).expect("a vector takes any item");
    bytes
}

fn add(context: &mut Context, field: &[u8]) {
    context.update(&(field.len() as u64).to_be_bytes());
    context.update(field);
}

fn first_half(context: Context) -> [u8; 16] {
    *context.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

const BAD_BODY: &str = "the body that the handler gave to Entry::once cannot be serialised: give it the request's bytes";
