//! `mandoline picker`: the endpoint picker of the Gateway API's inference extension.
//!
//! A gateway sends each request and its response through a gRPC stream (Envoy's `ext_proc`), and
//! the picker names the model server. `exchange` has the protocol, `endpoints` the choice, and
//! `service` the loop around both.

mod messages;
mod refusal;
mod held_body;
mod parents;
mod held_request;
mod exchange;
mod metrics;
mod endpoints;
mod service;
mod probes;
mod gateway_access;

use std::net::{SocketAddr, TcpListener};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::Router;
use clap::Args;
use mandoline::Clerk;
use mandoline::http::key::KeyFrom;
use mandoline_cli_support::access_args::AccessArgs;
use mandoline_cli_support::server_defaults::default_assigners;
use mandoline_cli_support::{ports, shutdown_signal};
use mandoline_config_values::units::{ByteSize, HumanDuration};
use mandoline_control_port::access_config::connector;
use mandoline_control_port::admission::PortRoutes;
use mandoline_control_port::port::{self, PortSecurity, ServeError};
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::connections::PortKind;
use mandoline_proto::external::envoy_ext_proc::external_processor_server::ExternalProcessorServer;
use mandoline_upstream::llm::job::LlmJob;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::service::Routes;
use tracing::warn;

use crate::endpoints::{Endpoints, warn_of_host_names};
use crate::gateway_access::GatewayAccess;
use crate::held_body::BodyBudget;
use crate::held_request::RequestRules;
use crate::metrics::Counters;
use crate::parents::Parents;
use crate::service::{Picker, PickerService};

/// Tells a gateway which model server gets each request of an LLM session
///
/// This is an endpoint picker for the inference extension of the Kubernetes Gateway API, and it
/// speaks Envoy's ext_proc protocol. All pickers of a job follow the same assignment, so you can
/// run any number of them. If you have no gateway, use `mandoline proxy --key llm-session` instead.
///
/// Example:
///   mandoline agent --job chat --for 10.0.0.7:8000 --health /health   # for each server, by IP address
///   mandoline picker --job chat
///   envoy -c examples/llm-picker/envoy.yaml
///
/// The same port serves grpc.health.v1 (liveness, readiness), /livez, /readyz and /metrics.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct PickerArgs {
    /// The job of the model servers
    #[arg(long, env = "MANDOLINE_JOB")]
    job: JobName,
    /// Where a request names its session, such as header:x-user. The default recognises the
    /// sessions of common LLM clients
    ///
    /// Responses have the header `x-session-token` only with the default. The token names the
    /// session and not a server, so it stays valid when servers leave.
    #[arg(long, env = "MANDOLINE_KEY", value_name = "WHERE", default_value = "llm-session")]
    key: KeyFrom,
    /// Address for gateways
    #[arg(
        long,
        env = "MANDOLINE_LISTEN",
        value_name = "IP:PORT",
        default_value = "127.0.0.1:9002"
    )]
    listen: SocketAddr,
    /// Addresses of the assigners [default: 127.0.0.1:7400]
    #[arg(long, env = "MANDOLINE_ASSIGNERS", value_name = "HOST:PORT,..", value_delimiter = ',')]
    assigners: Option<Vec<Address>>,
    /// Respond with 503 and fail the readiness check if no assigner has sent updates for this long
    /// [default: no limit]
    ///
    /// The picker routes again one second after it has reconnected.
    #[arg(long, env = "MANDOLINE_MAX_STALENESS", value_name = "DURATION")]
    max_staleness: Option<HumanDuration>,
    /// Respond with 429 if more than this many tokens are queued at the chosen server [default: no
    /// limit]
    ///
    /// Keep this limit above the queue length at which sessions spill over to another server.
    /// Otherwise the picker rejects requests while other servers are idle. That length is the job's
    /// cap times the mean queue, plus 2,000 tokens, plus 16 for each cached token of the prompt
    /// beyond the first 1,024.
    #[arg(long, env = "MANDOLINE_MAX_QUEUE", value_name = "TOKENS")]
    max_queue: Option<u64>,
    /// Whether every turn of an LLM session passes through this picker. If so, the picker may place
    /// a session on a server other than its owner [default: guessed from the servers' metrics]
    #[arg(long, env = "MANDOLINE_LLM_ALONE", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    llm_alone: Option<bool>,
    /// How many fallback servers to name for the gateway's retries
    ///
    /// The fallbacks come in an order that depends on the key. Envoy needs the policy
    /// `override_host` for such a list, because ORIGINAL_DST accepts no fallbacks. If a fallback
    /// serves a request, the load counts for that server, the first server counts as failed, and
    /// the session's next turn returns to its owner.
    #[arg(long, env = "MANDOLINE_FALLBACKS", value_name = "N", default_value_t = 0)]
    fallbacks: usize,
    /// The largest request body to buffer while looking for its session. A larger one gets 413
    // The largest request that the hosted APIs accept.
    #[arg(long, env = "MANDOLINE_MAX_BODY", value_name = "SIZE", default_value = "32MiB")]
    max_body: ByteSize,
    /// The memory for all buffered bodies together. When it is used up, requests get 503
    ///
    /// A slow client occupies this memory until the gateway's request timeout expires.
    // Some six hundred prompts of 100,000 tokens.
    #[arg(long, env = "MANDOLINE_BODY_MEMORY", value_name = "SIZE", default_value = "256MiB")]
    body_memory: ByteSize,
    /// Let the header x-gateway-model-name-rewrite replace the model; the gateway must remove it
    /// from clients' requests
    #[arg(long, env = "MANDOLINE_MODEL_REWRITE")]
    model_rewrite: bool,
    /// Remember each sub-agent's parent, so that sub-agents of any depth go to the server of their
    /// root session. Use this only with a single picker
    ///
    /// Without this option, a child goes with its parent, and all agents of Codex go with their
    /// root, but other grandchildren are routed by their parent's id. Each picker has its own table
    /// of 100,000 sub-agents, so several pickers may disagree.
    #[arg(long, env = "MANDOLINE_FOLLOW_PARENTS")]
    follow_parents: bool,
    /// How long to keep accepting new requests after SIGTERM, so that gateways have time to notice
    /// the failing readiness check
    // Two health checks at a usual interval.
    #[arg(long, env = "MANDOLINE_LINGER", value_name = "DURATION", default_value = "5s")]
    linger: HumanDuration,
    /// How long to wait for requests in flight once --linger has expired
    ///
    /// In Kubernetes, keep terminationGracePeriodSeconds above the sum of --linger and --grace.
    // The timeout of OpenAI's and Anthropic's clients.
    #[arg(long, env = "MANDOLINE_GRACE", value_name = "DURATION", default_value = "10m")]
    grace: HumanDuration,
    #[command(flatten)]
    gateways: GatewayAccess,
    #[command(flatten)]
    access: AccessArgs,
}

