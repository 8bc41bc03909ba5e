//! One request to a model, from its key to the end of its answer.

use std::sync::Arc;

use http::header::{self, HeaderMap};
use http::request::Parts;
use http::{Method, StatusCode};
use mandoline_core::key_hash::SliceKey;
use mandoline_core::llm_router::{LlmCall, Prompt, ServerChoice, TokenUsage};
use mandoline_core::task::{SessionId, Task};

use crate::llm::job::LlmJob;
use crate::llm::server_load;
use crate::llm::usage::UsageReader;

/// A request to a model. When it is dropped, its tokens become load of its slice.
#[derive(Debug)]
pub struct LlmRequest {
    job: Arc<LlmJob>,
    /// The prompt by the length that the client has declared.
    prompt: Prompt,
    /// Until then the prompt counts as empty, or a client could add load by declaring a length and sending nothing.
    has_body_arrived: bool,
    /// The server of the current attempt.
    server: Option<SessionId>,
    call: Option<LlmCall>,
    answer: UsageReader,
    is_in_preamble: bool,
    /// Whether the request counts as failed in the load report.
    pub has_failed: bool,
}

impl LlmRequest {
    /// Begins a request. The length of its body stands in for its tokens until the server has counted them.
    pub fn new(job: Arc<LlmJob>, key: SliceKey, body_bytes: Option<u64>) -> Self {
        let tokens = body_bytes.map_or(USUAL_TOKENS, |bytes| (bytes / 4).min(ESTIMATE_MAX));
        Self {
            job,
            prompt: Prompt { key, tokens },
            has_body_arrived: false,
            server: None,
            call: None,
            answer: UsageReader::default(),
            is_in_preamble: false,
            has_failed: false,
        }
    }

    /// Chooses a server among those that `may_use` accepts.
    pub fn choose(&self, may_use: impl Fn(&Task) -> bool) -> Option<ServerChoice> {
        let assignment = self.job.clerk.assignment()?;
        self.job.router().choose(self.job.now(), &assignment, self.prompt, may_use)
    }

    /// Records that the request goes to this server, in place of the one before.
    pub fn send(&mut self, server: SessionId) {
        if let Some(before) = self.call.take() {
            self.job.router().end(before, None);
        }
        self.server = Some(server);
        if self.has_body_arrived {
            self.begin_call();
        }
    }

    /// Records that the whole body has arrived. From then on the request is in its server's queue.
    pub fn record_body_end(&mut self) {
        self.has_body_arrived = true;
        self.begin_call();
    }

    /// Records that the server was not reached, or broke off before it answered.
    pub fn record_no_answer(&mut self) {
        self.begin_call();
        if let Some(call) = &mut self.call {
            self.job.router().failed(self.job.now(), call);
        }
    }

    /// Records the head of the answer. Returns false if it has a load report that cannot be used.
    pub fn record_head(&mut self, status: StatusCode, headers: &HeaderMap) -> bool {
        // Servers answer 500 to some bad requests, so that says nothing about the server.
        if matches!(status.as_u16(), 502..=504) {
            self.record_no_answer();
        }
        let (Some(report), Some(server)) = (headers.get("endpoint-load-metrics"), self.server)
        else {
            return true;
        };
        let load = server_load::from_header(report.to_str().unwrap_or_default());
        load.map(|load| self.job.router().report(self.job.now(), server, load)).is_ok()
    }

    /// Records a piece of the answer's body. With the first token, the request has left the server's queue.
    pub fn record_piece(&mut self, piece: &[u8]) {
        if let Some(call) = self.call.as_mut().filter(|call| call.is_queued()) {
            self.is_in_preamble = ends_in_preamble(piece).unwrap_or(self.is_in_preamble);
            if !self.is_in_preamble {
                self.job.router().answered(call);
            }
        }
        self.answer.read(piece);
    }

    /// Returns the tokens of the request, if the answer has named them so far.
    pub fn usage(&self) -> Option<TokenUsage> {
        self.answer.usage()
    }

    /// Tells the router of the current attempt, unless the router knows it.
    fn begin_call(&mut self) {
        if let (None, Some(server)) = (&self.call, self.server)
            && let Some(assignment) = self.job.clerk.assignment()
        {
            self.call = Some(self.job.router().begin(&assignment, self.arrived_prompt(), server));
        }
    }

    const fn arrived_prompt(&self) -> Prompt {
        if self.has_body_arrived { self.prompt } else { Prompt { tokens: 0, ..self.prompt } }
    }
}

impl Drop for LlmRequest {
    fn drop(&mut self) {
        let (usage, Prompt { key, tokens }) = (self.usage(), self.arrived_prompt());
        if let Some(call) = self.call.take() {
            self.job.router().end(call, usage);
        }
        let cost = usage.unwrap_or(TokenUsage { prompt: tokens, cached: None, output: 0 }).cost();
        self.job.clerk.offer_at(key, cost).expect("the tokens have a bound");
        if self.has_failed {
            self.job.clerk.failed_at(key, cost).expect("the tokens have a bound");
        }
    }
}

/// Returns true if a request only asks a model for an answer, so that sending it twice does no harm.
pub(crate) fn is_inference(head: &Parts) -> bool {
    let last = head.uri.path().rsplit('/').next().unwrap_or_default();
    head.method == Method::POST && INFERENCE_PATHS.contains(&last)
}

/// Returns true if the beginning of an answer only says that the server has got the request.
pub(crate) fn has_no_token(answer: &[u8]) -> bool {
    answer.len() < PREAMBLE_MAX_BYTES && ends_in_preamble(answer) == Some(true)
}

/// Returns whether the last event in these bytes is one of `PREAMBLE_EVENTS`, if an event begins in them.
fn ends_in_preamble(bytes: &[u8]) -> Option<bool> {
    let mut lines = bytes.rsplit(|byte| *byte == b'\n').skip(1);
    let name = lines.find_map(|line| line.strip_prefix(b"event:"))?.trim_ascii();
    Some(PREAMBLE_EVENTS.iter().any(|event| event.as_bytes() == name))
}

/// Returns true if the body is an upload of files, which has no session in it.
pub fn is_upload(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.as_bytes().get(..10));
    kind.is_some_and(|kind| kind.eq_ignore_ascii_case(b"multipart/"))
}

/// The last segments of the paths in the APIs of OpenAI, Anthropic, SGLang and llama.cpp.
const INFERENCE_PATHS: [&str; 6] =
    ["completions", "responses", "messages", "embeddings", "generate", "completion"];
/// The events of the Responses API that vLLM and SGLang send before the request has left their queue.
const PREAMBLE_EVENTS: [&str; 3] = ["response.created", "response.queued", "response.in_progress"];
/// Each of these events repeats the instructions and the tools, which have up to 100 kB.
const PREAMBLE_MAX_BYTES: usize = 256 << 10;
/// The estimate for a body of unknown length.
const USUAL_TOKENS: u64 = 4_000;
/// A longer body has images in it, which have few tokens for their bytes.
const ESTIMATE_MAX: u64 = 128_000;
