//! The data directories and caches of the versions before the packs open without loss.

use std::net::TcpListener;
use std::path::Path;

use mandoline_tests::command::{assert_success, generation_of, json, run};
use mandoline_tests::http::{ask, until_ready};
use mandoline_tests::jobs::apply_job;
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::Value;

use super::data_copy::{DataCopy, assert_held, assert_metrics};
use super::{copy, read_stored, stored};

/// Versions with a new format on disk: directories of `tests/stored`.
const VERSIONS: [&str; 2] = ["0e6fa17", "ef604e8"];
/// Those that have documents.
const WITH_DOCUMENTS: [&str; 1] = ["ef604e8"];
/// Versions with a new format only on the disks of assigners.
const WITH_RECORDS: [&str; 1] = ["cbd97f5"];

/// Starts an assigner with this data, and waits until it leads. Returns its address, too.
fn assigner(data: &Path, flags: &[&str]) -> (Process, String) {
    let [client, peer] = free_ports(2)[..] else { unreachable!("two were asked for") };
    let address = local(client);
    let client = local(client).to_string();
    let peer = local(peer).to_string();
    let data = data.display().to_string();
    let mut assigner = spawn_node(&client, &peer, &data, flags);
    assigner.line("assigner: callers at ");
    until_ready(address);
    until("it to read its log", || {
        json(&["job", "list", "-o", "json", "--assigners", &client]).get(0).map(drop)
    });
    (assigner, client)
}

#[test]
fn an_assigner_has_everything_that_its_disk_held() {
    for version in VERSIONS.into_iter().chain(WITH_RECORDS) {
        let folder = tempfile::tempdir().unwrap();
        copy(&stored(version), folder.path());
        let (_assigner, client) = assigner(&folder.path().join("a"), &[]);
        let now = json(&["job", "list", "-o", "json", "--assigners", &client]);
        let then: Value =
            serde_json::from_str(&read_stored(&format!("{version}/jobs.json"))).unwrap();
        let now = now.as_array().unwrap();
        let then = then.as_array().unwrap();
        assert_eq!(now.len(), then.len());
        for (now, then) in now.iter().zip(then) {
            for field in ["name", "version", "slices", "frozen", "pins"] {
                assert_eq!(now[field], then[field], "{field} of {version}");
            }
            for (name, value) in then["spec"].as_object().unwrap() {
                assert_eq!(now["spec"][name], *value, "{name} in a spec of {version}");
            }
            // The tasks are gone. Once the leader notices, there are newer generations of the same
            // incarnation.
            let (then, now) = (generation_of(then), generation_of(now));
            assert!(then.0 == now.0 && then.1 <= now.1, "{then:?} of {version} is {now:?}");
        }
        // A pause with a record depends on the clock, so it has a test of its own.
        if !WITH_RECORDS.contains(&version) {
            assert_pauses_kv(&json(&["pause", "list", "-o", "json", "--assigners", &client]));
        }
        if WITH_DOCUMENTS.contains(&version) {
            let list = json(&["config", "list", "-o", "json", "--assigners", &client]);
            let names: Vec<_> =
                list.as_array().unwrap().iter().map(|document| &document["name"]).collect();
            assert_eq!(names, ["routes/hello.yaml"]);
        }
        if WITH_RECORDS.contains(&version) {
            let of =
                |args: &[&str]| json(&[args, &["-o", "json", "--assigners", &client]].concat());
            let changes = of(&["audit"]);
            assert_eq!(changes[5]["what"], "drain kv-1 of kv, apply a plan to kv");
            assert_eq!(changes[5]["at"], "2026-12-23T12:13:52.551Z");
            let key = of(&["explain", "kv", "greeting"]);
            assert!(key["last_move"]["at"].as_str().unwrap().starts_with("2026-12-23T12:13:5"));
            assert_eq!(of(&["job", "history", "kv"])[0]["version"], 1);
        }
    }
}

fn assert_pauses_kv(pauses: &Value) {
    assert_eq!((&pauses[0]["pause"], &pauses[0]["scope"]["job"]), (&"p1".into(), &"kv".into()));
}

/// Compares the output of `pause list` with that of the version that stored the data.
pub(super) fn assert_has_stored_pauses(commit: &str, now: &Value) {
    let transcript = read_stored(&format!("{commit}/found.txt"));
    let then = transcript.lines().skip_while(|line| *line != "$ pause list").nth(1).unwrap();
    let mut differs = vec![];
    compare(&serde_json::from_str(then).unwrap(), now, "pause list", &mut differs);
    assert!(differs.is_empty(), "{commit}\n{}", differs.join("\n"));
}

