//! The client for the admin API of assigners.
//!
//! It sends a *probe*, a short request without effect, and makes the real call at the first
//! assigner that responds. So it skips hanging assigners. If a change went to such an assigner, its
//! result would be unknown.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mandoline_access::tls_advice::{describe, is_about_certificate};
use mandoline_config_values::text::{Text, unwrap_texts};
use mandoline_config_values::units::HumanDuration;
use mandoline_config_values::yaml_file;
use mandoline_control_port::access_config::{MESSAGE_MAX_BYTES, connector};
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::connect::{Connector, TokenInjector, check_responds, read_page};
use mandoline_proto::metadata::{NOT_LEADER, OPERATOR};
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::access_args::AccessArgs;
use crate::server_defaults::default_assigners;

/// The file by which commands reach the cluster of a host. `mandoline install` writes it.
pub const HOST_CLIENT_FILE: &str = "/etc/mandoline/client.yaml";

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct HostClientFile {
    assigners: Vec<Text<Address>>,
    access: AccessArgs,
}

/// The addresses of the assigners, and the access to them.
#[derive(Clone, Debug, clap::Args)]
pub struct ClientArgs {
    /// Addresses of the assigners. The command goes to the first one that responds [default: those
    /// that `mandoline install` set up on this host, else 127.0.0.1:7400]
    #[arg(long, env = "MANDOLINE_ASSIGNERS", value_name = "HOST:PORT,..", value_delimiter = ',')]
    pub assigners: Vec<Address>,
    /// How long to wait for a response
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    pub timeout: HumanDuration,
    /// Security of the connection.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// A client that calls the first assigner that answers.
#[derive(Debug)]
pub struct AssignerClient {
    /// The assigners to try.
    pub addresses: Vec<Address>,
    /// Makes the connections.
    pub connector: Connector,
    /// How long to wait for each answer.
    pub timeout: Duration,
}

/// The generated client for the admin API.
pub type AdminStub = AdminClient<InterceptedService<Channel, TokenInjector>>;

impl AssignerClient {
    /// Creates a client. It does not connect yet.
    pub fn new(args: &ClientArgs) -> Result<Self, UserError> {
        let ClientArgs { assigners, timeout: HumanDuration(timeout), access } = args.clone();
        if assigners.is_empty() && Path::new(HOST_CLIENT_FILE).exists() {
            return Self::of_this_host(access, timeout);
        }
        let addresses = if assigners.is_empty() { default_assigners() } else { assigners };
        Ok(Self { addresses, connector: connector(&access.load()?), timeout })
    }

    /// Creates a client by [`HOST_CLIENT_FILE`]. Credentials in `access` replace those of the file.
    pub fn of_this_host(mut access: AccessArgs, timeout: Duration) -> Result<Self, UserError> {
        let file: HostClientFile = yaml_file::read(Path::new(HOST_CLIENT_FILE))?;
        if access.token_file.is_some() {
            access.tls_ca = access.tls_ca.or(file.access.tls_ca);
        } else {
            access.overlay(file.access);
        }
        let is_denied =
            |key| File::open(key).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        if access.tls_key.as_ref().is_some_and(is_denied) {
            return Err(UserError::new("this user may not read the operator's key on this host")
                .try_this("run the command with sudo, or give --token-file"));
        }
        let addresses = unwrap_texts(file.assigners);
        Ok(Self { addresses, connector: connector(&access.load()?), timeout })
    }

    /// Returns a client for only one assigner, with the same access.
    #[must_use]
    pub fn only(&self, address: Address) -> Self {
        Self { addresses: vec![address], connector: self.connector.clone(), timeout: self.timeout }
    }

    /// Returns a page of an assigner, such as `/metrics`.
    pub async fn page(&self, address: &str, path: &str) -> Result<String, UserError> {
        let failed = |why: String| UserError::new(format!("no {path} from {address}")).because(why);
        let address: Address = address.parse().map_err(UserError::new)?;
        let channel = match self.connect(&address).await.1? {
            Ok(channel) => channel,
            Err(why) => return Err(failed(why)),
        };
        let page = tokio::time::timeout(self.timeout, read_page(&channel, path, PAGE_MAX_BYTES));
        match page.await {
            Ok(page) => page.map_err(|error| failed(error.to_string())),
            Err(_) => Err(failed(self.timeout_message())),
        }
    }

