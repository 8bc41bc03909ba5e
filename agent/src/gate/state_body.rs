//! Reads states from the server, within a bound on their memory.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use mandoline::key_engine::{SMALL_STATE_MAX_BYTES, STATE_MAX_BYTES};
use mandoline_core::model::user_error::chain;
use tokio::sync::Semaphore;

/// The most large states that are read at once. That keeps a server on the same host busy.
const LARGE_READS_MAX: usize = 4;

/// The body of a handler's response.
pub(super) enum StateBody {
    Whole(Bytes),
    /// It has more than [`STATE_MAX_BYTES`], so the rest was not read.
    TooLarge,
}

pub(super) struct StateReader {
    large_reads: Semaphore,
}

impl StateReader {
    pub(super) const fn new() -> Self {
        Self { large_reads: Semaphore::const_new(LARGE_READS_MAX) }
    }

    pub(super) async fn read(&self, mut body: Incoming) -> Result<StateBody, String> {
        let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        let mut state = Vec::new();
        let mut turn = None;
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(|error| chain(&error))?.into_data().unwrap_or_default();
            let bytes = declared.max(state.len() + data.len());
            if bytes > STATE_MAX_BYTES {
                return Ok(StateBody::TooLarge);
            }
            if bytes > SMALL_STATE_MAX_BYTES && turn.is_none() {
                turn = Some(self.large_reads.acquire().await);
            }
            state.reserve(bytes - state.len());
            state.extend_from_slice(&data);
        }
        Ok(StateBody::Whole(state.into_boxed_slice().into()))
    }
}
