//! A task's settings from environment variables, so that one binary runs unchanged under
//! `mandoline dev --linked` and in production.
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let environment = mandoline::env::Environment::read_for("carts")?;
//! let listener = std::net::TcpListener::bind(environment.listen_address())?;
//! let slicelet = environment.slicelet().start()?;
//! # Ok(()) }
//! ```
//!
//! The variables have the same names as for the `mandoline` binary. An empty one counts as unset.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `MANDOLINE_ASSIGNERS` | required | `HOST:PORT` of the assigners, separated by commas |
//! | `MANDOLINE_LISTEN` | required | `IP:PORT` at which the program serves requests, or `tls://IP:PORT` |
//! | `MANDOLINE_JOB` | the program's | the job |
//! | `MANDOLINE_ADVERTISE` | the listen address | `HOST:PORT` at which callers reach the task |
//! | `MANDOLINE_NAME` | made from that address | the task's name, the same after each restart |
//! | `MANDOLINE_WATCH_LISTEN` | a free port | `IP:PORT` at which other tasks fetch state |
//! | `MANDOLINE_LABELS` | none | labels for placement, such as `zone=a,region=eu` |
//! | `MANDOLINE_CAPACITY` | 1 | the capacity, as a multiple of an ordinary task's |
//! | `MANDOLINE_REVISION` | none | the version of the program |
//! | `MANDOLINE_TOKEN_FILE` | none | a file with the token; or set `MANDOLINE_TOKEN` |
//! | `MANDOLINE_TLS_CA` | no TLS | the CA of assigners and other tasks |
//! | `MANDOLINE_TLS_CERT` | none | the task's certificate, with its key in `MANDOLINE_TLS_KEY` |
//! | `MANDOLINE_TLS_NAME` | each task's host | the name in the certificates of all tasks of the job |
//! | `MANDOLINE_TLS_CRL` | none | the revoked certificates, for a port with `tls://` |
//! | `MANDOLINE_INSECURE` | `false` | whether other tasks and callers may connect without TLS |
//!
//! With `tls://`, the library opens the port for requests itself, and admits only callers whose
//! certificate has the permission to call the job. It passes their connections on to the program,
//! which listens on loopback at [`Environment::listen_address`].

mod variables;
mod tls;

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use mandoline_access::join_token::JoinToken;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::request_tls::{RequestTls, alpn_name};
use mandoline_core::model::task::{Address, Capacity};
use mandoline_distributor::connect::Connector;

use crate::clerk::{self, Clerk};
use crate::env::tls::TlsFiles;
use crate::env::variables::{
    ADVERTISE, ASSIGNERS, CAPACITY, INSECURE, JOB, LABELS, LISTEN, NAME, REVISION, TLS_CERT,
    TLS_NAME, TOKEN, TOKEN_FILE, Variables, WATCH_LISTEN,
};
use crate::http::client::Client;
use crate::http::key::KeyFrom;
use crate::http::route::Routing;
use crate::slicelet::request_tls::ForwardingTls;
use crate::slicelet::{self, Slicelet};
use crate::terminator::{Terminator, TerminatorConfig};

pub use crate::env::variables::EnvError;
#[doc(hidden)]
pub use crate::startup_warning::STARTED_BY_AGENT;

/// The checked settings of a task. [The module](self) lists the variables.
#[derive(Clone, Debug)]
pub struct Environment {
    job: String,
    task: TaskName,
    addresses: Addresses,
    assigners: Vec<Address>,
    labels: Vec<(String, String)>,
    capacity: f64,
    revision: String,
    connector: Connector,
    /// Set if other tasks prove a name, and not their hosts.
    peer_connector: Option<Connector>,
    /// Set if the task has a certificate.
    peer_tls: Option<Arc<TlsFiles>>,
    /// The name in the certificates of all tasks, if they share one.
    tls_name: Option<String>,
    /// Set if the port for requests has TLS.
    terminator: Option<TerminatorConfig>,
    is_insecure: bool,
}