    /// Returns the status of the cluster. It is stale only if no other assigner of the same cluster
    /// soon gives a current one.
    pub async fn status(&self) -> Result<pb::StatusReply, UserError> {
        let first = self.ask(pb::StatusRequest {}, AdminStub::status).await?;
        if !first.stale || self.addresses.len() == 1 {
            return Ok(first);
        }
        let mut replies = FuturesUnordered::new();
        for address in &self.addresses {
            let one = self.only(address.clone());
            let call = async move { one.ask(pb::StatusRequest {}, AdminStub::status).await };
            replies.push(tokio::time::timeout(CURRENT_STATUS_TIMEOUT, call));
        }
        while let Some(reply) = replies.next().await {
            if let Ok(Ok(reply)) = reply
                && reply.cluster == first.cluster
                && !reply.stale
            {
                return Ok(reply);
            }
        }
        Ok(first)
    }

    /// Returns a job's status, or `None` if the job does not exist.
    pub async fn job_status(&self, job: &JobName) -> Result<Option<pb::JobStatus>, UserError> {
        // A list would leave out a job that the caller may not read, and not say so.
        let request = pb::GetJobRequest { name: job.to_string() };
        let call = async |admin: &mut AdminStub, request| match admin.get_job(request).await {
            Ok(reply) => Ok(reply.map(Some)),
            Err(status) if status.code() == Code::NotFound => Ok(Response::new(None)),
            Err(status) => Err(status),
        };
        self.ask(request, call).await
    }

    /// Sends a read request to each assigner in turn until one answers. A refusal is an answer.
    pub async fn ask<R: Clone, T>(
        &self,
        request: R,
        call: impl AsyncFn(&mut AdminStub, Request<R>) -> Result<Response<T>, Status>,
    ) -> Result<T, UserError> {
        self.call_with_failover(request, None, call).await
    }

    /// Sends a change. It tries the next assigner only if the last one certainly did nothing, so a
    /// change never happens twice. `check_command` shows whether the change took effect.
    pub async fn change<R: Clone, T>(
        &self,
        request: R,
        check_command: &str,
        call: impl AsyncFn(&mut AdminStub, Request<R>) -> Result<Response<T>, Status>,
    ) -> Result<T, UserError> {
        self.call_with_failover(request, Some(check_command), call).await
    }

    /// Each call site compiles a copy of this function, so the bulk of the work is in [`Failover`].
    async fn call_with_failover<R: Clone, T>(
        &self,
        request: R,
        check_command: Option<&str>,
        call: impl AsyncFn(&mut AdminStub, Request<R>) -> Result<Response<T>, Status>,
    ) -> Result<T, UserError> {
        let mut failover = Failover::new(self, check_command);
        loop {
            let (address, mut stub) = failover.next_assigner().await?;
            let mut request = Request::new(request.clone());
            request.set_timeout(self.timeout);
            add_operator(request.metadata_mut());
            let outcome = tokio::time::timeout(self.timeout, call(&mut stub, request)).await;
            match outcome {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => failover.on_error(address, &status)?,
                Err(_) => failover.on_unknown_outcome(address, &self.timeout_message())?,
            }
        }
    }

    /// Connects, and waits for the response to a probe. Returns the reason if there is none.
    async fn connect<'a>(&self, address: &'a Address) -> (&'a Address, ConnectOutcome) {
        let endpoint = match self.connector.endpoint(address) {
            Ok(endpoint) => endpoint,
            Err(error) => {
                let failure = UserError::new(format!("cannot call {address}")).caused_by(&error);
                return (address, Err(failure));
            }
        };
        let connection = async {
            let channel = endpoint.connect().await?;
            check_responds(&channel).await.map(|()| channel)
        };
        let connection = match tokio::time::timeout(self.timeout, connection).await {
            Ok(connection) => connection.map_err(|error| describe(&error)),
            Err(_) => Err(self.timeout_message()),
        };
        if connection.is_err() && speaks_only_http1(address).await {
            let why = "the port answers HTTP/1.1 but not gRPC, like a proxy's admin port";
            return (address, Ok(Err(why.to_owned())));
        }
        (address, Ok(connection))
    }

    fn timeout_message(&self) -> String {
        format!("no response within {}", HumanDuration(self.timeout))
    }
}

/// The state of one call while it tries the assigners in turn. An error of any method ends the
/// call.
struct Failover<'a> {
    client: &'a AssignerClient,
    /// The command that shows whether a change took effect. `None` for a read.
    check_command: Option<&'a str>,
    /// The assigners that have neither failed a probe nor received the call.
    candidates: Vec<&'a Address>,
    /// The address and the error of each assigner that has failed.
    errors: Vec<String>,
    /// True if an assigner was reached but could not serve the call.
    has_reached_assigner: bool,
}

impl<'a> Failover<'a> {
    fn new(client: &'a AssignerClient, check_command: Option<&'a str>) -> Self {
        let candidates = client.addresses.iter().collect();
        Self { client, check_command, candidates, errors: vec![], has_reached_assigner: false }
    }

