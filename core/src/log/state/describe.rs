//! Puts a command into words, for the record of changes by operators.

use crate::log::command::Command;
use crate::log::state::ClusterState;
use crate::model::name::JobName;
use crate::model::task::SessionId;

impl ClusterState {
    /// Describes a command to people. Unlike its `Display`, this names tasks.
    pub fn describe(&self, command: &Command) -> String {
        let name = |job: &JobName, session: &SessionId| {
            let task = self.jobs.get(job).and_then(|job| job.assignment.tasks.get(session));
            task.map_or_else(|| session.to_string(), |task| task.info.name.to_string())
        };
        match command {
            Command::Drain { job, session } => format!("drain {} of {job}", name(job, session)),
            Command::Undrain { job, session } => format!("undrain {} of {job}", name(job, session)),
            Command::DeclareLost { job, sessions } => {
                let names: Vec<String> = sessions.iter().map(|it| name(job, it)).collect();
                format!("declare tasks of {job} lost: {}", names.join(", "))
            }
            Command::ReleaseReserved { job, task, .. } => {
                format!("give the slices of the absent task {task} of {job} to other tasks")
            }
            Command::ApplyJob { spec, .. } => {
                let version = self.jobs.get(&spec.name).map_or(0, |job| job.version) + 1;
                format!("set job {} to version {version}", spec.name)
            }
            Command::ApplyTogether { job, commands, .. } => {
                let by_hand = |command: &&Command| !matches!(command, Command::ApplyPlan { .. });
                let mut all: Vec<String> =
                    commands.iter().filter(by_hand).map(|command| self.describe(command)).collect();
                all.push(format!("apply a plan to {job}"));
                all.join(", ")
            }
            _ => command.to_string(),
        }
    }
}
