//! Finds the numbers of tokens in the answer of a model server, while the answer passes.
//!
//! All APIs put them at the end of the answer, whether it is one JSON text or a stream of events. Only Anthropic's
//! streams name the prompt at their beginning. A model cannot forge a number, since the quotes in its text are escaped.

use mandoline_core::llm_router::TokenUsage;
use mandoline_core::text::parse_digits;

/// The beginning and the end of an answer.
#[derive(Debug, Default)]
pub(super) struct UsageReader {
    kept: Vec<u8>,
}

impl UsageReader {
    /// Reads the next piece of the answer.
    pub(super) fn read(&mut self, piece: &[u8]) {
        let (first, rest) =
            piece.split_at(HEAD_BYTES.saturating_sub(self.kept.len()).min(piece.len()));
        self.kept.extend_from_slice(first);
        self.kept.extend_from_slice(&rest[rest.len().saturating_sub(TAIL_BYTES)..]);
        if self.kept.len() > HEAD_BYTES + 2 * TAIL_BYTES {
            self.kept.drain(HEAD_BYTES..self.kept.len() - TAIL_BYTES);
        }
    }

    /// Returns the tokens, if the answer has named them.
    pub(super) fn usage(&self) -> Option<TokenUsage> {
        let text = String::from_utf8_lossy(&self.kept);
        let number = |name: &str| last_number(&text, name);
        let output =
            ["completion_tokens", "output_tokens", "predicted_n"].into_iter().find_map(number);
        // Anthropic's API and the timings of llama.cpp leave the cached tokens out of the prompt.
        let apart = number("cache_read_input_tokens").or_else(|| number("cache_n"));
        let cached = number("cached_tokens");
        let prompt = match (number("prompt_tokens"), number("input_tokens")) {
            (Some(prompt), _) => prompt,
            (None, Some(input)) if cached.is_some() => input,
            (None, input) => {
                let created = number("cache_creation_input_tokens").unwrap_or(0);
                input.or_else(|| number("prompt_n"))? + created + apart.unwrap_or(0)
            }
        };
        Some(TokenUsage { prompt, cached: cached.or(apart), output: output.unwrap_or(0) })
    }
}

/// Returns the value of the last field of this name, if it is a plausible number of tokens.
fn last_number(text: &str, name: &str) -> Option<u64> {
    let (_, value) = text.rsplit_once(&format!("\"{name}\":"))?;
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
