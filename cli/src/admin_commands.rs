//! Arguments and helpers of all commands that call the admin API. Such a command asks one assigner
//! and prints the reply. Its exit code is 0 for yes, 1 for no and 2 for an error.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use mandoline_cli_support::assigner_client::{AssignerClient, ClientArgs};
use mandoline_cli_support::output::OutputArgs;
use mandoline_cli_support::status_output::similar_job;
use mandoline_config_values::yaml_file::{read_stream, read_text};
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use mandoline_proxy::access_log::timestamp::timestamp;

/// The output format, and the assigners to ask.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    #[command(flatten)]
    pub(crate) output: OutputArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl AdminArgs {
    /// Returns a client for the assigners. It does not connect yet.
    pub(crate) fn client(&self) -> Result<AssignerClient, UserError> {
        AssignerClient::new(&self.client)
    }

    /// Returns the status of a job, and a client for further calls. If the job does not exist,
    /// prints that and returns `None`.
    pub(crate) async fn find_job(
        &self,
        job: &JobName,
    ) -> Result<Option<(AssignerClient, pb::JobStatus)>, UserError> {
        let client = self.client()?;
        let found = client.job_status(job).await?;
        if found.is_none() {
            no_such_job(&client, job).await;
        }
        Ok(found.map(|status| (client, status)))
    }
}

/// Prints that the job does not exist, and returns the exit code.
pub(crate) async fn no_such_job(client: &AssignerClient, job: &JobName) -> ExitCode {
    let jobs = client.status().await.unwrap_or_default().jobs;
    let suggestion = similar_job(job.as_str(), &jobs);
    eprintln!("there is no job {job}: `mandoline job list` shows all jobs{suggestion}");
    ExitCode::from(1)
}

/// Formats milliseconds since 1970 as a timestamp. Zero means unknown, and gives `None`.
pub(crate) fn time(at_ms: u64) -> Option<String> {
    (at_ms != 0).then(|| timestamp(UNIX_EPOCH + Duration::from_millis(at_ms)))
}

/// Returns the text of a file, and its name for messages. `-` is standard input.
pub(crate) fn read(file: &Path) -> Result<(String, String), UserError> {
    if file.as_os_str() == "-" {
        let name = "standard input";
        return Ok((read_stream(std::io::stdin(), name)?, name.to_owned()));
    }
    Ok((read_text(file)?, file.display().to_string()))
}
