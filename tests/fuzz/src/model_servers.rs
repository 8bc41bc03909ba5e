//! The metrics of model servers, and the tokens in their responses.
//!
//! The input is read as a page, a header and a response. Then it becomes a text within a valid page
//! and a valid response, such as a model's name, where it must not change the numbers.

use mandoline_llm::server_choice::TokenUsage;
use mandoline_llm::server_state::ServerLoad;
use mandoline_upstream::llm::server_load::{from_header, from_page};
use mandoline_upstream::llm::usage::UsageReader;
use serde_json::{Value, json};

use crate::common::pieces;

pub(crate) fn check(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let load = from_page(&text).or_else(|_| from_header(&text));
    let usage = usage(input);
    if let Some(usage) = usage {
        assert!(usage.cached.is_none_or(|cached| cached <= usage.prompt), "{usage:?}");
    }
    check_label(&text);
    check_content(&serde_json::from_str(&text).unwrap_or_else(|_| json!(text)));
    load.is_ok() || usage.is_some()
}

fn check_label(text: &str) {
    // The text format of Prometheus has these three escapes.
    let name = text.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
    let page = format!(
        "vllm:num_requests_waiting{{model_name=\"{name}\"}} 3\n\
         vllm:cache_config_info{{model_name=\"{name}\",block_size=\"16\",num_gpu_blocks=\"100\"}} 1"
    );
    let load = ServerLoad { waiting: Some(3), cache_tokens: Some(1_600), ..ServerLoad::default() };
    assert_eq!(from_page(&page), Ok(load), "{page}");
}

fn check_content(content: &Value) {
    let response =
        json!({"choices": content, "usage": {"prompt_tokens": 9, "completion_tokens": 4}});
    let expected = TokenUsage { prompt: 9, cached: None, output: 4 };
    assert_eq!(usage(response.to_string().as_bytes()), Some(expected), "{response}");
}

fn usage(response: &[u8]) -> Option<TokenUsage> {
    let mut reader = UsageReader::default();
    pieces(response).for_each(|piece| reader.read(piece));
    reader.usage()
}
