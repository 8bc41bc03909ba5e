//! The auth methods of a running proxy: tokens, API keys, or a service that decides about each
//! request.

mod service;
mod token_keys;

use std::sync::Arc;

use mandoline_identity::api_keys::ApiKeys;
use mandoline_identity::token::TokenRules;

use crate::config::auth::{AcceptedAuth, CredentialSource};
pub use crate::identity::auth_method::service::AuthService;
pub(crate) use crate::identity::auth_method::service::{
    AcceptedHead, AuthQuery, AuthServiceError, AuthVerdict, RequestHead,
};
pub use crate::identity::auth_method::token_keys::{FETCH_INTERVAL_MIN, KeyFetcher, TokenKeys};

/// A way for callers to prove who they are.
#[derive(Clone, Debug)]
pub struct AuthMethod {
    /// Its name in routes, and in the header `mandoline-auth`.
    pub name: Arc<str>,
    /// The location of the proof in a request.
    pub from: CredentialSource,
    /// The proof.
    pub proof: Proof,
}

/// A proof of identity.
#[derive(Clone, Debug)]
pub enum Proof {
    /// A JSON web token that follows these rules, signed with one of these keys.
    Token(TokenRules, TokenKeys),
    /// An API key.
    ApiKey(Arc<ApiKeys>),
    /// Any request that this service accepts.
    Service(AuthService),
}

/// The proofs that a route accepts.
pub(crate) type RouteAuth = AcceptedAuth<Arc<AuthMethod>>;

impl RouteAuth {
    /// Returns the service that decides, if there is one, and its method.
    pub(crate) fn service(&self) -> Option<(&Arc<AuthMethod>, &AuthService)> {
        self.methods.iter().find_map(|method| match &method.proof {
            Proof::Service(service) => Some((method, service)),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_fetch_that_ends_during_a_check_counts_as_newer() {
        let (mut keys, fetcher) = TokenKeys::fetched(Duration::MAX);
        keys.mark_seen();
        fetcher.publish(None);
        assert!(keys.wait_for_newer().await);
        keys.mark_seen();
        assert!(!keys.wait_for_newer().await, "the next fetch is not due");
    }
}
