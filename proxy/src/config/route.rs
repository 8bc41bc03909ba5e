//! Routes: each matches some requests and has one destination.

use std::time::Duration;

use http::Method;
use mandoline::http::key::KeyFrom;
use mandoline_config_values::text::Text;
use mandoline_config_values::units::{ByteSize, HumanDuration};
use mandoline_core::model::name::JobName;
use mandoline_upstream::session_cookie::SessionCookie;
use mandoline_upstream::transport::UpstreamProtocol;
use serde::Deserialize;

use crate::config::auth::AcceptedAuth;
use crate::config::compression::ResponseCoding;
use crate::config::cors::CorsConfig;
use crate::config::error::{ProxyConfigError, reject};
use crate::config::error_texts::ErrorTexts;
use crate::config::headers::HeaderRules;
use crate::config::limits::ProxyLimits;
use crate::config::path_rewrite::PathRewrite;
use crate::config::route_table::Match;
use crate::config::script::ScriptConfig;
use crate::config::timeouts::check_timeout;
use crate::config::upgrade::{OnMove, Upgrade};

/// A route: conditions, and a destination for the requests that meet them.
#[derive(Clone, Debug)]
pub struct RouteConfig {
    /// The route's name in metrics and logs.
    pub name: Box<str>,
    /// The document with this route, if it is not in the proxy's own file.
    pub document: Option<Box<str>>,
    /// The conditions.
    pub matches: Match,
    /// The destination.
    pub to: RouteDestination,
    /// The name of the lookup that translates the key, if there is one.
    pub lookup: Option<Box<str>>,
    /// The script that acts on its requests, if there is one.
    pub script: Option<ScriptConfig>,
    /// The proofs of identity that its requests need. By default they need none.
    pub auth: Option<AcceptedAuth>,
    /// The options for its requests and responses.
    pub options: RouteOptions,
}

/// What happens to the requests of a route, and to their responses. In a configuration file these
/// fields stand beside the conditions and the destination.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
pub struct RouteOptions {
    /// A cookie to make for new clients, as in `Set-Cookie` without a value. It is `HttpOnly`,
    /// `Secure` over HTTPS, and by default `Path=/; SameSite=Lax`.
    pub session_cookie: Option<SessionCookie>,
    /// Whether a request without a key gets a random one, in the header `Mandoline-New-Key`. The
    /// server takes it as the id of what it creates.
    pub new_key: bool,
    /// Changes to the headers of requests.
    pub request: Option<HeaderRules>,
    /// Changes to the headers of responses.
    pub response: Option<HeaderRules>,
    /// The codings for responses, preferred one first, with optional levels: `zstd:3` (1 to 19),
    /// `br:4` (1 to 11), `gzip:6` (1 to 9). These levels are the defaults.
    pub compress: Vec<ResponseCoding>,
    /// Whether the proxy may answer from its cache.
    pub cache: bool,
    /// Whether the proxy obeys control headers of responses, such as `Mandoline-Hold`.
    pub control_headers: bool,
    /// Whether the tasks are model servers. By default they are if `key` contains `llm-session` or
    /// `conversation`.
    pub llm: Option<bool>,
    /// Further methods whose requests the proxy may send again after a task may have carried them
    /// out. Name only writes that do no harm if they run again after other clients' writes.
    #[cfg_attr(test, schemars(with = "Vec<String>"))]
    pub idempotent_methods: Vec<Text<Method>>,
    /// Whether the proxy may send a request with an `Idempotency-Key` again after a task may have
    /// carried it out. The server has to remember that id together with each change.
    pub idempotency_keys: bool,
    /// Overrides the `protocol` of the job or pool.
    pub protocol: Option<UpstreamProtocol>,
    /// Overrides `timeouts.response`. On routes to model servers the default is at least 10m.
    pub response_timeout: Option<HumanDuration>,
    /// How long a whole request may take, up to 24h. Unlimited by default.
    pub total_timeout: Option<HumanDuration>,
    /// Overrides `limits.body_bytes`, and also limits gRPC calls.
    pub body_bytes: Option<ByteSize>,
    /// The protocols that clients may upgrade to. `h2c`, `h2`, `h3`, `HTTP`, `TLS` and
    /// `connect-udp` are forbidden, because they would bypass the proxy.
    #[cfg_attr(test, schemars(extend("default" = ["websocket"])))]
    pub upgrades: Option<Vec<Upgrade>>,
    /// Whether to `close` or `keep` a tunnel when its key moves. `close_all` also ends the event
    /// streams that answer a GET. By default its task decides.
    pub on_move: Option<OnMove>,
    /// Changes the path that tasks see.
    pub rewrite: Option<PathRewrite>,
    /// Texts for the proxy's own errors, by status, `4xx` or `5xx`. A text that begins with `<` is
    /// HTML.
    pub errors: Option<ErrorTexts>,
    /// Lets pages of other origins read the responses. It replaces the task's CORS headers.
    pub cors: Option<CorsConfig>,
}

impl RouteOptions {
    /// Returns the protocols that a client may switch to.
    pub(crate) fn upgrades(&self) -> &[Upgrade] {
        self.upgrades.as_deref().unwrap_or(&DEFAULT_UPGRADES)
    }

