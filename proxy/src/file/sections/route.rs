//! The section `routes` of a proxy's configuration file.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use http::Method;
use http::header::{HeaderName, HeaderValue};
use mandoline::http::key::KeyFrom;
use mandoline_config_values::text::Text;
use mandoline_config_values::yaml_file::deserializer::Spanned;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::session_cookie::SessionCookie;
use serde::Deserialize;

use crate::config::headers::HeaderKey;
use crate::config::pattern::{RouteHostPattern, RoutePathPattern};
use crate::config::route::{RouteConfig, RouteDestination, RouteOptions};
use crate::config::route_table::{AmbiguousRoutes, Match};

/// A route: the requests that it matches, and their destination.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "route"))]
#[cfg_attr(
    test,
    schemars(
        description = "A route: conditions that a request must all meet, and the job or pool that serves it."
    )
)]
pub(crate) struct RouteSection {
    /// The route's name in logs and metrics. The default is made of its conditions.
    #[cfg_attr(test, schemars(length(min = 1)))]
    name: Option<String>,
    /// Matches this host, or with `*.example.com` all subdomains.
    host: Option<Text<RouteHostPattern>>,
    /// `/carts` matches this path alone, and `/carts/*` also everything below. Percent-encoding is
    /// optional.
    path: Option<Text<RoutePathPattern>>,
    /// Matches any of these methods.
    #[serde(default)]
    #[cfg_attr(test, schemars(with = "Vec<String>"))]
    methods: Vec<Text<Method>>,
    /// Matches requests that have these headers with exactly these values.
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// The job whose tasks serve the requests.
    pub(crate) job: Option<Text<JobName>>,
    /// Where requests have their key. A `session_cookie` replaces the default.
    #[cfg_attr(test, schemars(with = "Option<Text<crate::file::schema::KeyForm>>", extend("default" = "path:1")))]
    key: Option<Text<KeyFrom>>,
    /// The pool that serves the requests, in place of `job` and `key`.
    pool: Option<Text<JobName>>,
    /// The lookup that translates the key, which must not be grouped.
    pub(crate) lookup: Option<Spanned<String>>,
    /// A file or `document:NAME` with a Lua script.
    pub(crate) script: Option<Spanned<PathBuf>>,
    /// The accepted auth methods. `anonymous` admits requests without a proof. A service must come
    /// last, and excludes `anonymous`.
    #[cfg_attr(test, schemars(length(min = 1)))]
    pub(crate) auth: Option<Vec<Spanned<String>>>,
    #[serde(rename = "..")]
    options: RouteOptions,
}

impl RouteSection {
    /// Returns the route. Its default name is the text of its match.
    pub(crate) fn route(&self) -> Result<RouteConfig, UserError> {
        let matches = Match {
            host: self.host.clone().map(|Text(host)| host),
            path: self.path.clone().map(|Text(path)| path),
            methods: self.methods.iter().map(standard_method).collect(),
            headers: self.headers()?,
        };
        let mut route = RouteConfig::new(matches, self.to()?);
        if let Some(name) = &self.name {
            route.name = name.as_str().into();
        }
        route.options = self.options.clone();
        Ok(route)
    }

    fn to(&self) -> Result<RouteDestination, UserError> {
        match (self.job.clone(), self.pool.clone(), self.key.clone()) {
            (Some(Text(job)), None, key) => {
                let session = self.options.session_cookie.as_ref().map(SessionCookie::key);
                let default_key = || session.cloned().unwrap_or_else(|| KeyFrom::path(1));
                let key = key.map_or_else(default_key, |Text(key)| key);
                Ok(RouteDestination::Job { job, key })
            }
            (None, Some(Text(pool)), None) => Ok(RouteDestination::Pool(pool)),
            (None, Some(_), Some(_)) => {
                Err(UserError::new("this route leads to a pool, and pools have no key")
                    .try_this("remove the key: every server of a pool serves all requests"))
            }
            (Some(_), Some(_), _) => {
                Err(UserError::new("this route leads to a job and to a pool")
                    .try_this("choose one"))
            }
            (None, None, _) => Err(UserError::new("this route leads nowhere")
                .try_this("add a pool, or a job and its key (path:1 by default)")),
        }
    }

