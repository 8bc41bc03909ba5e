//! Finds out who calls, and admits or rejects the call.
//!
//! A caller proves its name in the access file by its token or its certificate. Shared tokens are
//! accepted too, until the operator removes them.

use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use mandoline_access::caller::{CallCounts, Caller};
use mandoline_access::caller_list::{CallerList, CallerProofError, NamedCaller};
use mandoline_access::job_callers::job_callers_message;
use mandoline_access::join_token::JoinToken;
use mandoline_access::rights::Need;
use mandoline_core::model::name::JobName;
use mandoline_distributor::connections::{ConnectionSlot, PortKind};
use mandoline_proto::metadata::{CALLER, NODE_PROOF, RELAYED_FOR};
use mandoline_proto::pb;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::Status;

use crate::access_config::AccessConfig;
use crate::access_file::AccessFile;

/// Admits the calls of a port.
#[derive(Clone, Debug)]
pub struct AccessGuard {
    token: Option<JoinToken>,
    operators: Option<OperatorAccess>,
    file: Option<AccessFile>,
    port: PortKind,
    counts: Arc<CallCounts>,
}

/// The token of operators, and the paths of the calls that need it.
#[derive(Clone, Debug)]
struct OperatorAccess {
    token: JoinToken,
    is_protected: fn(&str) -> bool,
}

/// Why a port does not know who has sent a request. Its `Status` advises the user of a program.
#[derive(Debug)]
pub enum IdentityError {
    /// The request shows no token.
    NoToken,
    /// The request shows a token that this port does not know.
    UnknownToken,
    /// The token or the certificate proves no name.
    Proof(CallerProofError),
    /// The request is forwarded for another caller, and that is refused.
    Forwarded(Status),
}

impl From<IdentityError> for Status {
    fn from(error: IdentityError) -> Self {
        match error {
            IdentityError::NoToken => Self::unauthenticated(
                "this cluster requires a token: give --token-file or MANDOLINE_TOKEN",
            ),
            IdentityError::UnknownToken => Self::unauthenticated(
                "the token is not this cluster's: check --token-file or MANDOLINE_TOKEN",
            ),
            IdentityError::Proof(problem) => Self::unauthenticated(problem.to_string()),
            IdentityError::Forwarded(status) => status,
        }
    }
}

impl AccessGuard {
    /// Requires what `access` says.
    pub fn new(access: &AccessConfig) -> Self {
        Self {
            token: access.token.clone(),
            operators: None,
            file: access.callers.clone(),
            port: PortKind::Clients,
            counts: Arc::default(),
        }
    }

    /// Requires another token for some calls. It is good for all others, too.
    pub(crate) fn protect(&mut self, token: JoinToken, is_protected: fn(&str) -> bool) {
        self.operators = Some(OperatorAccess { token, is_protected });
    }

    /// Returns the guard of a port. Both ports of a node count their calls together.
    pub(crate) fn of_port(self, port: PortKind) -> Self {
        Self { port, ..self }
    }

    /// Returns what was counted about callers.
    pub fn counts(&self) -> Arc<CallCounts> {
        Arc::clone(&self.counts)
    }

    /// Returns the access file.
    pub const fn file(&self) -> Option<&AccessFile> {
        self.file.as_ref()
    }

    /// Describes the callers that may follow a job here, for the ports of its tasks.
    pub fn job_callers(&self, job: &JobName) -> pb::JobCallers {
        let Some(file) = &self.file else { return pb::JobCallers::default() };
        let operators = self.operators.as_ref().map(|operators| &operators.token);
        let shared = [self.token.as_ref(), operators].into_iter().flatten();
        let shared = shared.flat_map(JoinToken::digests).collect();
        job_callers_message(&file.active().callers, shared, job)
    }