/// Runs until a signal stops the process.
pub async fn run(args: PickerArgs) -> Result<ExitCode, UserError> {
    let access = args.access.load()?;
    let security = args.gateways.security(&access, args.listen)?;
    if args.max_body.0 > args.body_memory.0 {
        return Err(UserError::new("--max-body is larger than --body-memory")
            .try_this("lower --max-body, or raise --body-memory"));
    }
    let signal = shutdown_signal::on_signal()?;
    let listener = ports::bind(args.listen, "gateways", "--listen")?;
    let listen = listener.local_addr().unwrap_or(args.listen);
    let clerk = Clerk::builder(&args.job)
        .sources(args.assigners.clone().unwrap_or_else(default_assigners))
        .connector(connector(&access))
        .named(format!("picker {listen}"))
        .report_offered(true)
        .start()
        .map_err(|error| {
            UserError::new(format!("cannot follow job {}", args.job)).caused_by(&error)
        })?;
    let _warnings = AbortOnDropHandle::new(tokio::spawn(warn_of_host_names(clerk.clone())));
    let picker = Arc::new(start_picker(&args, clerk));
    eprintln!("picker: serving {} at {listen}", args.job);

    let close_port = CancellationToken::new();
    let shut_down = async {
        signal.cancelled().await;
        picker.streams.close();
        sleep(args.linger.0).await;
        // Open connections get a GOAWAY and outlive the port, so their streams go on.
        close_port.cancel();
        if timeout(args.grace.0, picker.streams.wait()).await.is_err() {
            warn!(
                streams = picker.streams.len(),
                "Aborting responses that are in flight: raise --grace to let them finish"
            );
        }
        Ok(())
    };
    tokio::try_join!(serve(listener, &picker, security, close_port.clone()), shut_down)
        .map_err(|error| UserError::new("the server for gateways failed").caused_by(&error))?;
    eprintln!("picker: stopped");
    Ok(ExitCode::SUCCESS)
}

fn start_picker(args: &PickerArgs, clerk: Clerk) -> Picker {
    let counters = Arc::new(Counters::default());
    let for_pages = Arc::clone(&counters);
    let job = LlmJob::start(clerk.clone(), None, move || {
        for_pages.bad_load_reports.fetch_add(1, Relaxed);
    });
    let rules = RequestRules {
        key: args.key.clone(),
        budget: BodyBudget::new(args.max_body, args.body_memory),
        model_rewrite: args.model_rewrite,
        parents: args.follow_parents.then(Parents::new),
    };
    let endpoints = Endpoints {
        clerk,
        job,
        counters,
        max_staleness: args.max_staleness.map(|limit| limit.0),
        was_stale: false.into(),
        max_queue_tokens: args.max_queue,
        is_alone: args.llm_alone,
        fallbacks: args.fallbacks,
    };
    Picker { rules, endpoints, streams: TaskTracker::new() }
}

async fn serve(
    listener: TcpListener,
    picker: &Arc<Picker>,
    security: PortSecurity,
    stop: CancellationToken,
) -> Result<(), ServeError> {
    let service = ExternalProcessorServer::new(PickerService(Arc::clone(picker)));
    let calls = Routes::new(service.max_decoding_message_size(MESSAGE_MAX_BYTES));
    let routes =
        PortRoutes { calls, api: Router::new(), pages: probes::routes(Arc::clone(picker)) };
    port::serve(listener, PortKind::Clients, routes, security, stop).await
}

/// A gateway may send a whole body in one message. This is twice the default of `--max-body`.
const MESSAGE_MAX_BYTES: usize = 64 << 20;
