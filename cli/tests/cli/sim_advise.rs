//! `mandoline sim advise` and `mandoline sim sensitivity`: their output, and their errors for
//! invalid input.

use std::fmt::Write as _;

use mandoline_tests::command::{assert_success, json, run, run_with, text};
use mandoline_tests::paths::write_file;

/// Returns a log of one hour. One user sends a third of the requests.
fn log() -> String {
    let mut log = String::new();
    for n in 0..3_600 {
        let user = if n % 3 == 0 { 0 } else { n * 7 % 50 };
        let minute = n / 60;
        let second = n % 60;
        let _ = writeln!(
            log,
            "h - - [10/Oct/2000:13:{minute:02}:{second:02} -0700] \"GET /a?user=u{user} HTTP/1.0\" 200 1"
        );
    }
    log
}

#[test]
fn advice_names_the_hot_key_what_it_bounds_and_a_spec() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_file(dir.path(), "load", &log());
    let args = ["sim", "advise", "--log", &path, "--key", "query:user", "--tasks", "6"];
    let output = run(&args);
    let printed = text(&output.stdout);
    assert_success(&output);
    assert!(printed.starts_with("Would sharding by this key help? Only if several"), "{printed}");
    for part in [
        "3600 requests for 50 keys in 60 min",
        " %  u0\n",
        "Beyond 2 tasks",
        "\nmandoline ",
        "\nring ",
        "consistent hashing, 1,000 virtual nodes",
        "All 3600 requests, sent one by one to tasks that cache 3 keys each",
        "less than a day",
        "name: my-service\n",
        "replicas: {min: 1, max: ",
    ] {
        assert!(printed.contains(part), "{part:?} is not in: {printed}");
    }
    let found = json(&[&args[..], &["--json", "--job", "kv"]].concat());
    assert_eq!((&found["requests"], &found["keys"]), (&3_600.into(), &50.into()));
    assert_eq!(found["hottest"][0]["key"], "u0");
    assert_eq!(found["tasks_bound"], 2);
    assert!(found["replicas_needed"].as_u64().unwrap() > 1, "{found}");
    assert!(found["policies"].as_array().unwrap().len() >= 6, "{found}");
    // With room for all keys, only the first request for a key misses on a ring.
    let roomy = json(&[&args[..], &["--json", "--cache", "50"]].concat());
    let ring = |found: &serde_json::Value| found["caches"]["policies"][1]["hit_rate"].as_f64();
    assert!((ring(&roomy).unwrap() - 3_550.0 / 3_600.0).abs() < 1e-9, "{roomy}");
    assert!(ring(&found) < ring(&roomy), "{found}");
    assert!(found["warnings"][0].is_string(), "{found}");
    assert!(found["spec"].as_str().unwrap().starts_with("name: kv\n"), "{found}");
}

#[test]
fn a_log_from_standard_input_gives_the_same_advice() {
    let dir = tempfile::tempdir().unwrap();
    let log = log();
    let path = write_file(dir.path(), "load", &log);
    let args = |path| ["sim", "advise", "--key", "query:user", "--tasks", "6", "--log", path];
    let read = run(&args(&path));
    let piped = run_with(&args("-"), &log);
    assert!(read.status.success() && !read.stdout.is_empty(), "{}", text(&read.stderr));
    // The next table contains measured times.
    let advice = |output: &[u8]| text(output).split("\n\nWith 6 tasks").next().map(str::to_owned);
    assert_eq!(advice(&piped.stdout), advice(&read.stdout));
    assert!(text(&piped.stderr).contains("read as an access log in the format common"));
}

#[test]
fn one_key_and_next_to_no_data_are_told_and_are_no_error() {
    let dir = tempfile::tempdir().unwrap();
    for (given, expected) in [
        ("0 k\n", "There is one key only"),
        ("0 a\n1 b\n", "There are more tasks (4) than keys (2)"),
    ] {
        let log = write_file(dir.path(), "load", given);
        let output = run(&["sim", "advise", "--tasks", "4", "--log", &log]);
        let printed = text(&output.stdout);
        assert!(output.status.success() && printed.contains(expected), "{printed}");
        assert!(printed.contains("name: my-service"), "{printed}");
    }
}

#[test]
fn bad_logs_and_keys_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_file(dir.path(), "load", &log());
    let cases: [(&[&str], &str); 6] = [
        (&["--log", "no/such", "--tasks", "4"], "no/such: cannot be opened"),
        (&["--log", &path, "--tasks", "0"], "0 is not in 1..=10000"),
        (&["--log", &path], "--tasks <N>"),
        (&["--log", &path, "--tasks", "4", "--key", "cookie"], "\"cookie\" is not a part of a log"),
        (&["--log", &path, "--tasks", "4", "--key", "query:none"], ": the file has no requests"),
        (
            &["--log", &path, "--tasks", "4", "--interval", "0s"],
            "an interval cannot have the length 0",
        ),
    ];
    for (args, expected) in cases {
        let output = run(&[&["sim", "advise"][..], args].concat());
        let printed = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {printed}");
        assert!(printed.contains(expected) && output.stdout.is_empty(), "{args:?}: {printed}");
    }
    let trace = write_file(dir.path(), "load", "0 a\n1 b\n");
    let output = run(&["sim", "advise", "--log", &trace, "--key", "path", "--tasks", "2"]);
    assert!(text(&output.stderr).contains("leave out --key"), "{}", text(&output.stderr));
}

#[test]
fn the_study_is_a_page_of_tables() {
    let output = run(&["sim", "sensitivity", "--quick"]);
    let page = text(&output.stdout);
    assert!(output.status.success() && page.starts_with("# How much the constants matter\n"));
    for part in ["| Slicer | slices a task |", "## Slicer, all combinations", "| ours | give_to |"]
    {
        assert!(page.contains(part), "{page}");
    }
    assert_eq!(run(&["sim", "sensitivity", "--slow"]).status.code(), Some(2));
}
