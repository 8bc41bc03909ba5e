//! Replays a trace of LLM requests on simulated model servers, to compare routing policies by cache
//! hits and by the time to the first token.

pub mod trace;
pub mod formats;
mod prefix_cache;
pub mod engine;
mod routing;
mod cache_aware;
mod mandoline;
pub mod experiment;
#[cfg(test)]
mod tests;
