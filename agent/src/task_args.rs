//! The options that apply to each server: the properties of its task, and its health check.

use std::time::Duration;

use clap::{Args, ValueEnum};
use http::uri::Authority;
use mandoline_cli_support::server_defaults::{GRACE, Label};
use mandoline_config_values::units::HumanDuration;
use mandoline_upstream::health_check::{HealthCheck, HealthCheckSchedule, HealthThresholds};

/// The shortest time between two checks or reads. It prevents a flood of them after a typo in an
/// option.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The kernel accepts a connection at once, however busy the server is.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A short timeout would take the keys from the busiest server, although it is alive. SGLang's
/// check always takes over a second, and vLLM's takes several under load.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What assigners learn of the tasks.
#[derive(Clone, Debug, Args)]
pub(crate) struct TaskInfoArgs {
    /// Capacity of each server, as a multiple of an ordinary task; in a file, a task can have its
    /// own: capacity=3
    ///
    /// If a capacity in the file is not a number from 0.001 to 1000000, the agent warns and uses
    /// this one.
    #[arg(long, env = "MANDOLINE_CAPACITY", default_value_t = 1.0, value_name = "TIMES")]
    pub(crate) capacity: f64,
    /// Labels for placement, such as zone=a,region=eu; in a file, each task can have more
    #[arg(long, env = "MANDOLINE_LABELS", value_name = "KEY=VALUE,..", value_delimiter = ',')]
    pub(crate) label: Vec<Label>,
    /// Version of the servers' program: during a rollout, slices move to the newest
    #[arg(long, env = "MANDOLINE_REVISION", default_value = "", hide_default_value = true)]
    pub(crate) revision: String,
    /// How long the agent waits for a server's slices to move to other tasks
    ///
    /// Within this time it also waits for requests under way, and for the WebSockets that proxies
    /// are closing. A drain that closes many sockets moves slice by slice, but after half of this
    /// time the rest moves at once. Without a leader, the agent waits for 8 s at most.
    #[arg(long, env = "MANDOLINE_GRACE", default_value_t = GRACE, value_name = "DURATION")]
    pub(crate) grace: HumanDuration,
    /// What proxies do with a server's WebSockets when their key moves; a route's on_move wins
    #[arg(long, env = "MANDOLINE_ON_MOVE", value_enum, default_value_t = SocketsOnMove::Close)]
    pub(crate) on_move: SocketsOnMove,
}

/// What the tasks ask of proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SocketsOnMove {
    /// Close them, so clients reconnect to the new owner
    Close,
    /// Close them, and also end the event streams that answer a GET
    CloseAll,
    /// Leave them open, so a room can be split over two servers
    Keep,
}

/// The health checks.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Health check: tcp (the server accepts a connection), /PATH or http://HOST:PORT/PATH (it
    /// answers 2xx), grpc or grpc:SERVICE (grpc.health.v1 returns SERVING) [default: grpc for a
    /// grpc:// server, else tcp]
    #[arg(long, env = "MANDOLINE_HEALTH", value_name = "CHECK")]
    pub(crate) health: Option<HealthCheck>,
    /// The header Host of health checks and of the hook, for a server that accepts only its own
    /// name [default: the server's address]
    #[arg(long, env = "MANDOLINE_HOST_HEADER", value_name = "NAME")]
    pub(crate) host_header: Option<Authority>,
    /// Time between two health checks of a server
    #[arg(long, env = "MANDOLINE_EVERY", default_value = "1s", value_name = "DURATION")]
    every: HumanDuration,
    /// Timeout of a health check [default: 1s for tcp, else 5s]
    #[arg(long, env = "MANDOLINE_WITHIN", value_name = "DURATION")]
    within: Option<HumanDuration>,
    /// Successful checks in a row that make a server healthy
    #[arg(long, env = "MANDOLINE_HEALTHY_AFTER", default_value_t = 1, value_name = "CHECKS", value_parser = clap::value_parser!(u32).range(1..))]
    healthy_after: u32,
    /// Failed checks in a row that make a server unhealthy
    ///
    /// The keys of an unhealthy server move at once, however many sockets that closes, but only to
    /// servers that pass their checks. If there are none, it keeps its keys. If it has left and
    /// becomes healthy again, its task has the label `mandoline-health=recovered`.
    #[arg(long, env = "MANDOLINE_UNHEALTHY_AFTER", default_value_t = 3, value_name = "CHECKS", value_parser = clap::value_parser!(u32).range(1..))]
    unhealthy_after: u32,
    /// Fail if a server does not become healthy within this time [default: no limit]
    ///
    /// The exit code is then 2.
    #[arg(long, env = "MANDOLINE_HEALTHY_WITHIN", value_name = "DURATION")]
    pub(crate) healthy_within: Option<HumanDuration>,
}

impl HealthArgs {
    /// Returns the schedule. A gRPC server answers its own health check, if the user names no
    /// other.
    pub(crate) fn schedule(&self, is_grpc: bool) -> HealthCheckSchedule {
        let default_check =
            if is_grpc { HealthCheck::Grpc(String::new()) } else { HealthCheck::Connect };
        let check =
            self.health.clone().unwrap_or(default_check).with_host(self.host_header.clone());
        let within = if check == HealthCheck::Connect { CONNECT_TIMEOUT } else { RESPONSE_TIMEOUT };
        HealthCheckSchedule {
            check,
            every: self.every.0.max(MIN_INTERVAL),
            timeout: self.within.map_or(within, |given| given.0).max(MIN_INTERVAL),
            thresholds: HealthThresholds {
                healthy_after: self.healthy_after,
                unhealthy_after: self.unhealthy_after,
            },
        }
    }
}
