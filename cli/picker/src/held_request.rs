//! A request that has no endpoint yet: whether its body is needed, and which session it belongs to.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, HOST, UPGRADE};
use http::request::Parts;
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_recipe::key_without_session;
use mandoline_core::model::key_source::KeyError;
use mandoline_proto::external::envoy_ext_proc::HeaderMutation;
use mandoline_upstream::llm::request::is_upload;

use crate::held_body::{BodyBudget, HeldBody};
use crate::messages::{DESTINATION, set_header};
use crate::parents::Parents;
use crate::refusal::Refusal;

/// How the picker reads requests.
#[derive(Debug)]
pub(crate) struct RequestRules {
    pub(crate) key: KeyFrom,
    pub(crate) budget: Arc<BodyBudget>,
    /// Whether a header may replace the model.
    pub(crate) model_rewrite: bool,
    /// With `--follow-parents`.
    pub(crate) parents: Option<Parents>,
}

/// A request, as far as it has arrived.
#[derive(Debug)]
pub(crate) struct HeldRequest {
    /// The head without the reserved headers.
    pub(crate) head: Parts,
    /// The changes to the head that the gateway must make.
    pub(crate) changes: HeaderMutation,
    /// The endpoints that the gateway allows. `None`: all.
    pub(crate) candidates: Option<Vec<SocketAddr>>,
    pub(crate) body: HeldBody,
    new_model: Option<String>,
}

/// The session of a request.
#[derive(Debug)]
pub(crate) struct LlmSession {
    pub(crate) key: SliceKey,
    /// The value of `x-session-token` that gives the same key, if the key came from the body.
    pub(crate) token: Option<Bytes>,
}

impl HeldRequest {
    /// Begins a request, and removes the headers that a client must not set.
    pub(crate) fn new(mut head: Parts, rules: &RequestRules) -> Self {
        let new_model = if rules.model_rewrite { head.headers.get(MODEL_REWRITE) } else { None };
        let new_model = new_model.and_then(|name| name.to_str().ok()).map(str::to_owned);
        let names = head.headers.keys().map(|name| name.as_str());
        let remove_headers: Vec<String> =
            names.filter(|name| is_reserved(name)).map(str::to_owned).collect();
        for name in &remove_headers {
            head.headers.remove(name);
        }
        let changes = HeaderMutation { set_headers: Vec::new(), remove_headers };
        let body = HeldBody::new(Arc::clone(&rules.budget));
        Self { head, changes, candidates: None, body, new_model }
    }

    /// Returns true if the request must wait for its whole body.
    pub(crate) fn needs_body(&self, rules: &RequestRules) -> bool {
        // The client of a WebSocket sends nothing until the server has answered.
        let upgrade = self.head.headers.get(UPGRADE);
        let is_websocket =
            upgrade.is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
        let is_needed = self.new_model.is_some() || rules.key.needs_body(&self.key_input());
        is_needed && !is_websocket && !is_upload(&self.head.headers)
    }

    /// Finds the session, and replaces the model if a header asks for that. Both may parse the
    /// body.
    pub(crate) fn prepare(&mut self, rules: &RequestRules) -> Result<LlmSession, Refusal> {
        let has_body = !self.body.as_ref().is_empty();
        let session = if has_body && rules.key.needs_body(&self.key_input()) {
            self.session_in_body(&rules.key)
        } else {
            rules.key.find_in(&self.key_input()).map(|key| self.by_head(key, rules))
        };
        let session = session.map_err(Refusal::BadKey)?;
        if has_body && let Some(name) = &self.new_model {
            self.body.replace_model(name)?;
            let length = self.body.as_ref().len().to_string();
            self.changes.set_headers.push(set_header(CONTENT_LENGTH.as_str(), length));
        }
        Ok(session)
    }

    /// Returns true if `prepare` takes so long that it would delay the tokens of other streams.
    pub(crate) fn is_slow_to_prepare(&self) -> bool {
        self.body.as_ref().len() > LONG_BODY_BYTES
            || self.head.headers.contains_key(CONTENT_ENCODING)
    }

