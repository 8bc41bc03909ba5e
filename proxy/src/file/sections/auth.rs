//! The sections `auth` and `verified_headers` of a proxy's configuration file: how callers prove
//! who they are, and how tasks learn it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mandoline::http::key::KeyFrom;
use mandoline_config_values::text::Text;
use mandoline_config_values::units::AsDuration;
use mandoline_config_values::yaml_file;
use mandoline_config_values::yaml_file::deserializer::Spanned;
use mandoline_core::model::user_error::UserError;
use mandoline_identity::api_keys::ApiKeys;
use mandoline_identity::key_set::{KeySet, KeySetOrigin};
use mandoline_identity::token::{AssertionSigner, TokenRules};
use mandoline_upstream::http_client::ServiceUrl;
use serde::Deserialize;
use tracing::warn;

use crate::config::auth::{AcceptedAuth, CredentialSource};
use crate::config::headers::{FieldName, HeaderKey};
use crate::config::timeouts::TIMEOUT_MAX;
use crate::file::named_texts::NamedTexts;
use crate::file::remote_texts::RemoteText;
use crate::file::sections::names::{ANONYMOUS, suggest};
use crate::file::transport::{TaskTlsSection, tls_to};
use crate::identity::auth_method::TokenKeys;
use crate::messages::verified_headers::VerifiedHeaders;
use crate::services::auth_client::{AuthServiceConfig, AuthServiceUrl};
use crate::services::plan::{AuthPlan, ProofPlan};

/// A way for callers to prove who they are.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "auth"))]
#[cfg_attr(
    test,
    schemars(
        description = "An auth method. It has exactly one of `jwt`, `api_keys` and `service`."
    )
)]
#[cfg_attr(test, schemars(extend("oneOf" = [
    { "required": ["jwt"] },
    { "required": ["api_keys"] },
    { "required": ["service"], "not": { "required": ["from"] } },
])))]
pub(crate) struct AuthSection {
    /// Accepts JSON web tokens.
    jwt: Option<JwtSection>,
    /// A file or `document:NAME` with a name and a key's SHA-256 digest on each line.
    api_keys: Option<PathBuf>,
    /// Asks a service about each request.
    service: Option<ServiceSection>,
    /// Where the head has the proof, such as `cookie:session`. The default is `Authorization:
    /// Bearer` for tokens, and `x-api-key` for API keys.
    #[cfg_attr(test, schemars(with = "Option<Text<crate::file::schema::KeyForm>>"))]
    from: Option<Text<KeyFrom>>,
}

/// JSON web tokens.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "jwt"))]
struct JwtSection {
    /// The issuer's JWK set: its `jwks_uri`, a file, or `document:NAME`.
    keys: String,
    /// The accepted values of `iss`. With `[]`, any issuer passes. That is the default for keys in
    /// a file or a document, while a `jwks_uri` needs this field.
    issuers: Option<Vec<String>>,
    /// The accepted values of `aud`. By default only tokens without `aud` pass.
    #[serde(default)]
    audiences: Vec<String>,
    /// The claim that names the caller, such as `client_id` for machines.
    #[cfg_attr(test, schemars(extend("default" = "sub")))]
    subject: Option<String>,
    /// The TLS settings for the issuer. By default the system's CAs apply.
    tls: Option<TaskTlsSection>,
}

/// A service that decides about each request.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "auth_service"))]
struct ServiceSection {
    /// An `http://` or `https://` URL, or `grpc://HOST:PORT` for Envoy's `ext_authz`.
    url: Text<AuthServiceUrl>,
    /// The header of the service's response that names the caller.
    subject: Option<FieldName>,
    /// How long the service may take, 1ms to 24h, before the client gets a 503.
    #[serde(default = "default_timeout", with = "AsDuration")]
    timeout: Duration,
    /// The TLS settings for an `https` URL. By default the system's CAs apply.
    tls: Option<TaskTlsSection>,
}

