//! One request to a model, from its key to the end of its response.

use std::mem;
use std::sync::Arc;

use http::header::{self, HeaderMap};
use http::request::Parts;
use http::{Method, StatusCode};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_recipe::key_without_session;
use mandoline_core::model::task::{SessionId, Task};
use mandoline_core::model::time::Time;
use mandoline_llm::server_choice::{
    Affinity, LlmCall, LlmRouter, Prompt, ServerChoice, TokenUsage,
};
use tracing::debug;

use crate::llm::first_token::{FirstToken, ResponseStart};
use crate::llm::job::LlmJob;
use crate::llm::server_load;
use crate::llm::usage::UsageReader;

/// A request to a model. When it is dropped, its tokens become load of its slice.
///
/// For each attempt, call [`choose`](Self::choose) and [`send`](Self::send). Then record what
/// happens, in the order in which it happens.
#[derive(Debug)]
pub struct LlmRequest {
    job: Arc<LlmJob>,
    /// The prompt by the length that the client has declared.
    prompt: Prompt,
    body: BodyStage,
    attempt: AttemptStage,
    usage_reader: UsageReader,
    first_token: FirstToken,
    /// Whether a 4xx counts against the server. It does not for a GET or a request for stored data,
    /// which may name something that does not exist.
    counts_client_errors: bool,
    outcome: ReportedOutcome,
}

/// How much of the body the client has sent.
#[derive(Clone, Copy, Debug)]
enum BodyStage {
    /// The prompt counts as empty, or a client could add load by declaring a length and sending
    /// nothing.
    Arriving,
    /// The prompt counts in full.
    Whole,
}

/// The current attempt. `send` begins a new one from any stage.
#[derive(Debug)]
enum AttemptStage {
    /// The request has no server yet.
    Unsent,
    /// The server waits for the rest of the body, so the router does not count the request. The end
    /// of the body or an error leads to `Counted`.
    Uploading(SessionId),
    /// The router counts the request at its server: in the queue until the first token or an error,
    /// and in flight until the attempt ends.
    Counted(LlmCall),
}

/// How a request counts in the load report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportedOutcome {
    /// It counts as load.
    Served,
    /// It counts as load, and as a failure of its slice.
    Failed,
}

impl LlmRequest {
    /// Begins a request. The length of its body stands in for its tokens until the server has
    /// counted them.
    pub fn new(job: Arc<LlmJob>, head: &Parts, key: SliceKey, body_bytes: Option<u64>) -> Self {
        let tokens = body_bytes.map_or(USUAL_TOKENS, |bytes| (bytes / 4).min(ESTIMATE_MAX));
        let affinity = affinity(head, key);
        Self {
            job,
            prompt: Prompt { key, tokens, affinity },
            body: BodyStage::Arriving,
            attempt: AttemptStage::Unsent,
            usage_reader: UsageReader::default(),
            first_token: FirstToken::default(),
            counts_client_errors: head.method == Method::POST && affinity != Affinity::Storage,
            outcome: ReportedOutcome::Served,
        }
    }

    /// Chooses a server among those that `may_use` accepts. See
    /// [`LlmRouter::choose`](mandoline_llm::server_choice::LlmRouter::choose).
    pub fn choose(
        &self,
        is_alone: Option<bool>,
        may_use: impl Fn(&Task) -> bool,
    ) -> Option<ServerChoice> {
        let assignment = self.job.clerk.assignment()?;
        let choice = self.job.router().choose(
            self.job.now(),
            &assignment,
            self.prompt,
            is_alone,
            may_use,
        )?;
        let Prompt { key, tokens, affinity } = self.prompt;
        debug!(
            job = %assignment.job,
            %key,
            tokens,
            ?affinity,
            task = %choice.task.info.name,
            queued_tokens = choice.load,
            is_spilled = choice.is_spilled,
            "Model server chosen"
        );
        Some(choice)
    }

    /// Records that the request goes to this server, in place of the one before.
    pub fn send(&mut self, server: SessionId) {
        self.end_attempt();
        self.attempt = AttemptStage::Uploading(server);
        if let BodyStage::Whole = self.body {
            self.count_attempt();
        }
    }

    /// Records that the whole body has arrived. From then on the request is in its server's queue.
    pub fn record_body_end(&mut self) {
        self.body = BodyStage::Whole;
        self.count_attempt();
    }

    /// Records that the server was not reached, or broke off before it answered.
    pub fn record_no_response(&mut self) {
        self.record_error(LlmRouter::failed);
    }

