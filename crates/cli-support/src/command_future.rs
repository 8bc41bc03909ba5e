//! The future of a command.

use std::pin::Pin;
use std::process::ExitCode;

use mandoline_core::model::user_error::UserError;

/// Runs a command to its exit code. Boxed, because the crate that first polls an `async fn`
/// compiles its body: a command in a crate of its own would otherwise be compiled with the binary.
pub type CommandFuture = Pin<Box<dyn Future<Output = Result<ExitCode, UserError>>>>;
