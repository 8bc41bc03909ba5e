//! Tests of the key table: single rules as transcripts, and all of them under seeded faults.

mod full_scan;
mod transcripts;
mod store_transcripts;
mod model;
mod seeded;
mod offers;
