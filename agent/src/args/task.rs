//! The options that apply to each server: the properties of its task, and its health check.

use clap::Args;
use http::uri::Authority;
use mandoline_cli_support::server_defaults::{GRACE, Label};
use mandoline_config_values::units::HumanDuration;
use mandoline_upstream::health_check::{HealthCheck, HealthCheckSchedule, HealthThresholds};

use crate::service::Service;
use crate::task_config::{
    CONNECT_TIMEOUT, MIN_INTERVAL, RESPONSE_TIMEOUT, SocketsOnMove, TaskConfig,
};

/// What assigners learn of the tasks.
#[derive(Debug, Args)]
pub(super) struct TaskInfoArgs {
    /// How much load each server can take, as a multiple of an ordinary task
    ///
    /// In the file of --file, each server can have its own value, such as capacity=3. If that value
    /// is not a number from 0.001 to 1000000, the agent logs a warning and uses this option
    /// instead.
    #[arg(long, env = "MANDOLINE_CAPACITY", default_value_t = 1.0, value_name = "TIMES")]
    capacity: f64,
    /// Labels that the job's placement rules can use, such as zone=a,region=eu. In the file of
    /// --file, each server can have more
    #[arg(long, env = "MANDOLINE_LABELS", value_name = "KEY=VALUE,..", value_delimiter = ',')]
    label: Vec<Label>,
    /// The version of your server. During a rollout, slices move to the tasks with the newest one
    #[arg(long, env = "MANDOLINE_REVISION", default_value = "", hide_default_value = true)]
    revision: String,
    /// How long a shutdown waits for a server's slices to move to other tasks
    ///
    /// Within this time the agent also waits for requests in flight, and for the WebSockets that
    /// proxies are closing. A drain that has to close many sockets moves one slice at a time, but
    /// after half of this time it moves all the rest at once. If the assigners have no leader, the
    /// agent waits for 8 s at most.
    #[arg(long, env = "MANDOLINE_GRACE", default_value_t = GRACE, value_name = "DURATION")]
    grace: HumanDuration,
    /// What proxies do with a server's WebSockets when their key moves. A route's `on_move`
    /// overrides this option [default: close-all, or close with --gate]
    #[arg(long, env = "MANDOLINE_ON_MOVE", value_enum)]
    pub(super) on_move: Option<SocketsOnMove>,
}

impl TaskInfoArgs {
    pub(super) fn to_config(&self, has_gate: bool) -> TaskConfig {
        // A stream that stayed at the old owner would miss all later events of its key. A gate ends
        // such streams itself.
        let on_move = if has_gate { SocketsOnMove::Close } else { SocketsOnMove::CloseAll };
        TaskConfig {
            capacity: self.capacity,
            label: self.label.clone(),
            revision: self.revision.clone(),
            grace: self.grace.0,
            on_move: self.on_move.unwrap_or(on_move),
        }
    }
}

/// The health checks.
#[derive(Debug, Args)]
pub(super) struct HealthArgs {
    /// How to check a server's health [default: grpc for a grpc:// server, else tcp]
    ///
    /// With `tcp`, the server has to accept a connection. With `/PATH` or `http://HOST:PORT/PATH`,
    /// it has to respond with 2xx. With `grpc` or `grpc:SERVICE`, its grpc.health.v1 has to return
    /// SERVING.
    #[arg(long, env = "MANDOLINE_HEALTH", value_name = "CHECK")]
    health: Option<HealthCheck>,
    /// The Host header to send in health checks and calls of the hook, for a server that accepts
    /// only its own name [default: the server's address]
    #[arg(long, env = "MANDOLINE_HOST_HEADER", value_name = "NAME")]
    host_header: Option<Authority>,
    /// How often to check each server's health
    #[arg(long, env = "MANDOLINE_EVERY", default_value = "1s", value_name = "DURATION")]
    every: HumanDuration,
    /// Timeout of a health check [default: 1s for tcp, else 5s]
    #[arg(long, env = "MANDOLINE_WITHIN", value_name = "DURATION")]
    within: Option<HumanDuration>,
    /// How many checks in a row a server has to pass to count as healthy
    #[arg(long, env = "MANDOLINE_HEALTHY_AFTER", default_value_t = 1, value_name = "CHECKS", value_parser = clap::value_parser!(u32).range(1..))]
    healthy_after: u32,
    /// How many checks in a row a server has to fail to count as unhealthy
    ///
    /// The keys of an unhealthy server move immediately, however many sockets that closes, but only
    /// to servers that pass their checks. If there is no such server, the unhealthy one keeps its
    /// keys. A server that has left and becomes healthy again rejoins with the label
    /// `mandoline-health=recovered`.
    #[arg(long, env = "MANDOLINE_UNHEALTHY_AFTER", default_value_t = 3, value_name = "CHECKS", value_parser = clap::value_parser!(u32).range(1..))]
    unhealthy_after: u32,
    /// Exit with 2 if a server does not become healthy within this time [default: no limit]
    #[arg(long, env = "MANDOLINE_HEALTHY_WITHIN", value_name = "DURATION")]
    pub(super) healthy_within: Option<HumanDuration>,
}

impl HealthArgs {
    /// Returns the header `Host` for calls to the server, from the flag or the service file.
    pub(super) fn host_header(&self, service: Option<&Service>) -> Option<Authority> {
        self.host_header.clone().or_else(|| service?.gate.host_header.clone())
    }

    /// Returns the schedule. A gRPC server answers its own health check, if the user names no
    /// other.
    pub(super) fn schedule(&self, service: Option<&Service>, is_grpc: bool) -> HealthCheckSchedule {
        let default_check =
            if is_grpc { HealthCheck::Grpc(String::new()) } else { HealthCheck::Connect };
        let given = self.health.clone().or_else(|| service?.gate.health.clone());
        let check = given.unwrap_or(default_check).with_host(self.host_header(service));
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
