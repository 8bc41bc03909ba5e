//! Routes: each matches some requests and has one destination.

use std::time::Duration;

use mandoline::http::key::KeyFrom;
use mandoline_core::name::JobName;
use mandoline_input::units::{ByteSize, HumanDuration};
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
use crate::config::session_cookie::SessionCookie;
use crate::config::timeouts::check_timeout;
use crate::config::transport::UpstreamProtocol;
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
    /// What happens to its requests and responses.
    pub options: RouteOptions,
}

/// What happens to the requests of a route, and to their responses. In a configuration file these fields stand beside the
/// conditions and the destination.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RouteOptions {
    /// The cookie that begins a session, if the proxy makes one for clients that have none.
    pub session_cookie: Option<SessionCookie>,
    /// Header changes for requests on their way to a task.
    pub request: Option<HeaderRules>,
    /// Header changes for responses on their way to a client.
    pub response: Option<HeaderRules>,
    /// The codings in which clients may get responses, the preferred one first. None by default.
    pub compress: Vec<ResponseCoding>,
    /// Whether the cache may answer.
    pub cache: Option<bool>,
    /// Whether the proxy obeys the control headers of responses.
    pub control_headers: Option<bool>,
    /// Whether the tasks are model servers. By default they are if the key has `llm-session` or `conversation` in it.
    pub llm: Option<bool>,
    /// The HTTP version, instead of the one set for the job or pool.
    pub protocol: Option<UpstreamProtocol>,
    /// The time until a task begins its response, instead of `timeouts.response`.
    pub response_timeout: Option<HumanDuration>,
    /// The time for a whole request, from its head to the last byte of the response. Unlimited by default.
    pub total_timeout: Option<HumanDuration>,
    /// The longest request body, instead of `limits.body_bytes`. For gRPC there is no limit unless this is set.
    pub body_bytes: Option<ByteSize>,
    /// The protocols that a client may switch to if the task agrees. The default is WebSocket.
    pub upgrades: Option<Vec<Upgrade>>,
    /// What happens to a tunnel when its key moves. By default its task decides.
    pub on_move: Option<OnMove>,
    /// Another path for tasks than for clients.
    pub rewrite: Option<PathRewrite>,
    /// Texts in place of the proxy's own errors.
    pub errors: Option<ErrorTexts>,
    /// The pages of other origins that may read responses.
    pub cors: Option<CorsConfig>,
}

impl RouteOptions {
    /// Returns true if the cache may answer.
    pub fn is_cached(&self) -> bool {
        self.cache == Some(true)
    }

    /// Returns true if the proxy obeys the control headers of responses.
    pub fn obeys_control_headers(&self) -> bool {
        self.control_headers == Some(true)
    }

    /// Returns the protocols that a client may switch to.
    pub(crate) fn upgrades(&self) -> &[Upgrade] {
        self.upgrades.as_deref().unwrap_or(&USUAL_UPGRADES)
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

    /// Returns the time until a task begins its response. `usual` is `timeouts.response`.
    pub(crate) fn response_timeout(&self, usual: Duration) -> Duration {
        match self.options.response_timeout {
            Some(HumanDuration(own)) => own,
            None if self.is_llm() => usual.max(LLM_RESPONSE),
            None => usual,
        }
    }

    /// Describes the destination for people, such as `job carts`, and the place of the key.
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
            length.map_or(Ok(()), |HumanDuration(length)| check_timeout(name, length))?;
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
}

/// The time that a model has to begin its answer. The clients of OpenAI and Anthropic wait as long.
const LLM_RESPONSE: Duration = Duration::from_secs(600);

static USUAL_UPGRADES: [Upgrade; 1] = [Upgrade::WEBSOCKET];

/// The destination of a route.
#[derive(Clone, Debug)]
pub enum RouteDestination {
    /// The task that owns the key in a job.
    Job {
        /// The name of the job, which the configuration defines.
        job: JobName,
        /// The place of the key in a request.
        key: KeyFrom,
    },
    /// Any server of a fixed pool. A pool is a job whose tasks are listed in the configuration, and each task serves
    /// every key. The configuration defines the name.
    Pool(JobName),
}

impl RouteDestination {
    /// Describes the destination for people, such as `job carts`, and the place of the key.
    fn describe(&self) -> (String, String) {
        match self {
            Self::Job { job, key } => (format!("job {job}"), key.to_string()),
            Self::Pool(pool) => (format!("pool {pool}"), String::new()),
        }
    }

    /// Returns the place of the key. Requests to a pool have none.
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
