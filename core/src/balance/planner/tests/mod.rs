//! Tests of plans: transcripts of small rounds, and random jobs for general rules.

mod transcript;
mod even;
mod hot;
mod policy;
mod random;