/// The default time for a service to decide.
const fn default_timeout() -> Duration {
    Duration::from_secs(1)
}

impl AuthSection {
    /// Returns the method.
    pub(crate) fn method(&self, texts: &NamedTexts) -> Result<AuthPlan, UserError> {
        let given = self.from.clone().map(|Text(from)| CredentialSource::Part(from));
        let (proof, default_source) = match (&self.jwt, &self.api_keys, &self.service) {
            (None, None, Some(service)) if given.is_none() => {
                (service.proof(&texts.folder)?, CredentialSource::Bearer)
            }
            (None, None, Some(_)) => {
                return Err(UserError::new("a service sees the whole head of a request")
                    .try_this("remove from"));
            }
            (Some(jwt), None, None) => (jwt.proof(texts)?, CredentialSource::Bearer),
            (None, Some(file), None) => {
                let from = "header:x-api-key".parse().expect("a header is a place");
                (api_keys(file, texts)?, CredentialSource::Part(from))
            }
            _ => {
                return Err(UserError::new("an auth method needs exactly one proof")
                    .try_this("give jwt, api_keys or service"));
            }
        };
        if let Some(Text(from)) = &self.from
            && from.reads_body()
        {
            return Err(UserError::new(format!("from: {from} is in the body")).try_this(
                "use a header or a cookie: the proxy checks who calls before it reads a body",
            ));
        }
        Ok(AuthPlan { from: given.unwrap_or(default_source), proof })
    }

    /// Returns its settings for TLS.
    pub(crate) fn tls(&self) -> impl Iterator<Item = &TaskTlsSection> {
        let service = self.service.iter().flat_map(|service| &service.tls);
        self.jwt.iter().flat_map(|jwt| &jwt.tls).chain(service)
    }

    /// Returns the names of the texts that the method needs, or the URL of an issuer's keys.
    pub(crate) fn texts(&self) -> impl Iterator<Item = &Path> {
        let keys = self.jwt.iter().map(|jwt| Path::new(&jwt.keys));
        self.api_keys.iter().map(PathBuf::as_path).chain(keys)
    }
}

fn api_keys(file: &Path, texts: &NamedTexts) -> Result<ProofPlan, UserError> {
    let keys = ApiKeys::parse(&texts.read(file)?).map_err(|error| {
        UserError::new(format!("the API keys in {} cannot be used", file.display())).because(error)
    })?;
    Ok(ProofPlan::ApiKey(Arc::new(keys)))
}

impl JwtSection {
    fn proof(&self, texts: &NamedTexts) -> Result<ProofPlan, UserError> {
        let rules = TokenRules {
            issuers: self.issuers.clone().unwrap_or_default(),
            audiences: self.audiences.clone(),
            subject: self.subject.clone(),
        };
        // A key set with a checksum never changes, so it is fetched once.
        if self.keys.contains("://") && RemoteText::parse(&self.keys).is_none() {
            let url: ServiceUrl = self.keys.parse().map_err(UserError::new)?;
            if self.issuers.is_none() {
                return Err(UserError::new("keys from a URL need issuers")
                    .because("a provider may sign the tokens of all its customers with the same keys")
                    .try_this("add the `iss` of your tokens, as in issuers: ['https://login.example.com/']. To accept any issuer, write issuers: []"));
            }
            let tls = tls_to(&url, url.is_secure, self.tls.as_ref(), &texts.folder)?;
            return Ok(ProofPlan::TokenOf(rules, (url, tls)));
        }
        let file = &self.keys;
        let keys = KeySet::parse(texts.read(file.as_ref())?.as_bytes(), KeySetOrigin::File);
        let keys = keys.map_err(|error| {
            UserError::new(format!("the keys in {file} cannot be used")).because(error)
        })?;
        for key in keys.unusable() {
            warn!(%file, %key, "A key cannot check tokens, so the proxy ignores it");
        }
        Ok(ProofPlan::Token(rules, TokenKeys::fixed(keys)))
    }
}

