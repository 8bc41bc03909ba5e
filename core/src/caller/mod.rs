//! What a caller decides: how it follows assignments, which task gets a request, and when it
//! retries.

pub mod retry;
pub mod replica_choice;
pub mod spill;
pub mod ramp;
pub mod watch;
pub mod dialer;