    /// Returns the first candidate that responds to a probe. Each candidate gets a head start
    /// before the next one is probed too.
    async fn next_assigner(&mut self) -> Result<(&'a Address, AdminStub), UserError> {
        let client = self.client;
        let mut unprobed = self.candidates.clone().into_iter();
        let mut probes = FuturesUnordered::new();
        loop {
            if probes.is_empty() {
                let Some(next) = unprobed.next() else { return Err(self.exhausted_error()) };
                probes.push(client.connect(next));
            }
            tokio::select! {
                Some((address, outcome)) = probes.next() => {
                    let outcome = outcome?;
                    self.candidates.retain(|other| *other != address);
                    match outcome {
                        Ok(channel) => return Ok((address, self.stub(channel))),
                        Err(why) => self.errors.push(format!("{address}: {why}")),
                    }
                    probes.extend(unprobed.next().map(|next| client.connect(next)));
                }
                () = tokio::time::sleep(HEAD_START), if unprobed.len() > 0 => {
                    probes.extend(unprobed.next().map(|next| client.connect(next)));
                }
            }
        }
    }

    fn stub(&self, channel: Channel) -> AdminStub {
        AdminClient::with_interceptor(channel, self.client.connector.authorize())
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
    }

    /// Handles a failed attempt. Returns `Ok` if the next assigner may get the call.
    fn on_error(&mut self, address: &Address, status: &Status) -> Result<(), UserError> {
        if status.metadata().contains_key("proxy-status") {
            return Err(wrong_port(address, "a proxy answers there"));
        }
        if !is_unanswered(status) {
            return Err(explain_refusal(address, status));
        }
        // A status without a source came from the server.
        self.has_reached_assigner |= std::error::Error::source(status).is_none();
        let why = status_text(status);
        if status.metadata().contains_key(NOT_LEADER) {
            // The assigner did nothing, so even a change can go to the next one.
            self.errors.push(format!("{address}: {why}"));
            return Ok(());
        }
        self.on_unknown_outcome(address, &why)
    }

    /// Handles an attempt that the assigner may have carried out. Only a read can be repeated.
    fn on_unknown_outcome(&mut self, address: &Address, why: &str) -> Result<(), UserError> {
        let why = format!("{address}: {why}");
        if let Some(check_command) = self.check_command {
            return Err(UserError::new("the change may have been carried out, or may still be")
                .because(why)
                .try_this(format!("check with `{check_command}` before you try again")));
        }
        self.errors.push(why);
        Ok(())
    }

    /// Returns the error for a call that has no candidate left.
    fn exhausted_error(&self) -> UserError {
        let failure = UserError::new("no assigner could answer").because(self.errors.join("; "));
        failure.try_this(if self.has_reached_assigner {
            "check that more than half of the assigners run and can reach each other (`mandoline cluster status`, or \
             /readyz?verbose of each)"
        } else if self.errors.iter().any(|why| is_about_certificate(why)) {
            "give the assigner a certificate that is valid for this address, and its authority by --tls-ca"
        } else {
            "start one (`mandoline dev`), or set the address of one with --assigners HOST:PORT (7400 is the default port); if it uses TLS, add \
             --tls-ca FILE"
        })
    }
}

/// A connection, or the reason why this assigner did not answer. The outer error means that the
/// other assigners would fail too.
type ConnectOutcome = Result<Result<Channel, String>, UserError>;

/// The wait for a better status than a stale one: time to connect, and the second for which a node
/// waits for its leader.
const CURRENT_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The metrics of a thousand jobs take some megabytes.
const PAGE_MAX_BYTES: usize = 64 << 20;

/// Time for an assigner to answer before the next one is asked too: longer than two round trips
/// within a region. An assigner in another region still wins if no nearer one answers.
const HEAD_START: Duration = Duration::from_millis(300);

/// Returns true if a port without gRPC answers HTTP/1.1. A 503 does not count: an assigner with too
/// many connections also sends it.
async fn speaks_only_http1(address: &Address) -> bool {
    let request = format!("GET /livez HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    let probe = async {
        let mut stream = TcpStream::connect(address.as_str()).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).await?;
        std::io::Result::Ok(status.starts_with(b"HTTP/1.") && !status.ends_with(b" 503"))
    };
    matches!(tokio::time::timeout(HEAD_START, probe).await, Ok(Ok(true)))
}

fn add_operator(metadata: &mut MetadataMap) {
    metadata.insert_bin(OPERATOR, MetadataValue::from_bytes(operator().as_bytes()));
}