impl ServiceSection {
    fn proof(&self, base_dir: &Path) -> Result<ProofPlan, UserError> {
        let Text(url) = self.url.clone();
        let is_secure = matches!(&url, AuthServiceUrl::Http(url) if url.is_secure);
        let within = self.timeout;
        if !(Duration::from_millis(1)..=TIMEOUT_MAX).contains(&within) {
            return Err(UserError::new(format!("timeout is {within:?}: give 1ms to 24h")));
        }
        let config = AuthServiceConfig {
            tls: tls_to(&url, is_secure, self.tls.as_ref(), base_dir)?,
            url,
            subject: self.subject.clone().map(|FieldName(HeaderKey(name))| name),
            within,
        };
        Ok(ProofPlan::Service(config))
    }
}

/// Returns the auth methods that a route accepts, by their names in the file.
pub(crate) fn accepted_auth(
    names: &[Spanned<String>],
    known: &BTreeMap<Arc<str>, AuthPlan>,
) -> Result<AcceptedAuth, UserError> {
    let mut chosen = Vec::new();
    for name in names.iter().filter(|name| name.value != ANONYMOUS) {
        let Some(method) = known.get_key_value(name.value.as_str()) else {
            let failure = UserError::new(format!("there is no auth method {:?}", name.value));
            let known = known.keys().map(|name| &**name);
            let failure = suggest(failure, &name.value, known, Some("add it under auth"));
            return Err(failure.at(name.position()));
        };
        chosen.push(method);
    }
    let refuse = |what: &str, hint: &str| {
        let failure = UserError::new(what).try_this(hint);
        match names.first() {
            Some(first) => Err(failure.at(first.position())),
            None => Err(failure),
        }
    };
    let Some((last, others)) = chosen.split_last() else {
        return refuse(
            "this route names no auth method",
            "name at least one, or remove auth from the route",
        );
    };
    let is_service =
        |(_, method): &(&Arc<str>, &AuthPlan)| matches!(method.proof, ProofPlan::Service(_));
    if others.iter().any(is_service) {
        return refuse(
            "a service decides about every request",
            "name one service at most, behind the other auth methods",
        );
    }
    let allows_anonymous = names.iter().any(|name| name.value == ANONYMOUS);
    if allows_anonymous && is_service(last) {
        return refuse(
            "a service decides about every request, so anonymous has no effect",
            "remove anonymous, and let the service accept such requests",
        );
    }
    let methods = chosen.into_iter().map(|(name, _)| Arc::clone(name)).collect();
    Ok(AcceptedAuth { methods, allows_anonymous })
}

/// The headers that tell tasks who sends a request.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "verified_headers"))]
pub(crate) struct VerifiedHeadersSection {
    /// A file with the Ed25519 key (PEM) that signs `mandoline-assertion`.
    pub(crate) signing_key: Option<PathBuf>,
    /// Maps claims of a token, or headers of an auth service, to headers for the task.
    claims: BTreeMap<String, FieldName>,
}

impl VerifiedHeadersSection {
    /// Returns the headers. A relative path starts at the folder `base_dir`.
    pub(crate) fn headers(&self, base_dir: &Path) -> Result<VerifiedHeaders, UserError> {
        let signer = self.signing_key.as_ref().map(|file| {
            let file = base_dir.join(file);
            let signer = AssertionSigner::from_pem(yaml_file::read_text(&file)?.as_bytes());
            signer.map(Arc::new).map_err(|error| {
                UserError::new(format!("{} cannot sign", file.display())).because(error)
            })
        });
        let claims = self.claims.iter();
        let claims = claims
            .map(|(claim, FieldName(HeaderKey(header)))| (claim.as_str().into(), header.clone()));
        Ok(VerifiedHeaders::new(claims.collect(), signer.transpose()?))
    }
}
