//! What the page `/metrics` shows beside the workers' counters: each name and help, and how to read
//! the value.

use mandoline::gateways::{GatewayStats, Link};
use mandoline_control_port::metric_table::MetricRow;

use crate::lookup::LookupStats;
use crate::metrics::counters::{Counters, Durations, RouteCounters};
use crate::metrics::stats::{
    JobStats, PauseStats, PoolServers, ProxyStats, ReloadStats, RouteStats, TaskStats, TlsStats,
};
use crate::output_counts::OutputStats;
use crate::response_cache::ResponseCache;

/// Defines tables of metrics. The comment on a metric is its help on the page `/metrics`.
macro_rules! tables {
    ($(
        $(#[doc = $about:literal])+
        $table:ident: $of:ty { $($(#[doc = $help:literal])+ $kind:ident $name:literal = $value:expr;)* }
    )*) => {$(
        $(#[doc = $about])+
        pub(super) const $table: &[MetricRow<$of>] =
            &[$(MetricRow::$kind($name, concat!($($help),+).trim_ascii_start(), $value)),*];
    )*};
}

tables! {
    /// The present state of the whole proxy.
    TOTALS: ProxyStats {
        /// Requests in flight
        gauge "mandoline_proxy_requests_in_flight" = |stats| stats.in_flight as i64;
        /// Requests on hold
        gauge "mandoline_proxy_requests_held" = |stats| stats.held as i64;
        /// Bytes of held requests: their heads, and the parts of their bodies that were read
        gauge "mandoline_proxy_held_bytes" = |stats| stats.held_bytes as i64;
        /// Client connections that are open
        gauge "mandoline_proxy_connections_open" = |stats| stats.connections as i64;
        /// Open tunnels: connections that have switched to another protocol
        gauge "mandoline_proxy_tunnels_open" = |stats| stats.tunnels as i64;
    }
    /// The metrics of each pause in force, and of the latest finished ones.
    PAUSES: PauseStats {
        /// Requests in the pause's scope that began before it and are still in flight
        gauge "mandoline_proxy_pause_in_flight" = |pause| pause.in_flight as i64;
        /// Requests that the pause holds
        gauge "mandoline_proxy_pause_held" = |pause| pause.held as i64;
        /// Bytes of the requests that the pause holds: their heads, and the parts of their bodies
        /// that were read
        gauge "mandoline_proxy_pause_held_bytes" = |pause| pause.held_bytes as i64;
        /// Requests that the pause has held
        counter "mandoline_proxy_pause_holds" = |pause| pause.holds;
        /// Requests that the pause released
        counter "mandoline_proxy_pause_released" = |pause| pause.released;
        /// Requests that the pause rejected at its end, because it was set to fail
        counter "mandoline_proxy_pause_failed" = |pause| pause.failed;
        /// Requests that reached the time limit during the pause
        counter "mandoline_proxy_pause_late" = |pause| pause.late;
        /// Requests whose client disconnected during the pause
        counter "mandoline_proxy_pause_left" = |pause| pause.left;
        /// Requests that the pause rejected because its queue was full
        counter "mandoline_proxy_pause_refused" = |pause| pause.refused;
    }
    /// The reloads of the configuration.
    RELOADS: ReloadStats {
        /// Successful configuration reloads
        counter "mandoline_proxy_reloads" = |reloads| reloads.taken;
        /// Rejected configuration reloads, after which the old configuration stayed in force
        counter "mandoline_proxy_reloads_refused" = |reloads| reloads.refused;
        /// 1 if the latest configuration was rejected and an older one is in force
        gauge "mandoline_proxy_reload_last_refused" = |reloads| reloads.last_refused as i64;
    }
    /// The documents of the configuration.
    REJECTED_DOCUMENTS: usize {
        /// Documents whose newest version was rejected, so an older one is in force
        gauge "mandoline_proxy_documents_rejected" = |rejected| *rejected as i64;
    }
    /// The memory of the cache.
    CACHE: ResponseCache {
        /// Memory of the stored responses
        gauge "mandoline_proxy_cache_bytes" = |cache| cache.bytes() as i64;
        /// Targets with stored responses
        gauge "mandoline_proxy_cache_targets" = |cache| cache.entries() as i64;
    }
    /// The metrics of each document.
    DOCUMENTS: u64 {
        /// Version of a document that is in force
        gauge "mandoline_proxy_document_version" = |version| *version as i64;
    }
    /// The metrics of each job.
    JOBS: JobStats {
        /// Generation of the assignment in use, 0 before the first
        gauge "mandoline_proxy_assignment_generation" = |job| job.generation.number as i64;
        /// Tasks that are avoided because requests to them fail, although they send heartbeats
        gauge "mandoline_proxy_tasks_avoided" = |job| job.avoided as i64;
        /// Time since a source of the assignment last heard a leader, 0 while one does
        gauge "mandoline_proxy_leaderless_seconds" = |job| job.leaderless_seconds as i64;
    }
    /// The metrics of each fixed pool.
    POOLS: PoolServers {
        /// Servers of a fixed pool
        gauge "mandoline_proxy_pool_servers" = |pool| pool.servers.len() as i64;
        /// Servers of a fixed pool that are healthy
        gauge "mandoline_proxy_pool_servers_healthy" = |pool| pool.healthy() as i64;
        /// 1 while requests go to all servers of a pool because hardly any is healthy
        gauge "mandoline_proxy_pool_panic" = |pool| pool.is_panic as i64;
    }
    /// The metrics of each task.
    TASKS: TaskStats {
        /// Requests sent to the task, including retries
        counter "mandoline_proxy_task_requests" = |task| task.tried;
        /// Responses of the task with a status other than 421 and 5xx
        counter "mandoline_proxy_task_answers" = |task| task.answered;
        /// Requests that the task rejected because it does not own their key (421)
        counter "mandoline_proxy_task_misdirected" = |task| task.misdirected;
        /// Requests that arrived while the task released their slice (503 with mandoline-transit)
        counter "mandoline_proxy_task_releasing" = |task| task.releasing;
        /// Requests that could not reach the task, lost their connection or got a 5xx
        counter "mandoline_proxy_task_failures" = |task| task.failed;
    }
    /// The requests that no gateway accepted.
    REGIONS: GatewayStats {
        /// Requests for a region whose gateways all rejected the connection
        counter "mandoline_proxy_requests_region_lost" = |gateways| gateways.lost;
    }
    /// The metrics of each gateway.
    GATEWAYS: Link {
        /// Requests sent to the gateway, for keys of its region
        counter "mandoline_proxy_gateway_requests" = |link| link.sent;
        /// Requests for which the gateway accepted no connection
        counter "mandoline_proxy_gateway_failures" = |link| link.failed;
        /// 1 unless the gateway failed to accept the latest connection
        gauge "mandoline_proxy_gateway_up" = |link| link.retry_at.is_none() as i64;
    }
    /// The finished requests of each route, by outcome and status class.
    ROUTE_REQUESTS: u64 {
        /// Finished requests of the route, by outcome and status class
        counter "mandoline_proxy_route_requests" = |count| *count;
    }
    /// The present state of each route.
    ROUTES: RouteStats {
        /// Requests of the route in flight
        gauge "mandoline_proxy_route_requests_in_flight" = |route| route.in_flight as i64;
    }
    /// The requests that scripts have tagged, by tag.
    TAGS: u64 {
        /// Requests that a script has tagged
        counter "mandoline_proxy_tagged_requests" = |count| *count;
    }
    /// The decisions of the shield.
    SHIELD: u64 {
        /// Requests that a rule or a limit of the shield has decided about, or would have in its
        /// dry run
        counter "mandoline_proxy_shield" = |count| *count;
    }
    /// The access log.
    ACCESS_LOG: OutputStats {
        /// Access log lines written
        counter "mandoline_proxy_access_log_lines" = |log| log.written;
        /// Access log lines dropped because the queue was full
        counter "mandoline_proxy_access_log_lines_dropped" = |log| log.dropped;
        /// Access log lines that could not be written
        counter "mandoline_proxy_access_log_lines_failed" = |log| log.failed;
    }
    /// The export of traces.
    TRACES: OutputStats {
        /// Trace spans exported
        counter "mandoline_proxy_spans" = |traces| traces.written;
        /// Trace spans dropped because the queue was full
        counter "mandoline_proxy_spans_dropped" = |traces| traces.dropped;
        /// Trace spans that could not be exported
        counter "mandoline_proxy_spans_failed" = |traces| traces.failed;
    }
    /// The metrics of each lookup.
    LOOKUPS: LookupStats {
        /// Requests with a cached answer
        counter "mandoline_proxy_lookup_hits" = |lookup| lookup.hits;
        /// Requests with a cached negative answer
        counter "mandoline_proxy_lookup_negative_hits" = |lookup| lookup.negative_hits;
        /// Requests that had to wait for the table
        counter "mandoline_proxy_lookup_misses" = |lookup| lookup.misses;
        /// Queries to the table
        counter "mandoline_proxy_lookup_questions" = |lookup| lookup.queries;
        /// Requests that got an expired answer because the table was unavailable
        counter "mandoline_proxy_lookup_stale" = |lookup| lookup.stale;
        /// Single keys removed from the cache because they had changed
        counter "mandoline_proxy_lookup_forgotten" = |lookup| lookup.forgotten;
        /// Times that all keys were removed from the cache
        counter "mandoline_proxy_lookup_flushes" = |lookup| lookup.flushes;
        /// Keys in the cache
        gauge "mandoline_proxy_lookup_keys" = |lookup| lookup.keys as i64;
        /// Memory of the cache, in bytes
        gauge "mandoline_proxy_lookup_cache_bytes" = |lookup| lookup.bytes as i64;
    }
    /// The faults of each lookup.
    LOOKUP_FAULTS: u64 {
        /// Requests without a usable answer from the table, by fault: late, busy, down, two, length
        counter "mandoline_proxy_lookup_faults" = |count| *count;
    }
    /// The failed attempts to fetch the keys of each auth method.
    KEY_FETCHES: u64 {
        /// Failed attempts to fetch the keys that sign tokens, after which the old keys stayed in
        /// force
        counter "mandoline_proxy_key_fetch_failures" = |count| *count;
    }
    /// The metrics of each listener with TLS.
    LISTENERS: TlsStats {
        /// Successful certificate reloads
        counter "mandoline_proxy_certificates_taken" = |tls| tls.reloads.taken;
        /// Rejected certificate reloads, after which the old certificates stayed in use
        counter "mandoline_proxy_certificates_refused" = |tls| tls.reloads.refused;
        /// 1 if the latest certificate files were rejected and older ones are in use
        gauge "mandoline_proxy_certificates_last_refused" = |tls| tls.reloads.last_refused as i64;
    }
    /// The expiry time of each certificate.
    CERTIFICATES: i64 {
        /// Expiry time of a certificate, in seconds since 1970
        gauge "mandoline_proxy_certificate_valid_until_seconds" = |until| *until;
    }
}

/// A histogram of each `T`: its name, its help, and where the durations are.
pub(super) type DurationRow<T> = (&'static str, &'static str, fn(&T) -> &Durations);

/// The histograms of each route.
pub(super) const ROUTE_DURATIONS: [DurationRow<RouteCounters>; 2] = [
    (
        "mandoline_proxy_route_request_duration_seconds",
        "Duration of the route's requests, from the head of the request to the last byte of the response",
        |route| &route.durations,
    ),
    (
        "mandoline_proxy_route_upstream_duration_seconds",
        "Time spent waiting for tasks by each request of the route, from the start of each attempt to the head of its response",
        |route| &route.upstream,
    ),
];

/// The histograms of the whole proxy.
pub(super) const DURATIONS: [DurationRow<Counters>; 3] = [
    (
        "mandoline_proxy_request_duration_seconds",
        "Duration of requests, from the head of the request to the last byte of the response",
        |worker| &worker.durations,
    ),
    (
        "mandoline_proxy_upstream_duration_seconds",
        "Time spent waiting for tasks by each request, from the start of each attempt to the head of its response",
        |worker| &worker.upstream,
    ),
    (
        "mandoline_proxy_hold_duration_seconds",
        "Duration of waits, whatever their result",
        |worker| &worker.holds,
    ),
];
