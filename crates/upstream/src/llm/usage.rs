//! Finds the numbers of tokens in the response of a model server, while the response passes.
//!
//! Most responses have them at their end. But Anthropic's streams name the prompt at their
//! beginning, and SGLang repeats the tools and the instructions of a request after them. So the
//! whole response is searched. The last `usage` with numbers counts, since a model's call of a tool
//! may have one too.

use mandoline_llm::server_choice::TokenUsage;
use memchr::memmem;
use serde::Deserialize;

/// The numbers of a response so far.
#[derive(Debug, Default)]
pub struct UsageReader {
    /// The end of the response, which may be the beginning of a field.
    unread: Vec<u8>,
    /// The tokens of the prompt, and of its cached part.
    prompt: Option<(u64, Option<u64>)>,
    output: Option<u64>,
    /// From the `timings` of llama.cpp, which its streams have even without `usage`.
    timed: Option<TokenUsage>,
}

impl UsageReader {
    /// Reads the next piece of the response.
    pub fn read(&mut self, piece: &[u8]) {
        let mut text = std::mem::take(&mut self.unread);
        text.extend_from_slice(piece);
        let mut starts: Vec<(usize, &[u8])> = Vec::new();
        for name in [USAGE, TIMINGS] {
            starts.extend(memmem::find_iter(&text, name).map(|start| (start, name)));
        }
        starts.sort_unstable();
        // A name may be cut, too.
        let mut read = text.len().saturating_sub(TIMINGS.len() - 1);
        for (start, name) in starts {
            let value = &text[start + name.len()..text.len().min(start + FIELD_MAX_BYTES)];
            match Counts::deserialize(&mut serde_json::Deserializer::from_slice(value)) {
                Ok(counts) => self.record(&counts),
                Err(error) if error.is_eof() && text.len() < start + FIELD_MAX_BYTES => {
                    read = start;
                    break;
                }
                Err(_) => {}
            }
        }
        self.unread = text.split_off(read);
    }

    /// Returns the tokens, if the response has named them.
    pub fn usage(&self) -> Option<TokenUsage> {
        let named = self.prompt.map(|(prompt, cached)| TokenUsage {
            prompt,
            cached: cached.map(|cached| cached.min(prompt)),
            output: self.output.unwrap_or(0),
        });
        named.or(self.timed).filter(|it| it.prompt.max(it.output) <= TOKENS_MAX)
    }

    fn record(&mut self, counts: &Counts) {
        self.prompt = counts.prompt().or(self.prompt);
        let output = counts.completion_tokens.or(counts.output_tokens);
        self.output = output.map(u64::from).or(self.output);
        self.timed = counts.timings().or(self.timed);
    }
}

/// The fields of `usage` in the APIs of OpenAI and Anthropic, and those of `timings`.
#[derive(Deserialize)]
struct Counts {
    prompt_tokens: Option<u32>,
    prompt_tokens_details: Option<Details>,
    completion_tokens: Option<u32>,
    input_tokens: Option<u32>,
    input_tokens_details: Option<Details>,
    output_tokens: Option<u32>,
    cached_tokens: Option<u32>,
    cache_read_input_tokens: Option<u32>,
    cache_creation_input_tokens: Option<u32>,
    cache_n: Option<u32>,
    prompt_n: Option<u32>,
    predicted_n: Option<u32>,
}

#[derive(Clone, Copy, Deserialize)]
struct Details {
    cached_tokens: Option<u32>,
}

impl Counts {
    fn prompt(&self) -> Option<(u64, Option<u64>)> {
        // Anthropic's API leaves the other two out of its input.
        let parts =
            [self.input_tokens, self.cache_read_input_tokens, self.cache_creation_input_tokens];
        let input = self.input_tokens.map(|_| parts.into_iter().flatten().map(u64::from).sum());
        let details = self.prompt_tokens_details.or(self.input_tokens_details);
        let cached = details.and_then(|details| details.cached_tokens);
        let cached = cached.or(self.cached_tokens).or(self.cache_read_input_tokens);
        Some((self.prompt_tokens.map(u64::from).or(input)?, cached.map(u64::from)))
    }

    fn timings(&self) -> Option<TokenUsage> {
        let cached = self.cache_n.map(u64::from);
        let prompt = u64::from(self.prompt_n?) + cached.unwrap_or(0);
        Some(TokenUsage { prompt, cached, output: self.predicted_n?.into() })
    }
}

const USAGE: &[u8] = b"\"usage\":";
const TIMINGS: &[u8] = b"\"timings\":";
/// Several times the longest `usage` of any server.
const FIELD_MAX_BYTES: usize = 2 << 10;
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
            // SGLang's order, with a tool that has a parameter of this name.
            (
                r#"{"usage":{"input_tokens":100,"output_tokens":7},"tools":[{"usage":{"type":"string"}}]"#,
                r#"{"usage":"#,
                Some((100, None, 7)),
            ),
        ] {
            let response = format!("{begins}{text}{ends}");
            for piece_bytes in [1, 7, 5_000, response.len()] {
                let mut reader = UsageReader::default();
                response.as_bytes().chunks(piece_bytes).for_each(|piece| reader.read(piece));
                let found = reader.usage().map(|usage| (usage.prompt, usage.cached, usage.output));
                assert_eq!(found, wanted, "{ends} in pieces of {piece_bytes}");
                assert!(reader.unread.len() <= FIELD_MAX_BYTES);
            }
        }
    }
}