impl Environment {
    /// Reads the variables, and the files that they name.
    ///
    /// Fails if a variable is missing or invalid, or if the program runs behind a gate.
    pub fn read() -> Result<Self, EnvError> {
        Self::parse(std::env::vars_os(), None)
    }

    /// Does the same as [`Environment::read`], with a default for the job. `MANDOLINE_JOB`
    /// overrides the default, so that the same binary can serve a second job, such as for staging.
    pub fn read_for(job: &str) -> Result<Self, EnvError> {
        Self::parse(std::env::vars_os(), Some(job))
    }

    /// Returns the name of the job.
    pub fn job(&self) -> &str {
        &self.job
    }

    /// Returns the name of this task.
    pub fn task(&self) -> &str {
        self.task.as_str()
    }

    /// Returns the address at which the program has to listen for requests.
    pub fn listen_address(&self) -> &str {
        &self.addresses.listen
    }

    /// Returns a builder for this task, with a port for other tasks. Further calls on the builder
    /// override the environment.
    pub fn slicelet(&self) -> slicelet::Builder {
        let Addresses { advertised, peer, peer_host, .. } = &self.addresses;
        let mut builder = Slicelet::builder(self.job(), self.task(), advertised.as_str())
            .assigners(&self.assigners)
            .capacity(self.capacity)
            .revision(&self.revision)
            .connector(self.connector.clone())
            .watch_address(&peer.to_string());
        builder.peer_connector.clone_from(&self.peer_connector);
        if let Some(host) = peer_host {
            builder = builder.watch_host(host);
        }
        for (key, value) in &self.labels {
            builder = builder.label(key, value);
        }
        if let Some(files) = self.peer_tls.clone() {
            builder = self.with_request_tls(builder, Arc::clone(&files));
            builder = builder.peer_tls_from(Arc::new(move || files.server()));
        }
        if self.is_insecure { builder.peer_plain() } else { builder }
    }

    /// Lets a task with a certificate forward by TLS, and demand TLS if its address says so.
    fn with_request_tls(
        &self,
        mut builder: slicelet::Builder,
        files: Arc<TlsFiles>,
    ) -> slicelet::Builder {
        let name = self.tls_name.clone();
        // An invalid name of the job fails the start.
        builder.forwarding_tls = JobName::new(self.job()).ok().map(|job| ForwardingTls {
            config: Arc::new(move || files.forwarding()),
            name: Arc::new(move || name.clone()),
            protocol: alpn_name(&job),
        });
        let Some(config) = self.terminator.clone() else {
            builder.abilities.request_tls = Some(RequestTls::Off);
            return builder;
        };
        builder.request_port =
            Some(Box::new(|guard, owned| Ok(Box::new(Terminator::start(config, guard, owned)?))));
        builder.abilities.request_tls = Some(RequestTls::Mutual { name: self.tls_name.clone() });
        builder
    }

    /// Returns a builder for a clerk of the same job, in this task's zone and region.
    pub fn clerk(&self) -> clerk::Builder {
        self.clerk_for(self.job())
    }

    /// Returns an HTTP client for another service. `key` says where its requests have their key.
    ///
    /// The task needs the permission to call that job, which `calls` in its service file grants.
    pub fn client(&self, job: &str, key: KeyFrom) -> Result<Client, clerk::StartError> {
        let clerk = self.clerk_for(job).start()?;
        let tls = self.peer_tls.clone().map(|files| {
            let clerk = clerk.clone();
            ForwardingTls {
                protocol: alpn_name(clerk.job()),
                config: Arc::new(move || files.forwarding()),
                name: Arc::new(move || shared_tls_name(&clerk)),
            }
        });
        Ok(Client::new(Routing::new(clerk, key), tls))
    }

    /// Does what [`Self::clerk`] does, for another job.
    pub fn clerk_for(&self, job: &str) -> clerk::Builder {
        let builder = Clerk::builder(job)
            .sources(&self.assigners)
            .named(self.task())
            .connector(self.connector.clone());
        self.labels.iter().fold(builder, |builder, (key, value)| match key.as_str() {
            "zone" => builder.zone(value),
            "region" => builder.region(value),
            _ => builder,
        })
    }