    /// Records the head of the response. Returns false if it has a load report that cannot be used.
    ///
    /// A 5xx or a 429 always counts against the server. Another 4xx counts only for a POST outside
    /// of the Responses API: 401, 403 and 404 at once, and the others after several in a row.
    ///
    /// 502, 503 and 504 count like a server that was not reached.
    pub fn record_head(&mut self, status: StatusCode, headers: &HeaderMap) -> bool {
        match status.as_u16() {
            502..=504 => self.record_no_response(),
            429 | 500.. => self.record_error(LlmRouter::refused),
            // The server may lack the model, or have another API key.
            401 | 403 | 404 if self.counts_client_errors => self.record_error(LlmRouter::refused),
            400.. if self.counts_client_errors => self.record_error(LlmRouter::rejected),
            _ => {}
        }
        let Some(report) = headers.get("endpoint-load-metrics") else { return true };
        let server = match &self.attempt {
            AttemptStage::Unsent => return true,
            AttemptStage::Uploading(server) => *server,
            AttemptStage::Counted(call) => call.server(),
        };
        let load = server_load::from_header(report.to_str().unwrap_or_default());
        load.map(|load| self.job.router().report(self.job.now(), server, load)).is_ok()
    }

    /// Records a piece of the response's body. With the first token, the request has left the
    /// server's queue.
    pub fn record_piece(&mut self, piece: &[u8]) {
        if let AttemptStage::Counted(call) = &mut self.attempt
            && call.is_queued()
        {
            match self.first_token.read(piece) {
                Some(ResponseStart::Token) => self.job.router().answered(call),
                Some(ResponseStart::Error) => self.record_error(LlmRouter::refused),
                None => {}
            }
        }
        self.usage_reader.read(piece);
    }

    /// Records how the request has ended, as far as is known. The last record counts.
    pub const fn record_outcome(&mut self, outcome: ReportedOutcome) {
        self.outcome = outcome;
    }

    /// Returns the tokens of the request, if the response has named them so far.
    pub fn usage(&self) -> Option<TokenUsage> {
        self.usage_reader.usage()
    }

    /// Returns true if the server stores the request's session, so no other server may answer.
    pub fn needs_owner(&self) -> bool {
        self.prompt.affinity == Affinity::Storage
    }

    fn record_error(&mut self, record: fn(&mut LlmRouter, Time, &mut LlmCall)) {
        self.count_attempt();
        if let AttemptStage::Counted(call) = &mut self.attempt {
            record(&mut self.job.router(), self.job.now(), call);
        }
    }

    /// Tells the router of the current attempt, unless the router knows it.
    fn count_attempt(&mut self) {
        if let AttemptStage::Uploading(server) = self.attempt
            && let Some(assignment) = self.job.clerk.assignment()
        {
            let call = self.job.router().begin(&assignment, self.arrived_prompt(), server);
            self.attempt = AttemptStage::Counted(call);
        }
    }

    fn end_attempt(&mut self) {
        if let AttemptStage::Counted(call) = mem::replace(&mut self.attempt, AttemptStage::Unsent) {
            self.job.router().end(call);
        }
    }

    const fn arrived_prompt(&self) -> Prompt {
        match self.body {
            BodyStage::Arriving => Prompt { tokens: 0, ..self.prompt },
            BodyStage::Whole => self.prompt,
        }
    }
}

impl Drop for LlmRequest {
    fn drop(&mut self) {
        self.end_attempt();
        let Prompt { key, tokens, affinity } = self.arrived_prompt();
        // It has taken the shortest queue, so a move of its slice would change nothing.
        let may_spill = || self.job.clerk.assignment().is_some_and(|it| it.spill.is_some());
        if affinity == Affinity::None && may_spill() {
            return;
        }
        let cost =
            self.usage().unwrap_or(TokenUsage { prompt: tokens, cached: None, output: 0 }).cost();
        self.job.clerk.offer_at(key, cost).expect("the tokens have a bound");
        if self.outcome == ReportedOutcome::Failed {
            self.job.clerk.failed_at(key, cost).expect("the tokens have a bound");
        }
    }
}

/// Returns true if a request only asks a model for a response, so that sending it twice does no
/// harm.
pub fn is_inference(head: &Parts) -> bool {
    let last = head.uri.path().rsplit('/').next().unwrap_or_default();
    head.method == Method::POST && INFERENCE_PATHS.contains(&last)
}

/// Returns what ties a request to a server.
///
/// A turn of the Responses API may name an earlier response, which only one server has stored. No
/// router knows whether a later turn will do so, and most bodies pass unread. So the path decides.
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