    /// Returns true if `idempotent_methods` names this method, in upper or lower case.
    pub(crate) fn declares_idempotent(&self, method: &Method) -> bool {
        let mut declared = self.idempotent_methods.iter();
        declared.any(|Text(declared)| declared.as_str().eq_ignore_ascii_case(method.as_str()))
    }
}

impl RouteConfig {
    /// Creates a route without header changes, named after its conditions.
    pub fn new(matches: Match, to: RouteDestination) -> Self {
        let name = matches.to_string().into();
        Self {
            name,
            document: None,
            matches,
            to,
            lookup: None,
            script: None,
            auth: None,
            options: RouteOptions::default(),
        }
    }

    /// Returns true if the route leads to model servers.
    pub fn is_llm(&self) -> bool {
        self.to
            .key()
            .is_some_and(|key| self.options.llm.unwrap_or_else(|| key.reads_conversation()))
    }

    /// Returns the time until a task begins its response. `default` is `timeouts.response`.
    pub(crate) fn response_timeout(&self, default: Duration) -> Duration {
        match self.options.response_timeout {
            Some(HumanDuration(own)) => own,
            None if self.is_llm() => default.max(LLM_RESPONSE_TIMEOUT),
            None => default,
        }
    }

    /// Describes the destination for people, such as `job carts`, and the location of the key.
    pub fn describe(&self) -> (String, String) {
        let (to, mut key) = self.to.describe();
        if let Some(script) = self.script.as_ref().filter(|script| script.finds_key()) {
            key = format!("script {}", script.name);
        }
        match &self.lookup {
            None => (to, key),
            Some(lookup) => (to, format!("{key}, by lookup {lookup}")),
        }
    }

    /// Rejects settings that conflict.
    pub fn check(&self, limits: &ProxyLimits) -> Result<(), ProxyConfigError> {
        let Self { name, options, .. } = self;
        if let Some(Err(error)) = self.script.as_ref().map(|script| script.load(limits.script())) {
            return reject(error.to_string());
        }
        let RouteOptions { response_timeout, total_timeout, .. } = *options;
        let timeouts = [("response_timeout", response_timeout), ("total_timeout", total_timeout)];
        for (name, length) in timeouts {
            if let Some(HumanDuration(length)) = length {
                check_timeout(name, length)?;
            }
        }
        if let Some(why) = options.cors.as_ref().and_then(CorsConfig::fault) {
            return reject(format!("cors of route {name} {why}"));
        }
        if options.session_cookie.is_some() && self.to.key().is_none() {
            return reject(format!(
                "route {name} has a session_cookie and a pool, but pools have no keys: remove the session_cookie"
            ));
        }
        if options.llm == Some(true) && self.to.key().is_none() {
            return reject(format!(
                "route {name} has llm and a pool, but sessions need a job: register the servers with `mandoline agent`"
            ));
        }
        if options.new_key && !self.has_plain_key() {
            return reject(format!(
                "route {name} has new_key, so its key must be one part of the request, such as path:1: remove its pool, group, lookup or key script"
            ));
        }
        if self.lookup.is_none() {
            return Ok(());
        }
        let why = match self.to.key() {
            Some(key) if key.is_whole() => return Ok(()),
            Some(_) => "a grouped key, but a lookup translates a single key",
            None => "a pool, but pools have no keys",
        };
        reject(format!("route {name} has a lookup and {why}: remove one of them"))
    }

    /// Returns true if a text in the request is the key, so that a new key can become an id.
    fn has_plain_key(&self) -> bool {
        self.to.key().is_some_and(|key| key.is_whole())
            && self.lookup.is_none()
            && !self.script.as_ref().is_some_and(ScriptConfig::finds_key)
    }
}

/// The time that a model has to begin its response. The clients of OpenAI and Anthropic wait as
/// long.
const LLM_RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

static DEFAULT_UPGRADES: [Upgrade; 1] = [Upgrade::WEBSOCKET];

/// The destination of a route.
#[derive(Clone, Debug)]
pub enum RouteDestination {
    /// The task that owns the key in a job.
    Job {
        /// The name of the job, which the configuration defines.
        job: JobName,
        /// The location of the key in a request.
        key: KeyFrom,
    },
    /// Any server of a fixed pool. A pool is a job whose tasks are listed in the configuration, and
    /// each task serves every key. The configuration defines the name.
    Pool(JobName),
}

impl RouteDestination {
    /// Describes the destination for people, such as `job carts`, and the location of the key.
    fn describe(&self) -> (String, String) {
        match self {
            Self::Job { job, key } => (format!("job {job}"), key.to_string()),
            Self::Pool(pool) => (format!("pool {pool}"), String::new()),
        }
    }

    /// Returns the location of the key. Requests to a pool have none.
    pub(crate) const fn key(&self) -> Option<&KeyFrom> {
        match self {
            Self::Job { key, .. } => Some(key),
            Self::Pool(_) => None,
        }
    }

    /// Returns the name of the job or pool.
    pub const fn job(&self) -> &JobName {
        match self {
            Self::Job { job, .. } | Self::Pool(job) => job,
        }
    }
}