/// Returns the name of the person at this terminal, for the record of changes: `ann@laptop`.
fn operator() -> String {
    let user = ["SUDO_USER", "USER", "LOGNAME", "USERNAME"]
        .iter()
        .find_map(|name| std::env::var(name).ok().filter(|user| !user.is_empty()));
    let machine = rustix::system::uname();
    let machine = machine.nodename().to_string_lossy();
    user.map_or_else(|| machine.clone().into_owned(), |user| format!("{user}@{machine}"))
}

/// Returns true if the call failed before a node answered, so another node can be tried. A status
/// with a source is a local error.
fn is_unanswered(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
        || matches!(status.code(), Code::Unavailable | Code::Unknown | Code::DeadlineExceeded)
}

fn explain_refusal(address: &Address, status: &Status) -> UserError {
    match status.code() {
        // The message says what to do, with the token or with the certificate.
        Code::Unauthenticated => {
            UserError::new(format!("{address} rejected this call")).because(status.message())
        }
        Code::Unimplemented => wrong_port(
            address,
            "another program answers there, or an assigner of 0.1.1, which lacks this call",
        ),
        _ => UserError::new(status.message()),
    }
}

fn wrong_port(address: &Address, why: &str) -> UserError {
    UserError::new(format!("{address} is not the client port of an assigner"))
        .because(why)
        .try_this(
            "use the port of an assigner's --listen, by default 7400. Other default ports: 7401 is for assigner nodes, 7600 a distributor's, \
             8080 and 7480 a proxy's",
        )
}

/// Returns a status message with its innermost cause. The causes in between only name layers that
/// operators do not know.
fn status_text(status: &Status) -> String {
    let mut cause = std::error::Error::source(status);
    while let Some(below) = cause.and_then(std::error::Error::source) {
        cause = Some(below);
    }
    match cause.map(ToString::to_string) {
        Some(cause) if cause != status.message() => format!("{}: {cause}", status.message()),
        _ => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::service::Routes;
    use tonic::transport::Server;

    use super::*;

    /// Starts a node. It answers only the probe.
    async fn half_alive() -> Address {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let mut routes = Routes::default();
        *routes.axum_router_mut() = axum::Router::new()
            .route("/livez", axum::routing::get(async || "ok"))
            .fallback(std::future::pending::<()>);
        let serving = Server::builder()
            .add_routes(routes)
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(serving);
        address
    }

    async fn transfer(addresses: Vec<Address>, timeout: Duration) -> String {
        let client = AssignerClient { addresses, connector: Connector::default(), timeout };
        let call = client.change(pb::TransferRequest { node: 0 }, "look", AdminStub::transfer);
        call.await.unwrap_err().to_string()
    }

    #[test]
    fn a_refused_certificate_gets_no_advice_about_tokens() {
        let status = Status::unauthenticated("its certificate has expired: renew it");
        let error = explain_refusal(&"127.0.0.1:7400".parse().unwrap(), &status).to_string();
        assert!(error.contains("renew it") && !error.contains("token"), "{error}");
    }

    #[tokio::test]
    async fn an_assigner_that_hangs_is_passed_over() {
        // The kernel accepts its connections, as it does for a stopped process.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let hangs = listener.local_addr().unwrap().to_string().parse().unwrap();
        let next = half_alive().await;
        let failure = transfer(vec![hangs, next.clone()], Duration::from_secs(1)).await;
        assert!(failure.contains("may have been carried out"), "{failure}");
        assert!(failure.contains(next.as_str()), "the next one was asked: {failure}");
    }

    #[tokio::test]
    async fn a_change_is_not_repeated_once_it_was_sent() {
        let first = half_alive().await;
        let second = half_alive().await;
        let failure = transfer(vec![first.clone(), second.clone()], Duration::from_secs(1)).await;
        assert!(failure.contains("may have been carried out"), "{failure}");
        let both = [first, second].map(|address| failure.contains(address.as_str()));
        assert_eq!(both.iter().filter(|is_named| **is_named).count(), 1, "{failure}");
    }

    #[tokio::test]
    async fn each_assigner_that_does_not_answer_is_named() {
        let hangs = TcpListener::bind("127.0.0.1:0").unwrap();
        let gone = "127.0.0.1:1".parse().unwrap();
        let both = [hangs.local_addr().unwrap(), gone].map(|at| at.to_string().parse().unwrap());
        let failure = transfer(both.to_vec(), Duration::from_millis(500)).await;
        assert!(failure.contains("no assigner could answer"), "{failure}");
        for address in both {
            assert!(failure.contains(address.as_str()), "{failure}");
        }
    }
}
