//! Commands, options, exit codes, JSON fields, pages and metrics still exist as they were released.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};

use mandoline_tests::command::{mandoline, run, text};
use mandoline_tests::http::{HttpResponse, ask};
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::Value;

use super::{
    VERSIONS, copy_config, fill_placeholders, read_from_all_releases, read_released, released, send,
};

#[test]
fn every_command_still_has_its_options() {
    let options = read_from_all_releases("options.txt");
    let mut command = vec![];
    let mut help = String::new();
    let mut missing = vec![];
    for line in options.lines().filter(|line| !line.starts_with('#')) {
        let Some(option) = line.strip_prefix("  ") else {
            command = line.split(' ').skip(1).collect();
            let output = run(&[&command[..], &["--help"]].concat());
            if !output.status.success() {
                missing.push(line.to_owned());
            }
            help = text(&output.stdout);
            continue;
        };
        missing.extend(lacks(&command, &help, option).map(|what| format!("{command:?}: {what}")));
    }
    assert!(missing.is_empty(), "gone since the release:\n{}", missing.join("\n"));
}

/// Returns the part of an option that a command lacks. Options look like `-o --output VALUE
/// table|json MANDOLINE_OUTPUT`.
fn lacks(command: &[&str], help: &str, option: &str) -> Option<String> {
    let mut name = "";
    for word in option.split(' ') {
        let found = match word {
            "VALUE" => {
                let takes = [format!("{name} <"), format!("{name}[=<")];
                takes.iter().any(|takes| help.contains(takes)) || !help.contains(name)
            }
            word if word.starts_with('-') => {
                name = word;
                help.contains(word) || is_hidden(command, word)
            }
            word => word.split('|').all(|value| help.contains(value)),
        };
        if !found {
            return Some(format!("{word} of {option}"));
        }
    }
    None
}

/// Returns true if the command accepts the option, although the help does not show it.
fn is_hidden(command: &[&str], name: &str) -> bool {
    let output = run(&[command, &[name, "--help"]].concat());
    !text(&output.stderr).contains("unexpected argument")
}

/// A job with two tasks, a proxy, a distributor and a picker.
struct Service {
    placeholders: Vec<(&'static str, String)>,
    assigner: SocketAddr,
    _processes: Vec<Process>,
    // Accepts connections, and stays silent.
    _server: TcpListener,
    _folder: tempfile::TempDir,
}

impl Service {
    /// Starts them, with the configuration that a version had for this.
    fn start(version: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let [assigner, peer, admin, proxy, distributor, picker, task, other, nobody] =
            free_addresses();
        let placeholders = vec![
            ("ASSIGNER", assigner.to_string()),
            ("ADMIN", admin.to_string()),
            ("PROXY", proxy.to_string()),
            ("DISTRIBUTOR", distributor.to_string()),
            ("PICKER", picker.to_string()),
            ("TASK", task.to_string()),
            ("NOBODY", nobody.to_string()),
            ("SERVER", server.local_addr().unwrap().to_string()),
            ("FOLDER", folder.path().display().to_string()),
        ];
        let start = |line: &str| {
            let words: Vec<&str> = line.split(' ').collect();
            let mut command = mandoline(&words);
            command.env("MANDOLINE_ASSIGNERS", assigner.to_string()).current_dir(folder.path());
            Process::spawn(command)
        };
        let mut processes = vec![start(&format!(
            "assigner --init --data-dir a --listen {assigner} --peer-listen {peer}"
        ))];
        let list = assigner.to_string();
        let file = released("config/kv.yaml");
        let apply = ["job", "apply", file.to_str().unwrap(), "--assigners", &list];
        until("a job to be made", || run(&apply).status.success().then_some(()));
        processes.push(start(&format!("demo task --name kv-0 --listen {task}")));
        processes.push(start(&format!("demo task --name kv-1 --listen {other}")));
        copy_config(folder.path());
        let config = fill_placeholders(
            &read_released(&format!("{version}/config/observed.yaml")),
            &placeholders,
        );
        std::fs::write(folder.path().join("proxy.yaml"), config).unwrap();
        processes.push(start("proxy --config proxy.yaml"));
        processes.push(start(&format!(
            "distributor --job kv --upstream {assigner} --listen {distributor}"
        )));
        processes.push(start(&format!("picker --job kv --listen {picker}")));
        until("the picker", || ask(picker, "GET", "/metrics", ""));
        let is_ready =
            |address| ask(address, "GET", "/readyz", "").is_some_and(|page| page.status == 200);
        until("the proxy and the distributor", || {
            (is_ready(admin) && is_ready(distributor)).then_some(())
        });
        until("the metrics of the first round", || {
            let page = ask(assigner, "GET", "/metrics", "")?.body;
            page.contains("\nmandoline_assigner_job_round_seconds{").then_some(())
        });
        // Then both serve, and nothing moves.
        let may_restart = ["task", "may-restart", "kv-1", "--assigners", &list];
        until("a task to be let go", || run(&may_restart).status.success().then_some(()));
        Self { placeholders, assigner, _processes: processes, _server: server, _folder: folder }
    }

