//! The body of a request that waits for its endpoint, and the limits on such bodies.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use http::HeaderMap;
use http::header::CONTENT_ENCODING;
use mandoline_config_values::units::ByteSize;
use mandoline_plumbing::lock::lock;
use mandoline_upstream::decoder::decode;
use serde::Deserialize;

use crate::refusal::Refusal;

/// The limits on held bodies.
#[derive(Debug)]
pub(crate) struct BodyBudget {
    per_body: ByteSize,
    total: ByteSize,
    used_bytes: AtomicU64,
    /// A decompressed body is not counted, so there is one at a time.
    decoding: Mutex<()>,
}

impl BodyBudget {
    pub(crate) fn new(per_body: ByteSize, total: ByteSize) -> Arc<Self> {
        Arc::new(Self { per_body, total, used_bytes: AtomicU64::new(0), decoding: Mutex::new(()) })
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Relaxed)
    }
}

/// A body in memory. It counts against the budget until it is dropped.
#[derive(Debug)]
pub(crate) struct HeldBody {
    bytes: Vec<u8>,
    budget: Arc<BodyBudget>,
    counted_bytes: u64,
}

impl HeldBody {
    pub(crate) const fn new(budget: Arc<BodyBudget>) -> Self {
        Self { bytes: Vec::new(), budget, counted_bytes: 0 }
    }

    pub(crate) fn push(&mut self, piece: &[u8]) -> Result<(), Refusal> {
        let budget = &self.budget;
        let more = piece.len() as u64;
        if self.counted_bytes + more > budget.per_body.0 {
            return Err(Refusal::BodyTooLarge(budget.per_body));
        }
        let take = |used: u64| Some(used + more).filter(|used| *used <= budget.total.0);
        let taken = budget.used_bytes.fetch_update(Relaxed, Relaxed, take);
        taken.map_err(|_| Refusal::BodyMemoryFull)?;
        self.counted_bytes += more;
        self.bytes.extend_from_slice(piece);
        Ok(())
    }

    /// Calls `inspect` with the content, decompressed if that is possible.
    ///
    /// The server gets a compressed body as it came.
    pub(crate) fn with_content<T>(
        &self,
        headers: &HeaderMap,
        inspect: impl FnOnce(&[u8]) -> T,
    ) -> T {
        if !headers.contains_key(CONTENT_ENCODING) {
            return inspect(&self.bytes);
        }
        let _guard = lock(&self.budget.decoding);
        let max_bytes = usize::try_from(self.budget.per_body.0).unwrap_or(usize::MAX);
        let decoded = decode(headers, &self.bytes, max_bytes).ok().flatten();
        inspect(decoded.as_deref().unwrap_or(&self.bytes))
    }

    /// Replaces the value of the field `model`. All other bytes stay, since the order of fields can
    /// be part of a prompt.
    pub(crate) fn replace_model(&mut self, name: &str) -> Result<(), Refusal> {
        #[derive(Deserialize)]
        struct Fields<'a> {
            model: &'a str,
        }
        let Fields { model } = serde_json::from_slice(&self.bytes).map_err(|_| Refusal::NoModel)?;
        // `model` is borrowed from the body, so its address gives its place between the quotes.
        let start = model.as_ptr().addr() - self.bytes.as_ptr().addr();
        let quoted = start - 1..start + model.len() + 1;
        self.bytes.splice(quoted, serde_json::Value::from(name).to_string().into_bytes());
        Ok(())
    }
}

impl AsRef<[u8]> for HeldBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for HeldBody {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(self.counted_bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_have_a_limit_each_and_one_together() {
        let budget = BodyBudget::new(ByteSize(4), ByteSize(6));
        let [mut first, mut second] = [(); 2].map(|()| HeldBody::new(Arc::clone(&budget)));
        assert_eq!(first.push(b"1234"), Ok(()));
        assert_eq!(first.push(b"5"), Err(Refusal::BodyTooLarge(ByteSize(4))));
        assert_eq!(second.push(b"123"), Err(Refusal::BodyMemoryFull));
        drop(first);
        assert_eq!((second.push(b"123"), budget.used_bytes()), (Ok(()), 3));
    }

    #[test]
    fn only_the_model_is_replaced() {
        for (json, wanted) in [
            (
                r#"{"z":{"model":"a"}, "model" : "a","n":1.0}"#,
                Some(r#"{"z":{"model":"a"}, "model" : "\"b","n":1.0}"#),
            ),
            (r#"{"model":""}"#, Some(r#"{"model":"\"b"}"#)),
            (r#"{"model":"a","model":"c"}"#, None),
            (r#"{"model":"a\/c"}"#, None),
            (r#"{"model":7}"#, None),
            ("{}", None),
        ] {
            let mut body = HeldBody::new(BodyBudget::new(ByteSize(99), ByteSize(99)));
            body.push(json.as_bytes()).unwrap();
            let replaced = body.replace_model("\"b").ok().map(|()| body.as_ref());
            assert_eq!(replaced, wanted.map(str::as_bytes), "{json}");
        }
    }
}