    fn parse(
        variables: impl IntoIterator<Item = (OsString, OsString)>,
        default_job: Option<&str>,
    ) -> Result<Self, EnvError> {
        let variables = Variables::new(variables);
        // This comes first, because the other errors would advise the wrong fix.
        if variables.has(STARTED_BY_AGENT) {
            return Err(EnvError::StartedByAgent);
        }

        let assigners = variables.list(ASSIGNERS, str::parse::<Address>)?.ok_or(EnvError::Missing {
            variable: ASSIGNERS,
            advice: "set it to the assigners' addresses, such as 10.0.0.1:7400,10.0.0.2:7400. To try the program on this machine, start it with `mandoline dev --linked -- COMMAND`",
        })?;
        let job = variables.parse(JOB, JobName::new)?;
        let job = job.as_ref().map(JobName::as_str).or(default_job).ok_or(EnvError::Missing {
            variable: JOB,
            advice: "set it to the name of the job; `mandoline job list` shows all jobs",
        })?;
        let addresses = Addresses::read(&variables)?;
        let task = variables.parse(NAME, TaskName::new)?;
        let task = task.or_else(|| default_name(&addresses.advertised)).ok_or(EnvError::Missing {
            variable: NAME,
            advice: "the task's address does not make a valid name, so set one, such as carts-0",
        })?;

        let tls = TlsFiles::open(&variables)?.map(Arc::new);
        let connector = read_connector(&variables, tls.clone())?;
        let tls_name = variables.parse(TLS_NAME, str::parse::<String>)?;
        let peer_connector = tls_name.clone().zip(tls.clone()).map(|(name, files)| {
            connector.clone().with_tls_from(move || files.client().domain_name(&name))
        });
        let peer_tls = tls.filter(|files| files.has_certificate());
        let is_insecure = variables.parse(INSECURE, str::parse::<bool>)?.unwrap_or(false);
        let terminator = match addresses.tls_listen {
            None => None,
            Some(listen) => {
                let tls = peer_tls.as_ref().map(|files| files.for_requests(&variables));
                let tls = tls.transpose()?.flatten().ok_or(EnvError::Missing {
                    variable: TLS_CERT,
                    advice: "MANDOLINE_LISTEN begins with tls://, so set it together with MANDOLINE_TLS_KEY and MANDOLINE_TLS_CA",
                })?;
                let program = behind_tls(listen);
                Some(TerminatorConfig { listen, program, tls, accepts_plain: is_insecure })
            }
        };
        if peer_tls.is_none() && !is_insecure && !addresses.peer.ip().is_loopback() {
            return Err(EnvError::Missing {
                variable: TLS_CERT,
                advice: "state would travel between hosts in plain text. Set it together with MANDOLINE_TLS_KEY and MANDOLINE_TLS_CA, or set MANDOLINE_INSECURE=true in a network that nobody else can reach",
            });
        }

        Ok(Self {
            job: job.to_owned(),
            task,
            addresses,
            assigners,
            labels: variables.list(LABELS, parse_label)?.unwrap_or_default(),
            capacity: variables.parse(CAPACITY, parse_capacity)?.unwrap_or(1.0),
            revision: variables.parse(REVISION, str::parse)?.unwrap_or_default(),
            connector,
            peer_connector,
            peer_tls,
            tls_name,
            terminator,
            is_insecure,
        })
    }
}

/// The addresses of a task's two ports: one for requests, and one for other tasks.
#[derive(Clone, Debug)]
struct Addresses {
    /// The address at which the program listens.
    listen: String,
    /// The address at which the library takes requests by TLS, if it does.
    tls_listen: Option<SocketAddr>,
    advertised: Address,
    peer: SocketAddr,
    /// The advertised host of `peer`, unless that port has an IP address of its own.
    peer_host: Option<String>,
}