    /// Runs a line. Returns the exit code, output and errors, or the status, body and head.
    fn run_line(&self, line: &str) -> (i32, String, String) {
        let line = fill_placeholders(line, &self.placeholders);
        let (verb, rest) = line.split_once(' ').unwrap_or((&line, ""));
        let (words, input) = rest.split_once(" < ").unwrap_or((rest, ""));
        if verb != "mandoline" {
            let parts: Vec<&str> = words.split(" | ").collect();
            let (address, path) = parts[0].split_once('/').expect("a page has a path");
            let address = address.parse().unwrap();
            let body = if verb == "PUT" { "v" } else { input };
            let HttpResponse { status, head, body } = match &parts[1..] {
                [] => ask(address, verb, &format!("/{path}"), body).expect("somebody is there"),
                headers => send(address, &format!("{verb} /{path}"), headers, body),
            };
            return (status.into(), body, head);
        }
        if words.starts_with("check") {
            // A proxy says only every other second that it can use a corrected document.
            let check = ["check", "--assigners", &self.assigner.to_string()];
            until("the alarms to end", || run(&check).status.success().then_some(()));
        }
        let mut command = mandoline(&words.split(' ').collect::<Vec<_>>());
        if !input.is_empty() {
            command.stdin(std::fs::File::open(released(input)).unwrap());
        }
        command.env("MANDOLINE_ASSIGNERS", self.assigner.to_string()).current_dir(released(""));
        let output = command.output().expect("the binary starts");
        (output.status.code().unwrap_or(-1), text(&output.stdout), text(&output.stderr))
    }

    /// Adds the current metrics: their types and labels, by page and name.
    fn count(&self, metrics: &mut BTreeMap<String, String>) {
        for role in ["ASSIGNER", "ADMIN", "DISTRIBUTOR", "PICKER"] {
            let (_, page, _) = self.run_line(&format!("GET {role}/metrics"));
            let mut family = String::new();
            for line in page.lines() {
                if let Some(named) = line.strip_prefix("# TYPE ") {
                    let (name, kind) = named.split_once(' ').expect("a kind follows the name");
                    family = format!("{role} {name}");
                    metrics.entry(family.clone()).or_insert_with(|| format!(" {kind} "));
                } else if let Some(labels) = line.split_once('{').filter(|_| !line.starts_with('#'))
                {
                    let known = metrics.get_mut(&family).expect("its kind was said first");
                    for label in
                        labels.1.split("=\"").filter_map(|part| part.rsplit([',', '"']).next())
                    {
                        if !known.contains(&format!(" {label} ")) {
                            known.push_str(&format!("{label} "));
                        }
                    }
                }
            }
        }
    }
}

/// Records each field that is missing in the other answer, or has another type there. Unknown
/// values may be null, and lists may be empty.
fn compare(then: &Value, now: &Value, field_path: &str, missing: &mut Vec<String>) {
    match (then, now) {
        (Value::Null, _) | (_, Value::Null) => {}
        (Value::Object(then), Value::Object(now)) => {
            for (name, value) in then {
                match now.get(name) {
                    Some(found) => compare(value, found, &format!("{field_path}.{name}"), missing),
                    None => missing.push(format!("{field_path}.{name} is gone")),
                }
            }
        }
        (Value::Array(then), Value::Array(now)) => {
            for value in then {
                let misses = now.iter().map(|now| {
                    let mut misses = vec![];
                    compare(value, now, &format!("{field_path}[]"), &mut misses);
                    misses
                });
                missing.extend(misses.min_by_key(Vec::len).unwrap_or_default());
            }
        }
        (Value::Bool(_), Value::Bool(_))
        | (Value::Number(_), Value::Number(_))
        | (Value::String(_), Value::String(_)) => {}
        _ => missing.push(format!("{field_path} was {then} and is {now}")),
    }
}

#[test]
fn commands_pages_and_metrics_are_as_they_were() {
    for (commit, folder) in VERSIONS {
        let wrong = differences(folder);
        assert!(wrong.is_empty(), "not as in {commit}:\n{}", wrong.join("\n"));
    }
}

/// Repeats the recorded commands of a version, and returns the differences.
fn differences(version: &str) -> Vec<String> {
    let service = Service::start(version);
    let transcript = read_released(&format!("{version}/commands.txt"));
    let mut command_line = "";
    let mut printed = String::new();
    let mut head = String::new();
    let mut wrong = vec![];
    let mut metrics = BTreeMap::new();
    for line in transcript.lines().filter(|line| !line.starts_with('#')) {
        if let Some(next) = line.strip_prefix("$ ") {
            command_line = next;
        } else if let Some(code) = line.strip_prefix("-> ") {
            let (found, out, err) = service.run_line(command_line);
            if found.to_string() != code {
                wrong.push(format!("{command_line}: {found} instead of {code}: {out}{err}"));
            }
            printed = out;
            head = err;
            // Some metrics exist only together with their object, such as a pause.
            service.count(&mut metrics);
        } else if let Some(header) = line.strip_prefix("| ") {
            if !head.to_ascii_lowercase().contains(&format!("\n{header}")) {
                wrong.push(format!("{command_line}: no {header} in {head}"));
            }
        } else {
            let then = serde_json::from_str(line).expect("it was JSON");
            match serde_json::from_str(&printed) {
                Ok(now) => compare(&then, &now, command_line, &mut wrong),
                Err(error) => wrong.push(format!("{command_line}: {error}: {printed}")),
            }
        }
    }
    for line in read_released(&format!("{version}/metrics.txt"))
        .lines()
        .filter(|line| !line.starts_with('#'))
    {
        let mut words = line.split(' ');
        let name = words.by_ref().take(2).collect::<Vec<_>>().join(" ");
        let found = metrics.get(&name).map_or("", String::as_str);
        wrong.extend(
            words
                .filter(|word| !found.contains(&format!(" {word} ")))
                .map(|word| format!("{name}: no {word}")),
        );
    }
    wrong
}