    fn headers(&self) -> Result<BTreeMap<HeaderKey, HeaderValue>, UserError> {
        let headers = self.headers.iter().map(|(name, value)| {
            let bad =
                |what| UserError::new(format!("{name}: {value:?} has an invalid header {what}"));
            let name = HeaderName::try_from(name.as_str()).map_err(|_| bad("name"))?;
            let value = HeaderValue::try_from(value).map_err(|_| bad("value"))?;
            Ok((HeaderKey(name), value))
        });
        headers.collect()
    }

    /// Warns about a name in braces in the path. Other routers match any text there, but this one
    /// only the name with its braces. It is no error, because such a path is valid, and one dead
    /// route must not keep a proxy from serving all others.
    pub(crate) fn warning(&self) -> Option<UserError> {
        let Text(path) = self.path.as_ref()?;
        let text = path.to_string();
        let (before, after) = text.split_once("/{")?;
        after.contains('}').then(|| {
            UserError::new(format!("path: {text:?} matches only this exact text"))
                .try_this(format!("write '{before}/*' to match everything below it"))
        })
    }

    /// Fails unless the route takes only these hosts, leads to one of these jobs or pools, and has
    /// neither a name nor a script.
    pub(crate) fn check_limits(
        &self,
        hosts: &[Text<RouteHostPattern>],
        jobs: &[Text<JobName>],
    ) -> Result<(), UserError> {
        let is_allowed = |Text(host): &Text<RouteHostPattern>| {
            hosts.iter().any(|Text(allowed)| allowed.covers(host))
        };
        if !self.host.as_ref().is_some_and(is_allowed) {
            let host = self
                .host
                .as_ref()
                .map_or_else(|| "all hosts".to_owned(), |Text(host)| host.to_string());
            return Err(UserError::new(format!("host: this document may not take {host}"))
                .try_this(format!("use {}", one_of(hosts))));
        }
        if let Some(to) = self.job.iter().chain(&self.pool).find(|to| !jobs.contains(to)) {
            return Err(UserError::new(format!("this document may not lead to {}", to.0))
                .try_this(format!("use {}", one_of(jobs))));
        }
        if self.name.is_some() {
            return Err(UserError::new("name: this document may not name its routes")
                .because("the document of another team can need the same name")
                .try_this("remove it: the route is then named after its host and path"));
        }
        if self.script.is_some() {
            return Err(UserError::new("script: this document may have no scripts")
                .because("a script can choose any job")
                .try_this("move the route to the proxy's own file"));
        }
        Ok(())
    }

    /// Returns true if the cache may answer, or tasks can make stored responses invalid.
    pub(crate) fn needs_cache(&self) -> bool {
        self.options.cache || self.options.control_headers
    }
}

/// Returns the error for two routes that match the same request, with the positions of both.
pub(crate) fn ambiguity_error(
    error: &AmbiguousRoutes,
    routes: &[Spanned<RouteSection>],
) -> UserError {
    let one = routes[error.first - 1].position();
    let other = routes[error.second - 1].position();
    UserError::new(error).because(format!("one is at {one}")).at(other)
}

fn one_of<T: fmt::Display>(allowed: &[Text<T>]) -> String {
    let allowed: Vec<String> = allowed.iter().map(|Text(one)| one.to_string()).collect();
    allowed.join(" or ")
}

/// Returns a standard method in upper case. Other methods stay as they are.
pub(crate) fn standard_method(Text(method): &Text<Method>) -> Method {
    let standard = STANDARD_METHODS.iter().find(|name| name.eq_ignore_ascii_case(method.as_str()));
    standard.and_then(|name| name.parse().ok()).unwrap_or_else(|| method.clone())
}

const STANDARD_METHODS: [&str; 9] =
    ["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"];
