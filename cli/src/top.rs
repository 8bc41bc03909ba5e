//! `mandoline top`: the tasks of a job or the jobs of a cluster in the terminal, by load, every
//! other second.

use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use mandoline_cli_support::assigner_client::{AssignerClient, ClientArgs};
use mandoline_cli_support::shutdown_signal;
use mandoline_cli_support::status_output::{job_name, job_state, similar_job, units};
use mandoline_config_values::text::printable;
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_proto::pb;
use rustix::termios::tcgetwinsize;

const REFRESH_EVERY: Duration = Duration::from_secs(2);
/// Switches to the terminal's alternate screen, and back.
const ENTER_ALTERNATE_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";

/// Shows a live view of a job's busiest tasks, or of all jobs if you name none
///
/// The view refreshes every two seconds, until you press Ctrl-C. In scripts, use `mandoline status
/// --json`.
///
/// Example: mandoline top kv
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// The job; not needed if there is only one
    job: Option<JobName>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Runs `top` until a signal.
pub(crate) async fn run(args: TopArgs) -> Result<ExitCode, UserError> {
    if !std::io::stdout().is_terminal() {
        return Err(UserError::new("`mandoline top` needs a terminal")
            .try_this("mandoline status, once or by `watch`"));
    }
    let client = AssignerClient::new(&args.client)?;
    // An error here is shown on the normal screen.
    let mut page = Ok(page(&client, args.job.as_ref()).await?);
    let stop = shutdown_signal::on_signal()?;
    let draw = |text: &str| {
        let mut out = std::io::stdout().lock();
        // If the terminal is gone, SIGHUP ends the command.
        drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
    };
    draw(ENTER_ALTERNATE_SCREEN);
    while !stop.is_cancelled() {
        let size = tcgetwinsize(std::io::stdout()).map(|size| (size.ws_col, size.ws_row));
        // Some terminals do not know their size.
        let (width, height) = size.ok().filter(|size| *size != (0, 0)).unwrap_or((80, 24));
        let lines = match &page {
            Ok(page) => page.lines(width.into(), height.into()),
            Err(error) => vec![truncate(&UserError::line(error), width.into())],
        };
        // Each line replaces the one before, so nothing flickers.
        let text: Vec<String> = lines.iter().map(|line| format!("{line}\x1b[K")).collect();
        draw(&format!("\x1b[H{}\x1b[J", text.join("\r\n")));
        let next = async {
            tokio::time::sleep(REFRESH_EVERY).await;
            self::page(&client, args.job.as_ref()).await
        };
        tokio::select! {
            () = stop.cancelled() => {}
            next = next => page = next,
        }
    }
    draw(LEAVE_ALTERNATE_SCREEN);
    Ok(ExitCode::SUCCESS)
}

/// The data on the screen.
struct TopPage {
    head: String,
    rows: Vec<TopRow>,
}

/// A task or a job.
struct TopRow {
    name: String,
    load: u64,
    slices: u64,
    state: String,
}

async fn page(client: &AssignerClient, job: Option<&JobName>) -> Result<TopPage, UserError> {
    let page = TopPage::new(&client.status().await?, job.map(JobName::as_str));
    if let (Err(_), Some(job)) = (&page, job) {
        // This fails with the missing right, if that is why the status lacks the job.
        client.job_status(job).await?;
    }
    page
}

impl TopPage {
    fn new(status: &pb::StatusReply, wanted: Option<&str>) -> Result<Self, UserError> {
        let job = match (wanted, &status.jobs[..]) {
            (Some(wanted), jobs) => {
                let found = jobs.iter().find(|job| job_name(job) == wanted);
                Some(found.ok_or_else(|| {
                    let suggestion = similar_job(wanted, jobs);
                    UserError::new(format!("there is no job {wanted}{suggestion}"))
                        .try_this("mandoline job list")
                })?)
            }
            (None, [only]) => Some(only),
            (None, _) => None,
        };
        let leader = match status.leader {
            0 => "no leader".to_owned(),
            leader if status.stale => format!("leader n{leader} does not answer"),
            leader => format!("leader n{leader}"),
        };
        let (title, mut rows): (String, Vec<TopRow>) = match job {
            Some(job) => {
                let rows = job.tasks.iter().map(|task| task_row(job, task));
                (format!("job {}: {}", job_name(job), job_state(job).name), rows.collect())
            }
            None => {
                (format!("{} jobs", status.jobs.len()), status.jobs.iter().map(job_row).collect())
            }
        };
        rows.sort_by(|a, b| b.load.cmp(&a.load).then_with(|| a.name.cmp(&b.name)));
        let total = units(rows.iter().map(|row| row.load).sum());
        Ok(Self { head: format!("{title}, {total:.0} per second, {leader}"), rows })
    }

