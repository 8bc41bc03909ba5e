//! The join token on gRPC calls: a client adds it, and a server checks it.

use mandoline_access::join_token::JoinToken;
use mandoline_proto::metadata::NODE_PROOF;
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// Adds the join token to each call, if there is one.
#[derive(Clone, Debug)]
pub struct TokenInjector {
    pub(super) token: Option<JoinToken>,
    pub(super) node: Option<JoinToken>,
}

impl Interceptor for TokenInjector {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        // A forwarded call has the token of its caller.
        if let Some(token) = &self.token
            && !request.metadata().contains_key("authorization")
        {
            request.metadata_mut().insert("authorization", token.header());
        }
        if let Some(node) = &self.node {
            request.metadata_mut().insert(NODE_PROOF, node.proof());
        }
        Ok(request)
    }
}

/// Rejects calls without the token, if there is one.
#[derive(Clone, Debug, Default)]
pub struct TokenVerifier {
    pub(super) token: Option<JoinToken>,
}

impl TokenVerifier {
    /// Returns true if there is a token, and a call shows it in the header `authorization`.
    pub fn is_shown(&self, authorization: Option<&[u8]>) -> bool {
        let token = self.token.as_ref().zip(authorization);
        token.is_some_and(|(token, shown)| token.is_shown(shown))
    }

    /// Rejects a call that does not show the token.
    pub fn check(&self, authorization: Option<&[u8]>) -> Result<(), Status> {
        if self.token.is_none() || self.is_shown(authorization) {
            return Ok(());
        }
        Err(Status::unauthenticated("this task requires its cluster's token"))
    }
}
