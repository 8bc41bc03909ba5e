//! `mandoline sim fleet`: its rows, and invalid jobs.

use mandoline_tests::command::{json, run, text};

#[test]
fn each_size_of_job_has_a_row_for_each_phase() {
    let rows = json(&["sim", "fleet", "--jobs", "2x12,1x60", "--minutes", "4", "--json"]);
    let column = |name: &str| -> Vec<_> {
        rows.as_array().unwrap().iter().map(|row| row[name].as_f64().unwrap()).collect()
    };
    assert_eq!(column("tasks"), [12.0, 12.0, 12.0, 60.0, 60.0, 60.0]);
    assert_eq!(column("seconds"), [120.0, 60.0, 60.0, 120.0, 60.0, 60.0]);
    let is_unserved: Vec<bool> = column("unserved_seconds").iter().map(|it| *it > 0.0).collect();
    assert_eq!(is_unserved, [false, true, false, false, true, false], "{rows}");
    let sent = column("watcher_kib_per_second");
    assert!(sent[4] > 3.0 * sent[1], "five times the tasks are lost: {rows}");
}

#[test]
fn invalid_jobs_are_refused_with_an_example() {
    for jobs in ["1000", "0x100", "1x10001", "x"] {
        let output = run(&["sim", "fleet", "--jobs", jobs]);
        assert_eq!(output.status.code(), Some(2), "{jobs}");
        assert!(text(&output.stderr).contains("such as 40x1000"), "{}", text(&output.stderr));
    }
}