    /// Returns the lines for a terminal of this size.
    fn lines(&self, width: usize, height: usize) -> Vec<String> {
        let longest = self.rows.iter().map(|row| row.name.chars().count()).max().unwrap_or(0);
        let name_width = longest.clamp(4, (width / 3).max(4));
        let max_load = self.rows.iter().map(|row| row.load).max().unwrap_or(0).max(1);
        let head = format!("{:<name_width$} {:>9} {:>7}  ", "NAME", "LOAD", "SLICES");
        let bar_width = width.saturating_sub(head.len()) / 2;
        let mut lines = vec![truncate(&self.head, width), String::new(), truncate(&head, width)];
        let max_rows = height.saturating_sub(lines.len() + 1);
        for row in self.rows.iter().take(max_rows) {
            let bar =
                "#".repeat((row.load as u128 * bar_width as u128 / u128::from(max_load)) as usize);
            let load = units(row.load);
            let name = truncate(&row.name, name_width);
            let slices = row.slices;
            let state = &row.state;
            let line =
                format!("{name:<name_width$} {load:>9.1} {slices:>7}  {bar:<bar_width$} {state}");
            lines.push(truncate(line.trim_end(), width));
        }
        if self.rows.len() > max_rows {
            lines.push(truncate(&format!("and {} more", self.rows.len() - max_rows), width));
        }
        lines
    }
}

fn job_row(job: &pb::JobStatus) -> TopRow {
    TopRow {
        name: job_name(job).to_owned(),
        load: job.tasks.iter().map(|task| task.load).sum(),
        slices: job.slices,
        state: job_state(job).name,
    }
}

fn task_row(job: &pb::JobStatus, task: &pb::TaskStatus) -> TopRow {
    let registration = task.task.clone().unwrap_or_default();
    let state = match (task.connected, registration.phase()) {
        _ if job.stale => "unknown".to_owned(),
        (false, _) => "not connected".to_owned(),
        (true, pb::Phase::Draining) => "draining".to_owned(),
        (true, _) if task.avoided_by > 0 => format!("fails for {} callers", task.avoided_by),
        (true, _) => String::new(),
    };
    let name = registration.info.map_or_else(String::new, |info| info.name);
    TopRow { name, load: task.load, slices: task.slices, state }
}

/// Returns the part of a text that fits into a line.
fn truncate(text: &str, width: usize) -> String {
    printable(text).replace('\n', " ").chars().take(width).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status() -> pb::StatusReply {
        let task = |name: &str, load| {
            let info = Some(pb::TaskInfo { name: name.to_owned(), ..pb::TaskInfo::default() });
            let task = Some(pb::Task { info, ..pb::Task::default() });
            pb::TaskStatus { task, load, slices: 32, connected: true, ..pb::TaskStatus::default() }
        };
        let spec = Some(pb::JobSpec { name: "kv".to_owned(), ..pb::JobSpec::default() });
        let tasks =
            vec![task("kv-0", 50_000), task("kv-with-a-long-name", 100_000), task("kv-2", 0)];
        let job = pb::JobStatus { spec, tasks, ..pb::JobStatus::default() };
        pb::StatusReply { leader: 2, jobs: vec![job], ..pb::StatusReply::default() }
    }

    #[test]
    fn the_busiest_task_is_on_top_and_every_line_fits() {
        let page = TopPage::new(&status(), None).unwrap();
        let lines = page.lines(60, 24);
        assert_eq!(lines[0], "job kv: unknown, 150 per second, leader n2");
        assert_eq!(lines[3], "kv-with-a-long-name     100.0      32  ##########");
        assert_eq!(lines[4], "kv-0                     50.0      32  #####");
        for (width, height) in [(40, 24), (10, 5), (1, 1), (300, 2)] {
            let lines = page.lines(width, height);
            assert!(lines.iter().all(|line| line.chars().count() <= width), "{width}: {lines:?}");
        }
        assert_eq!(page.lines(40, 5).last().unwrap(), "and 2 more");
    }

    #[test]
    fn a_stale_view_calls_no_task_disconnected() {
        let mut status = status();
        status.jobs[0].stale = true;
        status.jobs[0].tasks[0].connected = false;
        let page = TopPage::new(&status, None).unwrap();
        assert!(page.rows.iter().all(|row| row.state == "unknown"));
    }

    #[test]
    fn a_job_is_chosen_or_all_are_shown() {
        let mut status = status();
        assert!(TopPage::new(&status, Some("nope")).is_err());
        status.jobs.push(pb::JobStatus::default());
        let page = TopPage::new(&status, None).unwrap();
        assert_eq!(
            (page.head.as_str(), page.rows[0].name.as_str()),
            ("2 jobs, 150 per second, leader n2", "kv")
        );
    }
}
