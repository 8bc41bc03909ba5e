//! Errors for wrong usage. They name the mistake, its place and the next step, on stderr with exit
//! code 2.

use std::net::TcpListener;

use mandoline_tests::command::{assert_success, mandoline, run, run_with, text};
use mandoline_tests::paths::write_file;
use mandoline_tests::ports::free_address;

fn check(args: &[&str], input: &str, expected: &[&str]) {
    let output = run_with(args, input);
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{args:?}: {err}");
    for part in expected {
        assert!(err.contains(part), "{args:?} does not say {part:?}: {err}");
    }
}

#[test]
fn a_slip_in_a_file_is_named_with_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str, content: &str| write_file(dir.path(), name, content);
    let node = path("node.yaml", "data_dir: x\nlisten: 127.0.0.1\n");
    check(
        &["assigner", "--config", &node],
        "",
        &["node.yaml:2:9: listen: this is no address with a port"],
    );
    let proxy = path("proxy.yaml", "jobb: kv\n");
    check(
        &["proxy", "--config", &proxy],
        "",
        &["proxy.yaml:1:1: unknown field \"jobb\"", "did you mean \"job\"?"],
    );
    let task = path("task.yaml", "name: kv-0\ngrace: 25\n");
    check(
        &["demo", "task", "--config", &task],
        "",
        &["task.yaml:2:8: grace: \"25\" is no duration", "such as 500ms or 5s"],
    );
    let missing = dir.path().join("none.yaml");
    check(
        &["proxy", "--config", missing.to_str().unwrap()],
        "",
        &["cannot read", "none.yaml", "No such file"],
    );
}

#[test]
fn a_slip_in_a_job_is_named_before_anyone_is_asked() {
    let apply = ["job", "apply", "-"];
    check(&apply, "name: kv\nbnad: 10%\n", &["standard input:2:1", "did you mean \"band\"?"]);
    check(&apply, "name: kv\nheartbeat: 1\n", &["heartbeat: \"1\" is no duration"]);
    check(&apply, "name: kv\nreplicas: {min: 0}\n", &["replicas is min 0"]);
    check(&apply, "name: 'a b'\n", &["the name \"a b\" has ' ' at byte 1"]);
    check(&apply, &format!("name: {}\n", "x".repeat(64)), &["64 bytes long"]);
}

#[test]
fn a_job_is_checked_without_a_cluster() {
    let validate = ["job", "validate", "-"];
    check(
        &validate,
        "name: kv\nband: {fixed: 1%, of: hint}\n",
        &["band is 1% of hint", "max_load_hint"],
    );
    assert_success(&run_with(&validate, "name: kv\nspill: {cap: 1.15}\n"));
    let schema = run(&["job", "schema"]);
    let schema: serde_json::Value = serde_json::from_slice(&schema.stdout).unwrap();
    assert_eq!(schema["required"][0], "name");
}