#[test]
#[ignore = "needs libfaketime"]
fn an_assigner_has_the_recorded_pauses_that_are_not_over() {
    let pauses = |commit: &str, time| {
        // The ports only stand for two free ones.
        let data = DataCopy::new(commit, &[1, 2]).with_clock(time);
        let (client, peer) = (data.address(1), data.address(2));
        let line = format!("assigner --data-dir a --listen {client} --peer-listen {peer}");
        let _assigner = data.start(&line, "assigner: callers at ");
        until("it to read its log", || {
            let pauses = json(&["pause", "list", "-o", "json", "--assigners", &client.to_string()]);
            pauses.get(0).is_some().then_some(pauses)
        })
    };
    assert_pauses_kv(&pauses("cbd97f5", "2026-12-23 12:13:00"));
    assert_has_stored_pauses("8fcb333", &pauses("8fcb333", "2026-12-23 16:30:00"));
}

#[test]
fn a_saved_snapshot_can_be_read() {
    let file = stored("7db1ec9/cluster.snapshot").display().to_string();
    let found = json(&["snapshot", "verify", &file, "-o", "json"]);
    assert_eq!((&found["jobs"][0]["name"], &found["jobs"][0]["tasks"]), (&"kv".into(), &2.into()));
}

#[test]
fn a_proxy_starts_from_its_cache() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let nobody = silent.local_addr().unwrap().to_string();
    for version in VERSIONS {
        let folder = tempfile::tempdir().unwrap();
        copy(&stored(version), folder.path());
        let cache = folder.path().join("kv.assignment").display().to_string();
        let [listen, admin] = free_ports(2)[..] else { unreachable!("two were asked for") };
        let listen = local(listen).to_string();
        let admin = local(admin);
        let args = [
            "--cache",
            &cache,
            "--assigners",
            &nobody,
            "--listen",
            &listen,
            "--admin",
            &admin.to_string(),
        ];
        let mut proxy = Process::start(&[&["proxy"][..], &args].concat());
        proxy.line("proxy: requests for ");
        let page = until("the proxy to be ready", || {
            ask(admin, "GET", "/readyz", "").filter(|page| page.status == 200)?;
            ask(admin, "GET", "/api/state", "")
        });
        let state: Value = serde_json::from_str(&page.body).unwrap();
        let then: Value =
            serde_json::from_str(&read_stored(&format!("{version}/jobs.json"))).unwrap();
        assert_eq!(state["jobs"][0]["generation"], then[0]["generation"]);
        assert_eq!(
            (&state["jobs"][0]["tasks"], &state["jobs"][0]["slices"]),
            (&2.into(), &then[0]["slices"])
        );
        let stderr = proxy.stderr();
        assert!(!stderr.contains("\"WARN\"") || !stderr.contains("cache"), "{stderr}");
    }
}

#[test]
fn a_proxy_has_the_documents_of_its_cache() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let nobody = silent.local_addr().unwrap();
    for version in WITH_DOCUMENTS {
        let folder = tempfile::tempdir().unwrap();
        copy(&stored(version), folder.path());
        let [listen, admin] = free_ports(2)[..] else { unreachable!("two were asked for") };
        let config = format!(
            "{{listen: '{}', admin: '{}', assigners: ['{nobody}'],
              documents: {{include: ['routes/*'], cache: documents}}}}",
            local(listen),
            local(admin)
        );
        let file = folder.path().join("proxy.yaml");
        std::fs::write(&file, config).unwrap();
        let mut proxy = Process::start(&["proxy", "--config", file.to_str().unwrap()]);
        proxy.line("proxy: requests for ");
        let status = |path| ask(local(listen), "GET", path, "").map(|run_json| run_json.status);
        assert_eq!((status("/hello"), status("/gone")), (Some(503), Some(404)), "{version}");
    }
}

/// Records each value that differs. There may be further fields.
pub(super) fn compare(then: &Value, now: &Value, field_path: &str, differs: &mut Vec<String>) {
    match (then, now) {
        (Value::Object(then), Value::Object(_)) => {
            for (name, value) in then {
                compare(value, &now[name], &format!("{field_path}.{name}"), differs);
            }
        }
        (Value::Array(then), Value::Array(now)) if then.len() == now.len() => {
            for (then, now) in then.iter().zip(now) {
                compare(then, now, &format!("{field_path}[]"), differs);
            }
        }
        _ if then == now => {}
        _ => differs.push(format!("{field_path} was {then} and is {now}")),
    }
}