    /// Admits or rejects a gRPC call.
    pub(crate) fn admit_call(
        &self,
        path: &str,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Caller, Status> {
        let caller = self.admit(headers, extensions)?;
        if let Some(operators) = &self.operators
            && caller.name().is_none()
            && (operators.is_protected)(path)
            && !is_shown(&operators.token, headers)
        {
            caller.count_refusal("lacks the operators' token");
            return Err(Status::permission_denied(
                "this change needs the token of operators: give it with --token-file or MANDOLINE_TOKEN",
            ));
        }
        Ok(caller)
    }

    /// Admits or rejects a request, of gRPC or plain HTTP. The services ask the caller for its
    /// rights.
    pub fn admit(&self, headers: &HeaderMap, extensions: &Extensions) -> Result<Caller, Status> {
        let caller = self.identify(headers, extensions)?;
        if self.port == PortKind::Clients {
            return Ok(caller);
        }
        caller.require(Need::Peer)?;
        match headers.get(RELAYED_FOR) {
            Some(name) => self.relayed_caller(&caller, name.to_str().unwrap_or("?")),
            None => Ok(caller),
        }
    }

    /// Returns the caller that another node has verified, with the rights that this node gives it.
    fn relayed_caller(&self, relay: &Caller, name: &str) -> Result<Caller, Status> {
        let counts = Arc::clone(&self.counts);
        let caller = match &self.file {
            None => Some(Caller::unnamed(false, counts)),
            Some(_) if name.is_empty() => {
                self.token.is_some().then(|| Caller::unnamed(false, counts))
            }
            Some(file) => file.active().callers.named(name).map(|it| Caller::named(it, counts)),
        };
        caller.map(Caller::relayed).ok_or_else(|| {
            relay.count_refusal("relays a call of an unknown caller");
            Status::unauthenticated(
                "the leader does not know this caller: give all nodes the same access file and tokens",
            )
        })
    }

    /// Finds out who has sent a request. On the port for clients, that admits the request.
    pub fn identify(
        &self,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Caller, IdentityError> {
        let mut problem = None;
        if let Some(file) = &self.file {
            let callers = &file.active().callers;
            match find(callers, headers, extensions) {
                Ok(Some(caller)) => {
                    return self.named(caller, callers, headers).map_err(IdentityError::Forwarded);
                }
                Ok(None) => {}
                Err(ended @ CallerProofError::TokenEnded(..)) => {
                    return Err(self.refuse_proof(ended));
                }
                // The shared token still counts beside a certificate without a name.
                Err(why) => problem = Some(why),
            }
        }

        let is_operator =
            || self.operators.as_ref().is_some_and(|operators| is_shown(&operators.token, headers));
        let is_admitted = match &self.token {
            Some(token) => is_shown(token, headers) || is_operator(),
            None => self.file.is_none() || is_operator(),
        };
        if is_admitted {
            let caller = Caller::unnamed(self.is_node(headers), Arc::clone(&self.counts));
            let client = extensions.get::<ConnectionSlot>().map(ConnectionSlot::peer);
            return Ok(match &self.file {
                Some(_) => caller.by_shared_token(client),
                None => caller,
            });
        }

        let (why, error) = match problem {
            Some(problem) => return Err(self.refuse_proof(problem)),
            None if headers.contains_key(AUTHORIZATION) => {
                ("shows an unknown token", IdentityError::UnknownToken)
            }
            None => ("shows no token", IdentityError::NoToken),
        };
        self.counts.refuse("", why);
        Err(error)
    }

    /// Counts a token or a certificate that proves no name, by its cause.
    fn refuse_proof(&self, problem: CallerProofError) -> IdentityError {
        let (caller, why) = match &problem {
            CallerProofError::TokenEnded(caller, _) => (&**caller, "shows a token that has ended"),
            CallerProofError::Certificate(why) => ("", &**why),
            // The names are the client's own text, so they stay out of the counts.
            CallerProofError::UnknownNames(_) => {
                ("", "its certificate names no caller of the access file")
            }
        };
        self.counts.refuse(caller, why);
        IdentityError::Proof(problem)
    }

    /// Saves the credentials of a request for later checks. Returns `None` without an access file,
    /// since only that file changes rights.
    pub(crate) fn admission(
        &self,
        shown: &HeaderMap,
        connection: &Extensions,
    ) -> Option<Admission> {
        let file = self.file.clone()?;
        let mut headers = HeaderMap::new();
        for name in
            [AUTHORIZATION, HeaderName::from_static(CALLER), HeaderName::from_static(RELAYED_FOR)]
        {
            headers.extend(shown.get(&name).map(|value| (name, value.clone())));
        }
        let mut extensions = Extensions::new();
        if let Some(slot) = connection.get::<ConnectionSlot>() {
            extensions.insert(slot.clone());
        }
        Some(Admission { guard: self.clone(), file, headers, extensions })
    }

    /// Returns a caller with a proven name. A node that forwards a call has proved the name of its
    /// caller.
    fn named(
        &self,
        caller: Arc<NamedCaller>,
        callers: &CallerList,
        headers: &HeaderMap,
    ) -> Result<Caller, Status> {
        let caller = Caller::named(caller, Arc::clone(&self.counts));
        let Some(forwarded) = headers.get(CALLER) else { return Ok(caller) };
        caller.require(Need::Peer)?;
        let name = forwarded.to_str().unwrap_or_default();
        match callers.named(name) {
            Some(named) => Ok(Caller::named(named, Arc::clone(&self.counts)).by_node()),
            None => {
                caller.count_refusal("forwards a call of an unknown caller");
                Err(Status::unauthenticated(format!(
                    "the leader's access file has no caller {name}: give all nodes the same file"
                )))
            }
        }
    }

    /// Returns true if the caller has proved that it is a node. Without an operators' token and an
    /// access file no node can prove that, so all count as nodes.
    fn is_node(&self, headers: &HeaderMap) -> bool {
        let Some(operators) = &self.operators else { return self.file.is_none() };
        let proof = headers.get(NODE_PROOF);
        proof.is_some_and(|proof| operators.token.is_proved_by(proof.as_bytes()))
    }
}

/// The credentials of a request, to admit it again when the access file has changed.
pub(crate) struct Admission {
    guard: AccessGuard,
    file: AccessFile,
    headers: HeaderMap,
    extensions: Extensions,
}

impl Admission {
    /// Admits the request again.
    pub(crate) fn repeat(&self) -> Result<Caller, Status> {
        self.guard.admit(&self.headers, &self.extensions)
    }

    /// Waits until the callers in force have been replaced.
    pub(crate) fn replaced(&self) -> WaitForCancellationFutureOwned {
        self.file.active().replaced.clone().cancelled_owned()
    }
}

/// Finds the caller that has the token or the certificate of a request.
fn find(
    callers: &CallerList,
    headers: &HeaderMap,
    extensions: &Extensions,
) -> Result<Option<Arc<NamedCaller>>, CallerProofError> {
    let names = extensions.get::<ConnectionSlot>().and_then(ConnectionSlot::client_names);
    let names = names.map(|names| names.as_deref().map_err(|why| *why));
    callers.identify(headers.get(AUTHORIZATION).map(HeaderValue::as_bytes), names)
}

fn is_shown(token: &JoinToken, headers: &HeaderMap) -> bool {
    headers.get(AUTHORIZATION).is_some_and(|shown| token.is_shown(shown.as_bytes()))
}

#[cfg(test)]
mod tests {
    use mandoline_access::caller_token::{CallerToken, TokenDigest};
    use tonic::Code;

    use super::*;

    const OLD: &str = "0123456789abcdef";
    const NEW: &str = "fedcba9876543210";

    fn with(token: &str) -> HeaderMap {
        let shown = HeaderValue::from_str(&format!("Bearer {token}")).unwrap();
        HeaderMap::from_iter([(AUTHORIZATION, shown)])
    }

    fn guard(token: Option<&str>) -> AccessGuard {
        let token = token.map(|token| JoinToken::new(token).unwrap());
        AccessGuard::new(&AccessConfig { token, ..AccessConfig::default() })
    }

    fn code(guard: &AccessGuard, path: &str, headers: &HeaderMap) -> Code {
        let admitted = guard.admit_call(path, headers, &Extensions::new());
        admitted.map_or_else(|status| status.code(), |_| Code::Ok)
    }

    #[test]
    fn a_call_is_let_in_by_the_token_alone() {
        let closed = guard(Some(OLD));
        assert_eq!(code(&closed, "/", &with(OLD)), Code::Ok);
        let bare = HeaderMap::from_iter([(AUTHORIZATION, HeaderValue::from_static(OLD))]);
        for stranger in [with(NEW), with(&format!("{OLD}0")), bare, HeaderMap::new()] {
            let status = closed.admit(&stranger, &Extensions::new()).unwrap_err();
            assert_eq!(status.code(), Code::Unauthenticated);
            assert!(!status.message().contains("0123"), "{status}");
        }
        assert_eq!(closed.counts().refused(), 4);
        assert_eq!(code(&guard(None), "/", &HeaderMap::new()), Code::Ok);
    }

    #[test]
    fn operators_have_a_token_of_their_own() {
        for cluster_token in [None, Some(OLD)] {
            let mut guard = guard(cluster_token);
            guard.protect(JoinToken::new(NEW).unwrap(), |path| path == "/change");
            assert_eq!(code(&guard, "/change", &with(NEW)), Code::Ok);
            assert_eq!(code(&guard, "/read", &with(NEW)), Code::Ok);
            assert_eq!(code(&guard, "/read", &with(OLD)), Code::Ok);
            assert_eq!(code(&guard, "/change", &with(OLD)), Code::PermissionDenied);
            let nothing = code(&guard, "/change", &HeaderMap::new());
            assert!(matches!(nothing, Code::PermissionDenied | Code::Unauthenticated));
        }
    }

    /// Returns callers with these tokens and rights.
    fn callers(rows: &[(&str, &str, &str)]) -> CallerList {
        CallerList::new(rows.iter().map(|(name, token, may)| NamedCaller {
            name: (*name).to_owned(),
            certificates: vec![],
            tokens: vec![CallerToken { digest: TokenDigest::of(token.as_bytes()), until: None }],
            may: may.split(", ").map(|right| right.parse().unwrap()).collect(),
        }))
        .unwrap()
    }

    #[test]
    fn a_token_that_has_ended_is_refused_though_the_server_shares_it() {
        let caller = |name: &str, token: &str, until: &str, may: &str| NamedCaller {
            name: name.to_owned(),
            certificates: vec![],
            tokens: vec![format!("{}{until}", TokenDigest::of(token.as_bytes())).parse().unwrap()],
            may: vec![may.parse().unwrap()],
        };
        let known = CallerList::new([
            caller("carts", OLD, " until 2020-01-01", "serve carts"),
            caller("nodes", NEW, "", "peer"),
        ]);
        let known = known.unwrap();
        let access = AccessConfig {
            token: Some(JoinToken::new(OLD).unwrap()),
            callers: Some(AccessFile::new(known.clone(), move || Ok(known.clone()))),
            ..AccessConfig::default()
        };
        let mut guard = AccessGuard::new(&access);
        guard.protect(JoinToken::new(OLD).unwrap(), |_| false);
        let refused = guard.admit(&with(OLD), &Extensions::new()).unwrap_err();
        assert!(refused.message().contains("the token of carts ended on 2020-01-01"), "{refused}");
    }

    #[test]
    fn a_named_caller_has_its_own_rights_and_the_shared_token_keeps_those_of_before() {
        let known = callers(&[("node", "n-token", "peer"), ("carts", "c-token", "serve carts")]);
        let file = Some(AccessFile::new(known.clone(), move || Ok(known.clone())));
        for token in [None, Some(JoinToken::new(OLD).unwrap())] {
            let access = AccessConfig { token, callers: file.clone(), ..AccessConfig::default() };
            let guard = AccessGuard::new(&access);
            let caller = |headers: &HeaderMap| guard.admit(headers, &Extensions::new());
            let carts = caller(&with("c-token")).unwrap();
            assert_eq!((carts.name(), carts.is_node()), (Some("carts"), false));
            assert!(carts.may(Need::Call("carts")) && !carts.may(Need::Call("cart")));
            let refused = carts.require(Need::Operate("carts")).unwrap_err();
            assert!(refused.message().contains("`operate carts`"), "{refused}");
            assert_eq!(caller(&with(OLD)).is_ok(), access.token.is_some());
            assert!(caller(&HeaderMap::new()).is_err());
            // Only a node may name another caller.
            let mut forwarded = with("n-token");
            forwarded.insert(CALLER, HeaderValue::from_static("carts"));
            let by_node = caller(&forwarded).unwrap();
            assert_eq!((by_node.name(), by_node.is_node()), (Some("carts"), true));
            forwarded.insert(CALLER, HeaderValue::from_static("bob"));
            assert!(caller(&forwarded).unwrap_err().message().contains("no caller bob"));
            let mut forged = with("c-token");
            forged.insert(CALLER, HeaderValue::from_static("node"));
            assert_eq!(caller(&forged).unwrap_err().code(), Code::PermissionDenied);
            let guard = guard.clone().of_port(PortKind::Peers);
            assert_eq!(code(&guard, "/", &with("n-token")), Code::Ok);
            assert_eq!(code(&guard, "/", &with("c-token")), Code::PermissionDenied);
        }
    }
}
