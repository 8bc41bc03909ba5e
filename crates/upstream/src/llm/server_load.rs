//! Reads the load of a model server from its metrics page, or from the header
//! `endpoint-load-metrics` (ORCA).
//!
//! vLLM sends that header only if the request has `endpoint-load-metrics-format: TEXT`, which a
//! route can add. TensorRT-LLM has its page at `/prometheus/metrics`.

use std::ops::Range;
use std::{fmt, iter};

use mandoline_core::model::task::Address;
use mandoline_llm::server_state::ServerLoad;
use prometheus_parse::{Sample, Scrape, Value};

use crate::http_client::{ServiceUrl, http_get};
use crate::tls::UpstreamTls;

/// The metrics page of one server.
#[derive(Clone, Copy, Debug)]
pub struct MetricsPage {
    path: &'static str,
}

impl Default for MetricsPage {
    fn default() -> Self {
        Self { path: "/metrics" }
    }
}

impl MetricsPage {
    /// Asks the server for the page. The error says what is wrong with it.
    pub async fn read(
        &mut self,
        server: &Address,
        tls: Option<&UpstreamTls>,
    ) -> Result<ServerLoad, String> {
        let mut page = fetch(server, self.path, tls).await?;
        // TensorRT-LLM has JSON at /metrics, and empties it with each read. So it is read only
        // once.
        if page.starts_with('[') {
            self.path = "/prometheus/metrics";
            page = fetch(server, self.path, tls).await?;
        }
        from_page(&page).map_err(|error| error.to_string())
    }
}

async fn fetch(server: &Address, path: &str, tls: Option<&UpstreamTls>) -> Result<String, String> {
    let url = format!("http://{server}{path}").parse::<ServiceUrl>();
    let page =
        http_get(&url.map_err(|error| error.to_string())?, tls, "text/plain", PAGE_BYTES).await?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

/// A reason why a page or a header does not give the load.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum LoadError {
    /// The line or the value of a metric is malformed.
    #[error("it has no readable number for {0}")]
    Malformed(Metric),
    /// A count is negative, too large, or not finite.
    #[error("it says {1} for {0}")]
    OutOfRange(Metric, f64),
    /// No metric is known.
    #[error("it has no metrics of vLLM, SGLang, TensorRT-LLM or llama.cpp")]
    NoMetrics,
}

/// A metric that the load consists of. Each kind of server has its own name for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// The requests in the queue.
    Waiting,
    /// The requests that the server works on.
    Running,
    /// The tokens in one block of the cache.
    BlockTokens,
    /// The blocks of the cache.
    Blocks,
    /// Both numbers of the cache, as labels.
    CacheConfig,
}

impl Metric {
    /// Finds a metric by its name without the server's prefix.
    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "num_requests_waiting" | "num_queue_reqs" | "requests_deferred" => Self::Waiting,
            "num_requests_running" | "num_running_reqs" | "requests_processing" => Self::Running,
            "kv_cache_tokens_per_block" | "page_size" => Self::BlockTokens,
            "kv_cache_max_blocks" | "num_pages" => Self::Blocks,
            "cache_config_info" => Self::CacheConfig,
            _ => return None,
        })
    }

    /// Finds the metric that a line of a page begins with.
    fn of_line(line: &str) -> Option<Self> {
        let rest = PREFIXES.iter().find_map(|prefix| line.strip_prefix(prefix))?;
        Self::named(rest.strip_prefix([':', '_'])?.split(['{', ' ']).next()?)
    }
}

impl fmt::Display for Metric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Waiting => "waiting requests",
            Self::Running => "running requests",
            Self::BlockTokens | Self::Blocks | Self::CacheConfig => "the size of its cache",
        })
    }
}