impl Addresses {
    fn read(variables: &Variables) -> Result<Self, EnvError> {
        let (listen, has_tls) = variables.parse(LISTEN, parse_listen)?.ok_or(EnvError::Missing {
            variable: LISTEN,
            advice: "set it to the address at which this task serves requests, such as 10.0.0.7:9000",
        })?;
        if listen.port() == 0 {
            let problem = "callers would not learn the port that 0 selects: give a fixed one";
            return Err(EnvError::invalid(LISTEN, problem));
        }

        let own = listen.to_string().parse().ok().filter(|_| !listen.ip().is_unspecified());
        let advertised = variables.parse(ADVERTISE, str::parse::<Address>)?;
        let advertised = advertised.or(own).ok_or(EnvError::Missing {
            variable: ADVERTISE,
            advice: "callers cannot connect to the address in MANDOLINE_LISTEN, so give the HOST:PORT at which they reach this task",
        })?;

        let peer = variables.parse(WATCH_LISTEN, parse_socket)?;
        let peer = peer.unwrap_or_else(|| SocketAddr::new(listen.ip(), 0));
        let shares_host = peer.ip() == listen.ip() || peer.ip().is_unspecified();
        let (host, _) = advertised.as_str().rsplit_once(':').expect("an address has a port");
        let peer_host = shares_host.then(|| host.to_owned());
        let tls_listen = has_tls.then_some(listen);
        let listen = tls_listen.map_or(listen, behind_tls).to_string();
        Ok(Self { listen, tls_listen, advertised, peer, peer_host })
    }
}

fn read_connector(
    variables: &Variables,
    tls: Option<Arc<TlsFiles>>,
) -> Result<Connector, EnvError> {
    let mut connector = Connector::default();
    if let Some(files) = tls {
        connector = connector.with_tls_from(move || files.client());
    }
    if let Some(path) = variables.path(TOKEN_FILE) {
        return connector.with_token_file(&path).map_err(|it| EnvError::invalid(TOKEN_FILE, it));
    }
    Ok(match variables.parse(TOKEN, JoinToken::new)? {
        Some(token) => connector.with_join_token(token),
        None => connector,
    })
}

/// Returns the name in the certificates of a job's tasks, if they share one.
fn shared_tls_name(clerk: &Clerk) -> Option<String> {
    clerk.assignment()?.tasks.values().find_map(|task| match &task.info.abilities.request_tls {
        Some(RequestTls::Mutual { name }) => name.clone(),
        _ => None,
    })
}

/// Names a task after its address, as an agent does: `10.0.0.7-9000`.
fn default_name(address: &Address) -> Option<TaskName> {
    TaskName::new(&address.as_str().replace('[', "v6-").replace(']', "").replace(':', "-")).ok()
}

/// Returns the address, and true if it asks for TLS. That is part of the address, and no variable
/// of its own, so that a program with the library 0.1.1 fails to start instead of staying open.
fn parse_listen(text: &str) -> Result<(SocketAddr, bool), String> {
    let Some(text) = text.strip_prefix("tls://") else { return Ok((parse_socket(text)?, false)) };
    let address = parse_socket(text)?;
    if address.ip().is_unspecified() || address == behind_tls(address) {
        return Err(format!(
            "the program listens at {}, so tls:// needs one other IP address of this machine",
            behind_tls(address)
        ));
    }
    Ok((address, true))
}

/// Returns the address of a program behind a port with TLS.
fn behind_tls(port: SocketAddr) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port.port()).into()
}

fn parse_socket(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| format!("expected IP:PORT, such as 10.0.0.7:9000, but found {text:?}"))
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() && !value.is_empty() => {
            Ok((key.into(), value.into()))
        }
        _ => Err(format!("expected KEY=VALUE, such as zone=a, but found {text:?}")),
    }
}

fn parse_capacity(text: &str) -> Result<f64, String> {
    let times = text.parse().map_err(|_| format!("expected a number, but found {text:?}"))?;
    Capacity::new(times).map(|_| times).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests;
