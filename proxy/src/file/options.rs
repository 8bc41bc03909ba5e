//! The options of a proxy. Most of them are a flag, an environment variable and a field of its
//! file.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::Args;
use http::Method;
use mandoline::gateways::{Gateway, Region};
use mandoline::http::key::KeyFrom;
use mandoline_cli_support::access_args::AccessArgs;
use mandoline_config_values::text::Text;
use mandoline_config_values::units::{ByteSize, HumanDuration};
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use serde::Deserialize;

use crate::config::id::ProxyId;
use crate::file::sections::FileSections;

/// The options of `mandoline proxy`. Flags and environment variables override its file. There,
/// relative paths start at the file's folder, but at the working directory for `handover`,
/// `access_log.to`, the files of `access`, `cache_dir`, and each `cache` except that of
/// `documents`.
///
/// In the file, the sections stand beside the options that have flags.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(title = "Mandoline proxy"))]
pub struct ProxyArgs {
    /// A YAML file with these options; flags and environment variables override it
    #[arg(long, env = "MANDOLINE_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// Address for requests, without TLS; not beside `listeners` [default: 127.0.0.1:8080]
    #[arg(long, env = "MANDOLINE_LISTEN", value_name = "IP:PORT")]
    #[cfg_attr(test, schemars(with = "Option<Text<SocketAddr>>", extend("default" = "127.0.0.1:8080")))]
    pub listen: Option<SocketAddr>,
    /// Address for operators: status page (/), /metrics, /livez, /readyz, /explain and /reload.
    /// Other machines get only the probes, /metrics and /jwks.json, unless you give --insecure
    /// [default: 127.0.0.1:7480]
    #[arg(long, env = "MANDOLINE_ADMIN", value_name = "IP:PORT")]
    #[cfg_attr(test, schemars(with = "Option<Text<SocketAddr>>", extend("default" = "127.0.0.1:7480")))]
    pub admin: Option<SocketAddr>,
    /// Address that serves only /readyz, for a load balancer. After SIGINT it returns 503, while
    /// the proxy takes requests for 15 s more [default: none]
    #[arg(long, env = "MANDOLINE_READY_LISTEN", value_name = "IP:PORT")]
    #[cfg_attr(test, schemars(with = "Option<Text<SocketAddr>>"))]
    pub ready_listen: Option<SocketAddr>,
    /// Name of this proxy in the header Via; proxies that forward to each other need different
    /// names [default: random]
    #[arg(long, env = "MANDOLINE_PROXY_ID", value_name = "NAME")]
    pub id: Option<Text<ProxyId>>,
    /// The job to send requests to, if there are no `routes` [default: kv]
    #[arg(long, env = "MANDOLINE_JOB")]
    #[cfg_attr(test, schemars(extend("default" = "kv")))]
    pub job: Option<Text<JobName>>,
    /// Source of a request's key: path:N (from 0) or path(/shops/{key}/*), query:NAME, header:NAME,
    /// metadata:NAME, cookie:NAME, host, client, method, jwt(CLAIM), json(/FIELD), llm-session or
    /// 'text'; lower(..), hash(..), prefix(.., 2KiB), cut(.., '.'), first(.., ..), any(.., ..) and
    /// join(.., ..) of these; GROUP/KEY keeps a group together, such as header:tenant/header:user
    /// [default: path:1]
    #[arg(long, env = "MANDOLINE_KEY", value_name = "WHERE")]
    #[cfg_attr(
        test,
        schemars(description = "Where requests have their key, if there are no `routes`.")
    )]
    #[cfg_attr(test, schemars(with = "Option<Text<crate::file::schema::KeyForm>>"))]
    #[cfg_attr(test, schemars(extend("default" = "path:1")))]
    pub key: Option<Text<KeyFrom>>,
    /// Give a request without a key a random one, in the header Mandoline-New-Key; with `routes`,
    /// set it there [default: false]
    #[arg(long, env = "MANDOLINE_NEW_KEY", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[cfg_attr(test, schemars(extend("default" = false)))]
    pub new_key: Option<bool>,
    /// Further methods whose requests may be sent again after a task may have carried them out,
    /// such as PUT in an exclusive job; with `routes`, set it there [default: none]
    #[arg(
        long,
        env = "MANDOLINE_IDEMPOTENT_METHODS",
        value_name = "METHOD,..",
        value_delimiter = ','
    )]
    #[cfg_attr(test, schemars(with = "Option<Vec<String>>"))]
    pub idempotent_methods: Option<Vec<Text<Method>>>,
    /// Send a request with an Idempotency-Key again after a task may have carried it out, because
    /// the server remembers those ids; with `routes`, set it there [default: false]
    #[arg(long, env = "MANDOLINE_IDEMPOTENCY_KEYS", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[cfg_attr(test, schemars(extend("default" = false)))]
    pub idempotency_keys: Option<bool>,
    /// Addresses of the assigners, or of distributors [default: 127.0.0.1:7400]
    #[arg(long, env = "MANDOLINE_ASSIGNERS", value_name = "HOST:PORT,..", value_delimiter = ',')]
    #[cfg_attr(test, schemars(extend("default" = ["127.0.0.1:7400"])))]
    pub assigners: Option<Vec<Text<Address>>>,
    /// Other proxies and tasks to ask for the assignment while no assigner replies: their
    /// --watch-listen addresses
    #[arg(long, env = "MANDOLINE_WATCH_PEERS", value_name = "HOST:PORT,..", value_delimiter = ',')]
    pub watch_peers: Option<Vec<Text<Address>>>,
    /// Address for other processes that watch the assignment, and for proxies that share rate
    /// limits [default: none]
    #[arg(long, env = "MANDOLINE_WATCH_LISTEN", value_name = "IP:PORT")]
    #[cfg_attr(test, schemars(with = "Option<Text<SocketAddr>>"))]
    pub watch_listen: Option<SocketAddr>,
    /// Region of this proxy, as in the tasks' label region; required with --gateway [default: none]
    #[arg(long, env = "MANDOLINE_REGION")]
    pub region: Option<Text<Region>>,
    /// A gateway of another region, such as one of its proxies. It gets the requests for keys of
    /// that region. Repeat the option for more gateways. If a region has no gateway, requests go
    /// straight to its tasks. A gateway gets no TLS, so off loopback it needs --insecure
    #[arg(
        long = "gateway",
        env = "MANDOLINE_GATEWAYS",
        value_name = "REGION=HOST:PORT",
        value_delimiter = ','
    )]
    #[serde(rename = "gateways")]
    pub gateways: Option<Vec<Text<Gateway>>>,
    /// Zone of this proxy, as in the tasks' label zone: replicas in this zone come first, unless
    /// they are overloaded [default: none]
    #[arg(long, env = "MANDOLINE_ZONE")]
    pub zone: Option<String>,
    /// Maximum age of the assignment: requests get a 503 if no source has sent updates for this
    /// long [default: no limit]
    #[arg(long, env = "MANDOLINE_MAX_STALENESS", value_name = "DURATION")]
    pub max_staleness: Option<HumanDuration>,
    /// Whether all turns of an LLM session pass this proxy, which may then place sessions away from
    /// their owners [default: a guess, by the servers' metrics]
    #[arg(long, env = "MANDOLINE_LLM_ALONE", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub llm_alone: Option<bool>,
    /// File for the last assignment, to start from if no assigner replies; with `routes`, set it
    /// under `jobs` [default: none]
    #[arg(long, env = "MANDOLINE_CACHE", value_name = "FILE")]
    pub cache: Option<PathBuf>,
    /// Existing folder for the last assignments of all jobs and for the pauses, unless they have a
    /// `cache` of their own [default: none]
    #[arg(long, env = "MANDOLINE_CACHE_DIR", value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
    /// Socket file for upgrades without downtime: a new process with the same file takes over the
    /// listening sockets, and the old one finishes its requests [default: none]
    #[arg(long, env = "MANDOLINE_HANDOVER", value_name = "FILE")]
    pub handover: Option<PathBuf>,
    /// Number of cores to use, 1 to 1,024 [default: all]
    #[arg(long, env = "MANDOLINE_WORKERS")]
    pub workers: Option<NonZeroUsize>,
    /// How long a request may wait while the slice of its key moves to another task [default: 30s]
    #[arg(long, env = "MANDOLINE_HOLD_WAIT", value_name = "DURATION")]
    #[cfg_attr(test, schemars(extend("default" = "30s")))]
    pub hold_wait: Option<HumanDuration>,
    /// How many requests may wait for moves and pauses together, up to 1,000,000; further ones get
    /// a 503 [default: 10000]
    #[arg(long, env = "MANDOLINE_HOLD_REQUESTS", value_name = "NUMBER")]
    #[cfg_attr(test, schemars(extend("default" = 10000)))]
    pub hold_requests: Option<usize>,
    /// Memory for the heads and bodies of waiting requests [default: 64MiB]
    #[arg(long, env = "MANDOLINE_HOLD_BYTES", value_name = "SIZE")]
    #[cfg_attr(test, schemars(extend("default" = "64MiB")))]
    pub hold_bytes: Option<ByteSize>,
    /// The credentials for calls to assigners, and the protection of `watch_listen`
    #[command(flatten)]
    pub(crate) access: AccessArgs,
    #[arg(skip)]
    #[serde(rename = "..")]
    pub(crate) sections: FileSections,
}