    fn session_in_body(&self, recipe: &KeyFrom) -> Result<LlmSession, KeyError> {
        self.body.with_content(&self.head.headers, |content| {
            let body = Some(content).filter(|content| !content.is_empty());
            let input = KeyInput { body, ..self.key_input() };
            // Other recipes do not take a token back, and their keys may be no hashes.
            if recipe.to_string() != "llm-session" {
                return Ok(LlmSession { key: recipe.find_in(&input)?, token: None });
            }
            let token = recipe.bytes_in(&input)?;
            let key = SliceKey::of(&token);
            let has_session = key != key_without_session(self.head.method.as_str());
            Ok(LlmSession { key, token: has_session.then(|| token.into()) })
        })
    }

    fn by_head(&mut self, key: SliceKey, rules: &RequestRules) -> LlmSession {
        LlmSession { key: self.root_of(key, rules), token: None }
    }

    /// Returns the root of a sub-agent, and remembers its parent. If a request names a parent,
    /// `key` is the parent's key.
    fn root_of(&mut self, key: SliceKey, rules: &RequestRules) -> SliceKey {
        let Some(parents) = &rules.parents else { return key };
        if self.head.headers.remove(PARENT).is_none() {
            return key;
        }
        // This header names the root, so it would hide the request's own id.
        self.head.headers.remove("x-codex-turn-metadata");
        let input = self.key_input();
        if !rules.key.needs_body(&input)
            && let Ok(child) = rules.key.find_in(&input)
            && child != key
        {
            parents.note(child, key);
        }
        parents.root(key)
    }

    /// Returns the length of the whole body, if it is known.
    pub(crate) fn body_bytes(&self) -> Option<u64> {
        match self.body.as_ref().len() {
            0 => self.head.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok(),
            held => Some(held as u64),
        }
    }

    fn key_input(&self) -> KeyInput<'_> {
        let host = self.head.headers.get(HOST).and_then(|host| host.to_str().ok());
        let body = Some(self.body.as_ref()).filter(|body| !body.is_empty());
        KeyInput { head: &self.head, host, client: None, body }
    }
}

/// Returns true if only a picker or a gateway may set a header. The sidecars of llm-d connect to
/// the address in headers such as `x-prefiller-host-port`.
fn is_reserved(name: &str) -> bool {
    let names_a_server =
        name == "x-prefiller-url" || name.ends_with("-host-port") || name.ends_with("-hosts-ports");
    name.starts_with(DESTINATION) || name == MODEL_REWRITE || names_a_server
}

/// A longer body takes a millisecond or more to parse.
const LONG_BODY_BYTES: usize = 256 << 10;
const PARENT: &str = "x-parent-session-id";
const MODEL_REWRITE: &str = "x-gateway-model-name-rewrite";

#[cfg(test)]
mod tests {
    use mandoline_config_values::units::ByteSize;

    use super::*;

    /// Sends requests as `(session, parent, root)`. Each must get the key of its root.
    #[track_caller]
    fn check(parents: Option<Parents>, requests: &[(&str, &str, &str)]) {
        let key = "llm-session".parse();
        let budget = BodyBudget::new(ByteSize(1), ByteSize(1));
        let rules = RequestRules { key: key.unwrap(), budget, model_rewrite: false, parents };
        let key_of = |session: &str, parent: &str| {
            let head = http::Request::get("/").header("x-session-id", session);
            let (head, ()) = head.header(PARENT, parent).body(()).unwrap().into_parts();
            HeldRequest::new(head, &rules).prepare(&rules).unwrap().key
        };
        for (session, parent, root) in requests {
            let head = http::Request::get("/").header("x-session-id", *root).body(()).unwrap();
            let root = rules.key.find(&head.into_parts().0).unwrap();
            assert_eq!(key_of(session, parent), root, "{session} below {parent}");
        }
    }

    #[test]
    fn sub_agents_of_any_depth_join_their_root_if_the_picker_follows_parents() {
        check(None, &[("b", "a", "a"), ("c", "b", "b")]);
        check(Some(Parents::new()), &[("b", "a", "a"), ("c", "b", "a"), ("d", "c", "a")]);
        check(Some(Parents::new()), &[("c", "b", "b"), ("b", "a", "a"), ("c", "b", "a")]);
    }
}
