//! `mandoline sim changes`: its output, and its errors for invalid input.

use std::fs;

use mandoline_tests::command::{json, run, run_with, text};

#[test]
fn each_case_has_a_row_for_each_balancer() {
    let args = ["sim", "changes", "--case", "grow-zipf", "--case", "spike", "--seeds", "1"];
    let printed = text(&run(&args).stdout);
    let (table, legend) = printed.split_once("\n\n").unwrap();
    for heading in table.lines().next().unwrap().split_whitespace() {
        assert!(legend.contains(&format!("  {heading}  ")), "{heading} is not explained");
    }
    let rows: Vec<Vec<&str>> =
        table.lines().map(|line| line.split_whitespace().take(2).collect()).collect();
    assert_eq!(rows.len(), 7, "{printed}");
    assert_eq!(rows[1..3], [["grow-zipf", "mandoline"], ["grow-zipf", "ring"]]);
    assert_eq!(rows[6], ["spike", "bounded-ring"]);
    let ring = &json(&[&args[..], &["--json"]].concat())["cases"][0]["policies"][1];
    // Four of six tasks are new, so a ring gives them about two thirds of the keys.
    assert!((0.6..0.73).contains(&ring["moved"].as_f64().unwrap()), "{ring}");
}

#[test]
fn a_trace_and_a_spec_take_effect() {
    let dir = tempfile::tempdir().unwrap();
    let trace = dir.path().join("trace");
    let spec = dir.path().join("job.yaml");
    fs::write(&trace, "0 only\n").unwrap();
    let busiest = |job: &str| {
        fs::write(&spec, job).unwrap();
        let files = ["--trace", trace.to_str().unwrap(), "--spec", spec.to_str().unwrap()];
        let args = ["sim", "changes", "--case", "trace", "--seeds", "1", "--json"];
        json(&[&args[..], &files].concat())["cases"][0]["policies"][0]["busiest"].as_f64().unwrap()
    };
    assert_eq!(busiest("name: kv"), 4.0);
    assert!(busiest("name: kv\nreplicas: {min: 1, max: all}") < 1.01);
}

#[test]
fn invalid_input_is_named() {
    for (args, input, expected) in [
        (&["--case", "spyke"][..], "", "choose from uniform, zipf,"),
        (&["--trace", "-", "--case", "spike"], "0 a\n", "choose from trace, grow-trace"),
        (&["--trace", "-"], "", "no request"),
        (&["--rate", "0"], "", "--rate"),
        (&["--spec", "no/such/file"], "", "no/such/file"),
    ] {
        let output = run_with(&[&["sim", "changes"], args].concat(), input);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(text(&output.stderr).contains(expected), "{}", text(&output.stderr));
    }
}
