//! `mandoline shield`: prints the default rules, and applies a shield to the requests of a log.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use mandoline_cli_support::output::{OutputArgs, print_text};
use mandoline_cli_support::progress::ProgressLine;
use mandoline_cli_support::text_table::TextTable;
use mandoline_config_values::text::Text;
use mandoline_core::model::user_error::UserError;
use mandoline_proxy::access_log::timestamp::timestamp;
use mandoline_proxy::config::shield::{ShieldConfig, ShieldDecision};
use mandoline_proxy::explain::shield_trial::{ShieldTrial, TrialRequest};
use mandoline_proxy::file::sections::shield::{DEFAULT_RULES, ShieldSection};
use mandoline_proxy::file::settings::ProxySettings;
use mandoline_sim::access_log::{AccessLogFormat, PastRequest};
use mandoline_sim::input_lines::InputError;
use mandoline_sim::log_reader::{RequestLog, SkippedLines};
use serde_json::{Value, json};

/// Shows and tests the proxy's shield: the rules and rate limits that protect tasks
#[derive(Debug, Subcommand)]
pub(crate) enum ShieldCommand {
    /// Prints the default rules, in the format of the configuration file
    Rules,
    Test(Box<ShieldTestArgs>),
}

/// Shows what the shield would have done to the requests in an access log
///
/// Without --config, only the default rules apply.
///
/// Examples:
///   mandoline shield test /var/log/nginx/access.log
///   mandoline shield test access.log.gz --config proxy.yaml
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ShieldTestArgs {
    /// The access log, compressed or not; - reads standard input
    #[arg(value_name = "LOG")]
    log: PathBuf,
    /// The proxy's configuration file, which must have the section `shield`
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Folder with the documents that the configuration file includes
    #[arg(long, value_name = "DIR", requires = "config")]
    documents: Option<PathBuf>,
    /// Format of the log: common, json, w3c, cloudfront, alb, haproxy, envoy, or the proxy's
    /// access_log.format [default: detected from the first lines]
    #[arg(long)]
    format: Option<Text<AccessLogFormat>>,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `shield`.
pub(crate) fn run(command: ShieldCommand) -> Result<ExitCode, UserError> {
    match command {
        ShieldCommand::Rules => print_text(DEFAULT_RULES),
        ShieldCommand::Test(args) => {
            let report = test(&args)?;
            args.output.print(&report.json(), report.text());
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// What the rules and limits have done to the requests of a log.
#[derive(Debug, Default)]
struct TrialReport {
    requests: u64,
    /// Requests that do not reach a task, by the last decision about each.
    refused: u64,
    /// Requests that no proxy passes on, whatever the rules are.
    malformed: u64,
    decisions: BTreeMap<(Arc<str>, &'static str), DecisionCount>,
    /// Whether the times are finer than seconds.
    has_fractions: bool,
    notes: Vec<String>,
}

/// The requests with one decision.
#[derive(Debug, Default)]
struct DecisionCount {
    requests: u64,
    clients: HashSet<IpAddr>,
    /// The first of them.
    example: String,
}

fn test(args: &ShieldTestArgs) -> Result<TrialReport, UserError> {
    let trial = ShieldTrial::new(Arc::new(shield(args)?));
    let format = args.format.as_ref().map(|Text(format)| format);
    let mut log = RequestLog::open(&args.log, format).map_err(|error| failure(&error))?;
    let progress = ProgressLine::new("requests", None);
    let mut report = TrialReport::default();
    let mut has_agents = false;
    let mut has_clients = false;
    for read in log.by_ref() {
        let (at, request) = read.map_err(|error| failure(&error))?;
        progress.add(1);
        has_agents |= request.agent.is_some();
        has_clients |= request.client.is_some();
        report.add(&trial, at, &request);
    }
    drop(progress);

    let notes = log.notes();
    let SkippedLines { malformed, far_off, late, .. } = notes.skipped;
    if let Some((line, problem)) = &notes.first_malformed {
        report.notes.push(format!(
            "skipped {malformed} malformed line(s), the first is line {line}: {problem}"
        ));
    }
    let untested = trial.untested().collect::<Vec<_>>().join(", ");
    let is_coarse = !notes.is_timeless && !report.has_fractions;
    let mut note = |applies: bool, text: &str| {
        if applies {
            report.notes.push(text.to_owned());
        }
    };
    note(!has_agents, "the log has no user agents, so rules about them match nothing");
    note(!has_clients, "the log has no addresses, so all requests count as one client's");
    note(
        far_off > 0,
        &format!(
            "left out {far_off} request(s) with a time days or years from their neighbours': give the oldest file first"
        ),
    );
    note(
        late > 0,
        &format!("{late} request(s) out of order: each counts at the time of the one before"),
    );
    note(notes.is_timeless, "the log has no times, so limits on a rate are not tested well");
    note(is_coarse, "the log has whole seconds, so a small burst looks smaller than it is");
    note(
        !untested.is_empty(),
        &format!(
            "not tested, since a log does not tell who sends a request, its key, its headers and its end: {untested}"
        ),
    );
    Ok(report)
}

/// Returns the shield of the configuration file, or the default rules.
fn shield(args: &ShieldTestArgs) -> Result<ShieldConfig, UserError> {
    let Some(file) = &args.config else { return ShieldSection::usual() };
    let settings = ProxySettings::of_file(file.clone(), args.documents.as_deref())?;
    let shield = settings.build()?.config.shield.clone().ok_or_else(|| {
        UserError::new(format!("{} has no section shield", file.display()))
            .try_this("add one, or leave out --config to test the default rules")
    })?;
    Ok((*shield).clone())
}

fn failure(error: &InputError) -> UserError {
    let failure = UserError::new(error);
    match std::error::Error::source(error) {
        Some(source) => failure.caused_by(source),
        None => failure,
    }
}

impl TrialReport {
    fn add(&mut self, trial: &ShieldTrial, at: Duration, request: &PastRequest) {
        let PastRequest { method, target, host, agent, client } = request;
        let client = client.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let host = host.as_deref();
        let agent = agent.as_deref();
        let decisions = trial.decide(&TrialRequest { method, target, host, agent, client, at });
        let Some(decisions) = decisions else {
            self.malformed += 1;
            return;
        };
        self.requests += 1;
        self.has_fractions |= at.subsec_nanos() != 0;
        let is_refused = decisions.last().is_some_and(|(_, decision)| {
            matches!(decision, ShieldDecision::Refused | ShieldDecision::Limited)
        });
        self.refused += u64::from(is_refused);
        for (name, decision) in decisions {
            let count = self.decisions.entry((name, decision.as_str())).or_default();
            if count.requests == 0 {
                let when = timestamp(std::time::UNIX_EPOCH + at);
                count.example = format!("{when} {client} {method} {target}");
            }
            count.requests += 1;
            count.clients.insert(client);
        }
    }

    fn json(&self) -> Value {
        let decisions = self.decisions.iter().map(|((rule, decision), count)| {
            json!({
                "rule": &**rule,
                "decision": decision,
                "requests": count.requests,
                "clients": count.clients.len(),
                "example": count.example,
            })
        });
        json!({
            "requests": self.requests,
            "refused": self.refused,
            "malformed": self.malformed,
            "decisions": decisions.collect::<Vec<_>>(),
            "notes": self.notes,
        })
    }

    fn text(&self) -> String {
        let share = self.refused as f64 * 100.0 / self.requests.max(1) as f64;
        let mut text = format!(
            "{} requests, of which the shield refuses {} ({share:.2} %)\n",
            self.requests, self.refused
        );
        if self.malformed > 0 {
            let malformed = self.malformed;
            text += &format!("{malformed} more are malformed, and no proxy takes them\n");
        }
        if !self.decisions.is_empty() {
            let mut table = TextTable::new(&["rule", "decision", "requests", "clients", "first"]);
            for ((rule, decision), count) in &self.decisions {
                let rule = rule.to_string();
                let decision = (*decision).to_owned();
                let [requests, clients] =
                    [count.requests, count.clients.len() as u64].map(|number| number.to_string());
                table.row([rule, decision, requests, clients, count.example.clone()]);
            }
            text += &format!("\n{table}");
        }
        for note in &self.notes {
            text += &format!("note: {note}\n");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use http::Request;
    use mandoline_proxy::explain::dry_run::DryRun;

    use super::*;

    /// Tests a shield on a log, and returns each decision with its number, and the notes.
    fn tested(shield: &str, log: &str) -> (String, Vec<String>) {
        let folder = tempfile::tempdir().unwrap();
        let config = folder.path().join("proxy.yaml");
        let file = folder.path().join("access.log");
        fs::write(&config, format!("shield: {shield}\n")).unwrap();
        fs::write(&file, log).unwrap();
        let report = test(&ShieldTestArgs {
            log: file,
            config: Some(config),
            documents: None,
            format: None,
            output: OutputArgs::default(),
        });
        let report = report.unwrap();
        let decisions = report.decisions.iter();
        let decisions =
            decisions.map(|((rule, what), count)| format!("{rule} {what} {}", count.requests));
        (decisions.collect::<Vec<_>>().join(", "), report.notes)
    }

    #[tokio::test]
    async fn the_default_rules_refuse_no_ordinary_request() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("proxy.yaml");
        fs::write(
            &file,
            "{pools: {a: {servers: ['127.0.0.1:9']}}, routes: [{pool: a}], shield: {}}",
        )
        .unwrap();
        let settings = ProxySettings::of_file(file, None).unwrap();
        let proxy = DryRun::new(settings.build().unwrap().idle().unwrap());
        let explain = |text: &str| {
            let mut lines = text.lines();
            let mut words = lines.next().unwrap().split(' ');
            let method = words.next().unwrap();
            let mut request = Request::builder().method(method).uri(words.next().unwrap());
            for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
                request = request.header(name, value);
            }
            let head = request.body(()).unwrap().into_parts().0;
            proxy.explain(head, [192, 0, 2, 1].into()).0.to_string()
        };
        let requests: Vec<&str> =
            include_str!("ordinary_requests.http").trim().split("\n\n").skip(1).collect();
        assert!(requests.len() > 30);
        for request in requests {
            let explained = explain(request);
            assert!(explained.contains("no rule refuses it"), "{request}\n{explained}");
        }
        assert!(explain("GET /.git/config HTTP/1.1\nHost: a").contains("answers 403"));
    }

    fn line(time: &str, request: &str, agent: &str) -> String {
        format!(
            "192.0.2.1 - - [22/Dec/2026:10:{time} +0000] \"{request} HTTP/1.1\" 200 5 \"-\" \"{agent}\"\n"
        )
    }

    #[tokio::test]
    async fn a_log_shows_what_a_shield_would_have_done() {
        let log = [
            line("00:00", "GET /?q=<script>", "Mozilla/5.0"),
            line("00:01", "GET /.git/config", "curl/8"),
            line("00:02", "POST /login", "curl/8"),
            line("00:03", "POST /login", "curl/8"),
            line("01:03", "POST /login", "curl/8"),
        ]
        .concat();
        let rules = "{rules: [{name: markup, query: '*<script*', action: refuse}, {name: logins, path: /login, rate: 1/m}, \
             {name: curl, headers: {user-agent: 'curl*'}, action: refuse, dry_run: true}]}";
        let (decisions, notes) = tested(rules, &log);
        let expected =
            "curl would-refuse 4, logins limited 1, markup refused 1, secret-files refused 1";
        assert_eq!(decisions, expected);
        assert!(notes.concat().contains("whole seconds"), "{notes:?}");
    }

    #[tokio::test]
    async fn what_a_log_does_not_tell_is_not_tested() {
        let log =
            r#"{"time":"2026-12-22T10:00:00.5Z","client":"192.0.2.1","method":"GET","path":"/"}"#;
        let rules = "{default_rules: [], rules: [{name: no-agent, headers: {user-agent: ''}, action: refuse}, \
             {name: no-accept, headers: {accept: ''}, action: refuse}, {name: sessions, rate: 1/h, by: 'cookie:s'}]}";
        let (decisions, notes) = tested(rules, log);
        assert_eq!(decisions, "");
        assert!(
            notes[0].contains("no user agents") && notes[1].ends_with(": no-accept, sessions"),
            "{notes:?}"
        );
    }
}