/// Reads a page in the text format of Prometheus. Servers with several engines have a line for
/// each.
pub fn from_page(page: &str) -> Result<ServerLoad, LoadError> {
    let mut report = Report::default();
    // Only a few of a page's thousand lines matter, so the others are not parsed.
    for (metric, line) in page.lines().filter_map(|line| Some((Metric::of_line(line)?, line))) {
        let Some(Sample { labels, value: Value::Untyped(value), .. }) = parse_sample(line) else {
            return Err(LoadError::Malformed(metric));
        };
        // SGLang writes the total with an empty priority, and then each part of it.
        if labels.get("priority").is_some_and(|priority| !priority.is_empty()) {
            continue;
        }
        if metric == Metric::CacheConfig {
            let label = |names: [&str; 2]| names.iter().find_map(|it| labels.get(it)?.parse().ok());
            report.block_tokens = label(["block_size", "page_size"]);
            report.blocks = label(["num_gpu_blocks", "num_pages"]);
        }
        report.add(metric, value)?;
    }
    report.into_load()
}

fn parse_sample(line: &str) -> Option<Sample> {
    Scrape::parse(iter::once(Ok(line.to_owned()))).ok()?.samples.pop()
}

/// Reads the forms `TEXT` and `JSON` of `endpoint-load-metrics`.
pub fn from_header(header: &str) -> Result<ServerLoad, LoadError> {
    let mut report = Report::default();
    let mut add = |name: &str, value: Option<f64>| match Metric::named(name) {
        Some(metric) => report.add(metric, value.ok_or(LoadError::Malformed(metric))?),
        None => Ok(()),
    };
    match header.split_once(' ') {
        Some(("JSON", json)) => {
            let json: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
            for (name, value) in json["named_metrics"].as_object().into_iter().flatten() {
                add(name, value.as_f64())?;
            }
        }
        Some(("TEXT", entries)) => {
            let named =
                entries.split(',').filter_map(|it| it.trim().strip_prefix("named_metrics."));
            for (name, value) in named.filter_map(|entry| entry.split_once(['=', ':'])) {
                add(name, value.trim().parse().ok())?;
            }
        }
        _ => {}
    }
    report.into_load()
}

/// The metrics of one page or header.
#[derive(Default)]
struct Report {
    waiting: Option<u64>,
    running: Option<u64>,
    block_tokens: Option<f64>,
    blocks: Option<f64>,
}

impl Report {
    /// Adds the value of one engine.
    fn add(&mut self, metric: Metric, value: f64) -> Result<(), LoadError> {
        let sum = |before: Option<u64>| {
            let sum = before.unwrap_or(0) as f64 + value;
            let is_possible = value >= 0.0 && sum <= REQUESTS_MAX;
            is_possible.then_some(sum as u64).ok_or(LoadError::OutOfRange(metric, sum))
        };
        match metric {
            Metric::Waiting => self.waiting = Some(sum(self.waiting)?),
            Metric::Running => self.running = Some(sum(self.running)?),
            Metric::BlockTokens => self.block_tokens = Some(value),
            Metric::Blocks => self.blocks = Some(value),
            // Its value is always 1.
            Metric::CacheConfig => {}
        }
        Ok(())
    }

    fn into_load(self) -> Result<ServerLoad, LoadError> {
        let Self { waiting, running, block_tokens, blocks } = self;
        // The router can do without the size of the cache, so an absurd one is only ignored.
        let size = block_tokens.zip(blocks).map(|(tokens, blocks)| tokens * blocks);
        let cache_tokens = size.filter(|size| CACHE_TOKENS.contains(size)).map(|size| size as u64);
        let load = ServerLoad { waiting, running, cache_tokens };
        if load == ServerLoad::default() { Err(LoadError::NoMetrics) } else { Ok(load) }
    }
}

/// The beginnings of the names of metrics. A `:` or a `_` follows.
const PREFIXES: [&str; 4] = ["vllm", "sglang", "trtllm", "llamacpp"];
/// vLLM's page has 60 kB for each engine.
const PAGE_BYTES: usize = 2 << 20;
/// No server holds more connections.
const REQUESTS_MAX: f64 = 100_000.0;
/// A smaller cache holds no prompt, and a larger one fits into no server.
const CACHE_TOKENS: Range<f64> = 1e3..1e11;