#[test]
fn an_assigner_has_all_that_8fcb333_kept_after_a_restore_too() {
    for is_restored in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        copy(&stored("8fcb333"), folder.path());
        let path = |name: &str| path_in(folder.path(), name);
        let (_assigner, client) = if is_restored {
            let restore =
                ["snapshot", "restore", &path("cluster.snapshot"), "--data-dir", &path("b")];
            assert_success(&run(&restore));
            assigner(&folder.path().join("b"), &["--init"])
        } else {
            assigner(&folder.path().join("a"), &[])
        };
        let run_json = |line: &str| {
            let words: Vec<&str> = line.split(' ').collect();
            json(&[&words[..], &["-o", "json", "--assigners", &client]].concat())
        };
        let last_change = match is_restored {
            true => "restore the cluster from a snapshot",
            false => "change the address of node n1",
        };
        until(last_change, || run_json("audit").to_string().contains(last_change).then_some(()));
        let jobs: Value = serde_json::from_str(&read_stored("8fcb333/jobs.json")).unwrap();
        let now = run_json("job list");
        for (then, now) in jobs.as_array().unwrap().iter().zip(now.as_array().unwrap()) {
            let then = generation_of(then);
            let now = generation_of(now);
            assert!(if is_restored { now > then } else { now >= then }, "{then:?}, {now:?}");
        }

        let transcript = read_stored("8fcb333/found.txt");
        let mut command_line = "";
        let mut differs = vec![];
        for line in transcript.lines().filter(|line| !line.starts_with('#')) {
            if let Some(next) = line.strip_prefix("$ ") {
                command_line = next;
                continue;
            }
            let mut now = run_json(command_line);
            match command_line {
                "audit" => {
                    let last = now.as_array_mut().unwrap().pop().unwrap();
                    let what = last["what"].as_str().unwrap();
                    assert!(what.starts_with(last_change), "{what}");
                }
                // A pause depends on the clock, so it has a test of its own.
                "pause list" => continue,
                _ => {}
            }
            compare(&serde_json::from_str(line).unwrap(), &now, command_line, &mut differs);
        }
        assert!(differs.is_empty(), "restored: {is_restored}\n{}", differs.join("\n"));

        // The job was deleted. Its next generations are greater, so its former task takes them.
        apply_job(&client, "name: gone");
        let gone = run_json("job get gone");
        assert!(gone["version"] == 1 && generation_of(&gone) > (1_798_042_652_298, 3), "{gone}");
        let [port] = free_ports(1)[..] else { unreachable!("one was asked for") };
        let listen = local(port).to_string();
        let cache = path("gone.task-cache");
        let args = ["--name", "gone-0", "--listen", &listen, "--cache", &cache];
        let to = ["--job", "gone", "--assigners", &client];
        Process::start(&[&["demo", "task"][..], &args, &to].concat())
            .line("task gone-0 of job gone serves at ");
    }
}

#[test]
fn a_proxy_and_tasks_start_from_all_caches_of_8fcb333() {
    let data = DataCopy::new("8fcb333", &[23950, 23951, 23970, 23971, 23972]);
    let proxy = data.address(23970);
    let admin = data.address(23971);
    let _proxy = data.start_proxy();
    assert_metrics(
        admin,
        &[
            "document_version{document=\"carts.lua\"} 1",
            "document_version{document=\"routes/carts.yaml\"} 3",
            "assignment_generation{job=\"kv\"} 8",
            "assignment_generation{job=\"ledger\"} 3",
        ],
    );
    // No task runs, so the proxy holds each request.
    assert_held(proxy, admin, "a.example/kv/x", "requests_held");

    std::fs::copy(data.path("kv-0.task-cache"), data.path("kv-1.task-cache")).unwrap();
    let _tasks = [data.start_task("kv-0", 23950, ""), data.start_task("kv-1", 23951, "")];
    until("a task to answer", || ask(proxy, "GET", "/kv/x", "").filter(|it| it.status == 404));
}

#[test]
#[ignore = "needs libfaketime"]
fn a_proxy_has_the_pauses_of_its_cache_of_8fcb333() {
    let data = DataCopy::new("8fcb333", &[23970, 23971, 23972]).with_clock("2026-12-23 16:30:00");
    let _proxy = data.start_proxy();
    let proxy = data.address(23970);
    let admin = data.address(23971);
    assert_held(proxy, admin, "h.example/kv/x", "pause_held{pause=\"p2\"}");
}
