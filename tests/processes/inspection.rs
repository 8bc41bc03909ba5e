//! Commands that change nothing: the tests of a proxy's scripts and rules, and views of a job.

use mandoline_tests::command::{assert_success, json, run, text};
use mandoline_tests::nodes::SingleNode;
use mandoline_tests::paths::{path_in, repository_path, write_file};
use serde_json::json;

#[test]
fn proxy_test_runs_a_script_that_uses_all_that_scripts_have() {
    let output = run(&["proxy", "test", &path_in(&repository_path("tests/scripts"), "tests.yaml")]);
    assert_success(&output);
    assert!(text(&output.stdout).contains("5 passed, 0 failed"), "{output:?}");
}

#[test]
fn shield_test_names_the_default_rule_that_refuses_a_logged_request() {
    let folder = tempfile::tempdir().unwrap();
    let line = |path| {
        json!({
            "time": "2026-12-23T10:00:00Z",
            "client": "192.0.2.7",
            "method": "GET",
            "host": "a.example",
            "path": path,
            "status": 404,
        })
    };
    let log = format!("{}\n{}\n", line("/.git/config"), line("/carts/1"));
    let found = json(&["shield", "test", &write_file(folder.path(), "log", &log), "--json"]);
    assert_eq!([&found["requests"], &found["refused"]], [2, 1]);
    assert_eq!(found["decisions"][0]["rule"], "secret-files");
    assert!(text(&run(&["shield", "rules"]).stdout).contains("secret-files"));
}

#[test]
fn a_key_is_explained_by_its_hash_and_slices_can_be_sorted() {
    let node = SingleNode::with_job("name: kv");
    let by_text = node.json(&["explain", "kv", "user-17"]);
    let by_hash = node.json(&["explain", "kv", "--slice-key", "7d94013a73497c81"]);
    assert_eq!([&by_text["slice_key"], &by_hash["slice_key"]], ["7d94013a73497c81"; 2]);

    let sorted = node.json(&["assignment", "show", "kv", "--sort", "load"]);
    assert_eq!(sorted["slices"][0]["slice"], "0000000000000000..ffffffffffffffff");
}
