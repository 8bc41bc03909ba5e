//! Finds the numbers of tokens in the answer of a model server, while the answer passes.
//!
//! All APIs put them at the end of the answer, whether it is one JSON text or a stream of events. Only Anthropic's
//! streams name the prompt at their beginning. Only the last `usage` counts, since a model's call of a tool may have one too.

use mandoline_core::llm_router::TokenUsage;
use mandoline_core::text::parse_digits;

/// The beginning and the end of an answer.
#[derive(Debug, Default)]
pub struct UsageReader {
    kept: Vec<u8>,
}

impl UsageReader {
    /// Reads the next piece of the answer.
    pub fn read(&mut self, piece: &[u8]) {
        let (first, rest) =
            piece.split_at(HEAD_BYTES.saturating_sub(self.kept.len()).min(piece.len()));
        self.kept.extend_from_slice(first);
        self.kept.extend_from_slice(&rest[rest.len().saturating_sub(TAIL_BYTES)..]);
        if self.kept.len() > HEAD_BYTES + 2 * TAIL_BYTES {
            self.kept.drain(HEAD_BYTES..self.kept.len() - TAIL_BYTES);
        }
    }

    /// Returns the tokens, if the answer has named them.
    pub fn usage(&self) -> Option<TokenUsage> {
        let text = String::from_utf8_lossy(&self.kept);
        let mut usages = text.rsplit("\"usage\":").take(text.matches("\"usage\":").count());
        let Some(last) = usages.next() else {
            return from_timings(text.rsplit_once("\"timings\":")?.1);
        };
        let output = number(last, "completion_tokens").or_else(|| number(last, "output_tokens"));
        let (prompt, cached) = prompt(last).or_else(|| prompt(usages.last()?))?;
        let cached = cached.map(|cached| cached.min(prompt));
        Some(TokenUsage { prompt, cached, output: output.unwrap_or(0) })
    }
}

/// Returns the tokens of the prompt and of its cached part, from the text of a `usage`.
fn prompt(usage: &str) -> Option<(u64, Option<u64>)> {
    let prompt = number(usage, "prompt_tokens").or_else(|| number(usage, "input_tokens"))?;
    // Anthropic's API leaves these two out of the prompt.
    let read = number(usage, "cache_read_input_tokens");
    let apart = read.unwrap_or(0) + number(usage, "cache_creation_input_tokens").unwrap_or(0);
    let cached = number(usage, "cached_tokens").or(read);
    Some((if usage.contains("\"prompt_tokens\"") { prompt } else { prompt + apart }, cached))
}

/// Reads the `timings` of llama.cpp, which its streams have even without `usage`.
fn from_timings(timings: &str) -> Option<TokenUsage> {
    let cached = number(timings, "cache_n");
    let prompt = number(timings, "prompt_n")? + cached.unwrap_or(0);
    Some(TokenUsage { prompt, cached, output: number(timings, "predicted_n")? })
}

/// Returns the value of the first field of this name, if it is a plausible number of tokens.
fn number(text: &str, name: &str) -> Option<u64> {
    let (_, value) = text.split_once(&format!("\"{name}\":"))?;
    let digits = value.trim_start().split(|c: char| !c.is_ascii_digit()).next()?;
    parse_digits(digits).filter(|tokens| *tokens <= TOKENS_MAX)
}

/// More than the event `message_start`.
const HEAD_BYTES: usize = 1 << 10;
/// More than the numbers and what follows them, such as the timings of llama.cpp.
const TAIL_BYTES: usize = 4 << 10;
/// The longest context of any model.
const TOKENS_MAX: u64 = 10_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tokens_are_found_in_each_api_however_the_answer_is_cut() {
        let text = r#"data: {"delta": "\"prompt_tokens\": 1"}"#.repeat(500);
        for (begins, ends, wanted) in [
            (
                "",
                r#"{"usage":{"prompt_tokens":100,"completion_tokens":7,"prompt_tokens_details":{"cached_tokens":64}}}"#,
                Some((100, Some(64), 7)),
            ),
            (
                "",
                r#"{"usage": {"prompt_tokens": 100, "completion_tokens": 7}}"#,
                Some((100, None, 7)),
            ),
            (
                r#"{"type":"response.created","usage":null}"#,
                r#"{"usage":{"input_tokens":100,"input_tokens_details":{"cached_tokens":64},"output_tokens":7}}"#,
                Some((100, Some(64), 7)),
            ),
            (
                r#"{"usage":{"input_tokens":30,"cache_creation_input_tokens":6,"cache_read_input_tokens":64,"output_tokens":0}}"#,
                r#"{"usage":{"output_tokens":7}}"#,
                Some((100, Some(64), 7)),
            ),
            (
                "",
                r#"{"timings":{"cache_n":64,"prompt_n":36,"predicted_n":7}}"#,
                Some((100, Some(64), 7)),
            ),
            ("", r#"{"usage":{"prompt_tokens":99999999999}}"#, None),
            ("", r#"{"usage":{"prompt_tokens":-5}}"#, None),
            (
                "",
                r#"{"input":{"usage":{"prompt_tokens":9000,"completion_tokens":9000}},"usage":{"input_tokens":5,"output_tokens":4}}"#,
                Some((5, None, 4)),
            ),
            ("", r#"{"usage":{"prompt_tokens":5,"cached_tokens":9000}}"#, Some((5, Some(5), 0))),
            ("", "data: [DONE]", None),
        ] {
            let answer = format!("{begins}{text}{ends}");
            for piece_bytes in [1, 7, 5_000, answer.len()] {
                let mut reader = UsageReader::default();
                answer.as_bytes().chunks(piece_bytes).for_each(|piece| reader.read(piece));
                let found = reader.usage().map(|usage| (usage.prompt, usage.cached, usage.output));
                assert_eq!(found, wanted, "{ends} in pieces of {piece_bytes}");
                assert!(reader.kept.len() <= HEAD_BYTES + 2 * TAIL_BYTES);
            }
        }
    }
}
