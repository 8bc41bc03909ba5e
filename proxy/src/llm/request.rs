//! One request to a model, from its key to the end of its answer.

use std::sync::Arc;

use http::header::{self, HeaderMap};
use http::request::Parts;
use http::{Method, StatusCode};
use mandoline_core::key_hash::SliceKey;
use mandoline_core::key_recipe::key_without_session;
use mandoline_core::task::{SessionId, Task};
use mandoline_core::time::Time;
use mandoline_llm::router::{Affinity, LlmCall, LlmRouter, Prompt, ServerChoice, TokenUsage};

use crate::llm::first_token::{AnswerStart, FirstToken};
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
    first_token: FirstToken,
    /// Whether a 4xx tells of the server. A GET, or a request for what is stored, may ask for what does not exist.
    is_work: bool,
    /// Whether the request counts as failed in the load report.
    pub has_failed: bool,
}

impl LlmRequest {
    /// Begins a request. The length of its body stands in for its tokens until the server has counted them.
    pub fn new(job: Arc<LlmJob>, head: &Parts, key: SliceKey, body_bytes: Option<u64>) -> Self {
        let tokens = body_bytes.map_or(USUAL_TOKENS, |bytes| (bytes / 4).min(ESTIMATE_MAX));
        let affinity = affinity(head, key);
        Self {
            job,
            prompt: Prompt { key, tokens, affinity },
            has_body_arrived: false,
            server: None,
            call: None,
            answer: UsageReader::default(),
            first_token: FirstToken::default(),
            is_work: head.method == Method::POST && affinity != Affinity::Storage,
            has_failed: false,
        }
    }

    /// Chooses a server among those that `may_use` accepts. See [`LlmRouter::choose`](mandoline_llm::router::LlmRouter::choose).
    pub fn choose(
        &self,
        is_alone: Option<bool>,
        may_use: impl Fn(&Task) -> bool,
    ) -> Option<ServerChoice> {
        let assignment = self.job.clerk.assignment()?;
        self.job.router().choose(self.job.now(), &assignment, self.prompt, is_alone, may_use)
    }

    /// Records that the request goes to this server, in place of the one before.
    pub fn send(&mut self, server: SessionId) {
        if let Some(before) = self.call.take() {
            self.job.router().end(before);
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
        self.record_error(LlmRouter::failed);
    }

    /// Records the head of the answer. Returns false if it has a load report that cannot be used.
    ///
    /// A 5xx or a 429 always counts against the server. Another 4xx counts only for a POST outside
    /// of the Responses API: 401, 403 and 404 at once, and the others after several in a row.
    pub fn record_head(&mut self, status: StatusCode, headers: &HeaderMap) -> bool {
        match status.as_u16() {
            502..=504 => self.record_no_answer(),
            429 | 500.. => self.record_error(LlmRouter::refused),
            // The server may lack the model, or have another API key.
            401 | 403 | 404 if self.is_work => self.record_error(LlmRouter::refused),
            400.. if self.is_work => self.record_error(LlmRouter::rejected),
            _ => {}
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
            match self.first_token.read(piece) {
                Some(AnswerStart::Token) => self.job.router().answered(call),
                Some(AnswerStart::Error) => self.record_error(LlmRouter::refused),
                None => {}
            }
        }
        self.answer.read(piece);
    }

    /// Returns the tokens of the request, if the answer has named them so far.
    pub fn usage(&self) -> Option<TokenUsage> {
        self.answer.usage()
    }

    fn record_error(&mut self, record: fn(&mut LlmRouter, Time, &mut LlmCall)) {
        self.begin_call();
        if let Some(call) = &mut self.call {
            record(&mut self.job.router(), self.job.now(), call);
        }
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
        let (usage, Prompt { key, tokens, affinity }) = (self.usage(), self.arrived_prompt());
        if let Some(call) = self.call.take() {
            self.job.router().end(call);
        }
        // It has taken the shortest queue, so a move of its slice would change nothing.
        let may_spill = || self.job.clerk.assignment().is_some_and(|it| it.spill.is_some());
        if affinity == Affinity::None && may_spill() {
            return;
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

/// Returns what ties a request to a server.
///
/// A turn of the Responses API may name an earlier answer, which only one server has stored. No router knows whether a later
/// turn will do so, and most bodies pass unread. So the path decides.
fn affinity(head: &Parts, key: SliceKey) -> Affinity {
    if head.uri.path().split('/').any(|segment| STORING_PATHS.contains(&segment)) {
        Affinity::Storage
    } else if key == key_without_session(head.method.as_str()) {
        Affinity::None
    } else {
        Affinity::Cache
    }
}

/// Returns true if the body is an upload of files, which has no session in it.
pub fn is_upload(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.as_bytes().get(..10));
    kind.is_some_and(|kind| kind.eq_ignore_ascii_case(b"multipart/"))
}

/// The last segments of the paths in the APIs of OpenAI, Anthropic, vLLM, SGLang and llama.cpp.
const INFERENCE_PATHS: [&str; 16] = [
    "completions",
    "completion",
    "responses",
    "messages",
    "generate",
    "infill",
    "embeddings",
    "embedding",
    "rerank",
    "reranking",
    "score",
    "classify",
    "pooling",
    "tokenize",
    "detokenize",
    "count_tokens",
];
const STORING_PATHS: [&str; 2] = ["responses", "conversations"];
/// The estimate for a body of unknown length.
const USUAL_TOKENS: u64 = 4_000;
/// A longer body has images in it, which have few tokens for their bytes.
const ESTIMATE_MAX: u64 = 128_000;