#[cfg(test)]
mod tests {
    use super::*;

    const LOAD: ServerLoad =
        ServerLoad { waiting: Some(3), running: Some(5), cache_tokens: Some(16_000) };

    #[test]
    fn the_pages_of_four_servers_are_read() {
        let vllm = r#"# HELP vllm:num_requests_waiting Number of requests waiting to be processed.
vllm:num_requests_waiting{engine="0",model_name="a b}"} 1.0
vllm:num_requests_waiting{engine="1",model_name="a b}"} 2.0
vllm:num_requests_waiting_by_reason{reason="capacity"} 3.0
vllm:num_requests_running{engine="0"} 5.0 1700000000
vllm:kv_cache_usage_perc{engine="0"} 2.5e-1
vllm:cache_config_info{model=",block_size=\"2\"\\",mamba_block_size="4",block_size="16",num_gpu_blocks="1000",num_gpu_blocks_override="None"} 1.0"#;
        let sglang = "sglang:num_queue_reqs{tp_rank=\"0\"} 3\r\nsglang:num_running_reqs 5\r\n\
            sglang:token_usage 0.25\r\nsglang:cache_config_info{num_pages=\"16000\",page_size=\"1\"} 1";
        let trtllm = "trtllm_num_requests_waiting 3\ntrtllm_num_requests_running 5\n\
            trtllm_kv_cache_utilization 0.25\ntrtllm_kv_cache_tokens_per_block 32\ntrtllm_kv_cache_max_blocks 500";
        let newer_sglang = sglang.replace("cache_config_info", "other")
            + "\nsglang:page_size 1\nsglang:num_pages 16000";
        let by_priority = sglang.replace("tp_rank", "priority=\"\",tp_rank")
            + "\nsglang:num_queue_reqs{priority=\"0\"} 1\nsglang:num_queue_reqs{priority=\"7\"} 2";
        for page in [vllm, sglang, &newer_sglang, &by_priority, trtllm] {
            assert_eq!(from_page(page), Ok(LOAD), "{page}");
        }
        let llama = from_page("llamacpp:requests_processing 5\nllamacpp:requests_deferred 3\n");
        assert_eq!(llama, Ok(ServerLoad { cache_tokens: None, ..LOAD }));
    }

    #[test]
    fn a_header_is_read_as_text_and_as_json() {
        for header in [
            "TEXT cpu_utilization=0.7, named_metrics.kv_cache_usage_perc=0.25, named_metrics.num_requests_waiting:3",
            r#"JSON {"named_metrics": {"kv_cache_usage_perc": 0.25, "num_requests_waiting": 3.0}}"#,
        ] {
            assert_eq!(
                from_header(header),
                Ok(ServerLoad { running: None, cache_tokens: None, ..LOAD })
            );
        }
        for header in
            ["", "BIN AAAA", "JSON [", "JSON 7", "TEXT named_metrics.num_requests_waiting=x"]
        {
            assert!(from_header(header).is_err(), "{header}");
        }
    }

    #[test]
    fn an_absurd_page_is_refused() {
        for (page, expected_error) in [
            ("vllm:num_requests_waiting NaN", "it says NaN for waiting requests"),
            ("vllm:num_requests_running -1", "it says -1 for running requests"),
            ("vllm:num_requests_running +Inf", "it says inf for running requests"),
            ("vllm:num_requests_waiting many", "it has no readable number for waiting requests"),
            (
                "vllm:num_requests_waiting{a=\"b} 1",
                "it has no readable number for waiting requests",
            ),
            ("<html>", "it has no metrics of vLLM, SGLang, TensorRT-LLM or llama.cpp"),
        ] {
            assert_eq!(from_page(page).unwrap_err().to_string(), expected_error);
        }
    }
}
