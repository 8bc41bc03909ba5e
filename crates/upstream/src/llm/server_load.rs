//! Reads the load of a model server from its metrics page, or from the header
//! `endpoint-load-metrics` (ORCA).
//!
//! vLLM sends that header only if the request has `endpoint-load-metrics-format: TEXT`, which a
//! route can add. TensorRT-LLM has its page at `/prometheus/metrics`.

use mandoline_core::model::task::Address;
use mandoline_llm::server_state::ServerLoad;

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
        from_page(&page)
    }
}

async fn fetch(server: &Address, path: &str, tls: Option<&UpstreamTls>) -> Result<String, String> {
    let url = format!("http://{server}{path}").parse::<ServiceUrl>();
    let page =
        http_get(&url.map_err(|error| error.to_string())?, tls, "text/plain", PAGE_BYTES).await?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

/// Reads a page in the text format of Prometheus. Servers with several engines have a line for
/// each.
pub fn from_page(page: &str) -> Result<ServerLoad, String> {
    let mut reading = Reading::default();
    for line in page.lines() {
        let Some((name, rest)) = line.find(['{', ' ']).map(|end| line.split_at(end)) else {
            continue;
        };
        let Some(name) = PREFIXES.iter().find_map(|it| name.strip_prefix(it)?.get(1..)) else {
            continue;
        };
        let (labels, value) = rest.rsplit_once('}').unwrap_or(("", rest));
        // SGLang writes the total with an empty priority, and then each part of it.
        if label(labels, "priority").is_some_and(|priority| !priority.is_empty()) {
            continue;
        }
        let value = value.split_whitespace().next().and_then(|value| value.parse().ok());
        reading.add(name, value.unwrap_or(f64::NAN));
        if name == "cache_config_info" {
            let label = |names: [&str; 2]| {
                names.into_iter().find_map(|name| label(labels, name)?.parse().ok())
            };
            reading.block_tokens = label(["block_size", "page_size"]);
            reading.blocks = label(["num_gpu_blocks", "num_pages"]);
        }
    }
    reading.load()
}

/// Reads the forms `TEXT` and `JSON` of `endpoint-load-metrics`.
pub fn from_header(value: &str) -> Result<ServerLoad, String> {
    let mut reading = Reading::default();
    if let Some(json) = value.strip_prefix("JSON ") {
        let report: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
        for (name, value) in report["named_metrics"].as_object().into_iter().flatten() {
            reading.add(name, value.as_f64().unwrap_or(f64::NAN));
        }
    }
    for entry in value.strip_prefix("TEXT ").unwrap_or_default().split(',') {
        let named = entry.trim().strip_prefix("named_metrics.");
        if let Some((name, value)) = named.and_then(|entry| entry.split_once(['=', ':'])) {
            reading.add(name, value.trim().parse().unwrap_or(f64::NAN));
        }
    }
    reading.load()
}

/// The numbers of one report, not checked yet.
#[derive(Default)]
struct Reading {
    waiting: Option<f64>,
    running: Option<f64>,
    block_tokens: Option<f64>,
    blocks: Option<f64>,
}

impl Reading {
    /// Adds a metric by its name without the prefix.
    fn add(&mut self, name: &str, value: f64) {
        match name {
            "num_requests_waiting" | "num_queue_reqs" | "requests_deferred" => {
                *self.waiting.get_or_insert(0.0) += value;
            }
            "num_requests_running" | "num_running_reqs" | "requests_processing" => {
                *self.running.get_or_insert(0.0) += value;
            }
            "kv_cache_tokens_per_block" | "page_size" => self.block_tokens = Some(value),
            "kv_cache_max_blocks" | "num_pages" => self.blocks = Some(value),
            _ => {}
        }
    }

    fn load(&self) -> Result<ServerLoad, String> {
        let count = |what: &str, value: Option<f64>| match value {
            Some(value) if !(0.0..=REQUESTS_MAX).contains(&value) => {
                Err(format!("it says {value} for {what}"))
            }
            value => Ok(value.map(|value| value as u64)),
        };
        let size = self.block_tokens.zip(self.blocks).map(|(tokens, blocks)| tokens * blocks);
        let load = ServerLoad {
            waiting: count("waiting requests", self.waiting)?,
            running: count("running requests", self.running)?,
            cache_tokens: size.filter(|size| (1e3..1e11).contains(size)).map(|size| size as u64),
        };
        if load == ServerLoad::default() {
            return Err("it has no metrics of vLLM, SGLang, TensorRT-LLM or llama.cpp".to_owned());
        }
        Ok(load)
    }
}

/// Returns the value of a label. The value of another label may look like a list of labels.
fn label(labels: &str, name: &str) -> Option<String> {
    if !labels.contains(name) {
        return None;
    }
    let unescaped = labels.replace(r"\\", "").replace("\\\"", "");
    // Between the remaining quotes, names and values alternate.
    let mut parts = unescaped.split('"');
    loop {
        let before = parts.next()?;
        let value = parts.next()?;
        if before.trim_matches(['{', ',', '=', ' ']) == name {
            return Some(value.to_owned());
        }
    }
}

/// The beginnings of the names of metrics. A `:` or a `_` follows.
const PREFIXES: [&str; 4] = ["vllm", "sglang", "trtllm", "llamacpp"];
/// vLLM's page has 60 kB for each engine.
const PAGE_BYTES: usize = 2 << 20;
/// No server holds more connections.
const REQUESTS_MAX: f64 = 100_000.0;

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
            ("<html>", "it has no metrics of vLLM, SGLang, TensorRT-LLM or llama.cpp"),
        ] {
            assert_eq!(from_page(page), Err(expected_error.to_owned()));
        }
    }
}