#[test]
fn a_slip_in_a_flag_is_named() {
    check(&["status", "--timeout", "5"], "", &["--timeout", "\"5\" is no duration"]);
    check(&["proxy", "--key", "pat:1"], "", &["--key"]);
    check(&["dev", "--load", "zipf"], "", &["--load"]);
    check(&["dev", "--", "npm", "start"], "", &["--key is missing", "path:0"]);
    check(&["dev", "--key", "room", "--", "x"], "", &["--key", "path:"]);
    check(&["dev", "--key", "path:0", "--hook", "h", "--", "x"], "", &["give a plain path"]);
    check(&["dev", "--shuffle"], "", &["COMMAND"]);
    check(&["dev", "--spec", "/nonexistent.yaml"], "", &["cannot read /nonexistent.yaml"]);
    check(&["assigner", "--init", "--join", "a:7401"], "", &["cannot be used with"]);
    check(&["assigner", "--listen", "0.0.0.0:0"], "", &["TLS", "--insecure"]);
    let args = ["dev", "--port-base", "0", "--data-dir", "/nonexistent"];
    check(&args, "", &["the same ports as before", "--port-base"]);
    check(&["demo", "task"], "", &["the task has no name", "--name"]);
    check(&["demo", "task", "--name", "a", "--label", "zone"], "", &["no label: give KEY=VALUE"]);
    let open = ["demo", "task", "--name", "a", "--watch-listen", "0.0.0.0:0"];
    check(&open, "", &["is not protected", "--tls-cert", "--insecure"]);
    check(&["cluster", "remove", "x"], "", &["is no node"]);
    check(&["assignment", "pin", "kv", "abc", "kv-0"], "", &["\"abc\" is no slice", "key:KEY"]);
    check(&["moves", "kv", "--newest", "0"], "", &["--newest", "1..=1000"]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn a_taken_port_is_named_with_who_holds_it() {
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = holder.local_addr().unwrap().to_string();
    let me = std::process::id().to_string();
    let expected = [&format!("cannot listen on {address}") as &str, "is taken by process", &me];
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().to_str().unwrap();
    check(&["assigner", "--init", "--data-dir", data, "--listen", &address], "", &expected);
    check(&["proxy", "--listen", &address], "", &expected);
    check(&["demo", "task", "--name", "a", "--listen", &address], "", &expected);
    check(&["dev", "--port-base", "0", "--listen", &address], "", &expected);
}

#[test]
fn a_node_whose_file_names_no_data_directory_says_which_one_it_opens() {
    for value in ["", "~", "''"] {
        let dir = tempfile::tempdir().unwrap();
        let file = format!("listen: 127.0.0.1:0\npeer_listen: 127.0.0.1:0\ndata_dir: {value}\n");
        std::fs::write(dir.path().join("node.yaml"), file).unwrap();
        let output = mandoline(&["assigner", "--config", "node.yaml"]).current_dir(&dir).output();
        let stderr = text(&output.unwrap().stderr);
        let folder = dir.path().canonicalize().unwrap();
        assert!(stderr.contains(&format!("keeps its data in {}", folder.display())), "{stderr}");
    }
}

#[test]
fn a_node_that_was_told_nothing_says_what_to_tell_it() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().to_str().unwrap();
    let args = ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--data-dir", data];
    check(
        &[&["assigner"], &args[..]].concat(),
        "",
        &["the data directory is empty", "--init", "--join"],
    );
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let begins = ["assigner", "--init", "--data-dir", file.to_str().unwrap()];
    check(&begins, "", &["is a file", "try: --data-dir"]);
}

#[test]
fn nobody_home_is_said_so() {
    // The port was free a moment ago, so no process listens there.
    let free = free_address().to_string();
    let expected = ["no assigner could answer", &free, "mandoline dev"];
    check(&["status", "--assigners", &free], "", &expected);
    check(&["job", "get", "kv", "--assigners", &free], "", &expected);
}

#[test]
fn help_is_help() {
    let help = run(&["job", "apply", "--help"]);
    assert!(help.status.success());
    let page = text(&help.stdout);
    assert!(
        page.contains("churn_budget: 100%") && page.contains("mandoline job apply kv.yaml"),
        "{page}"
    );
}

#[test]
fn a_linked_service_goes_with_no_gate() {
    let dir = tempfile::tempdir().unwrap();
    for (line, fields, expected) in [
        ("dev -- x", "", "give --linked"),
        ("dev --linked", "", "COMMAND"),
        ("dev --linked --state own -- x", "", "--state needs a gate"),
        ("dev --linked --new-key -- x", "", "need --key"),
        ("dev --service a.yaml --hook /h", "linked: true", "--hook needs a gate"),
        ("dev --service a.yaml --linked", "health: /h", "a.yaml: health needs a gate"),
        ("dev --service a.yaml", "linked: true, state: own", "a.yaml: state needs a gate"),
        ("agent --service a.yaml --gate 127.0.0.1:0", "linked: true", "cannot run a linked"),
    ] {
        write_file(dir.path(), "a.yaml", &format!("{{job: a, key: host, command: x, {fields}}}"));
        let words: Vec<&str> = line.split(' ').collect();
        let output = mandoline(&words).current_dir(&dir).output().unwrap();
        let error = text(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(expected), "{line}: {error}");
    }
    assert!(!dir.path().join("cluster").exists());
}
