//! `mandoline sim balance --rounds` and `--html`. A browser opens the report in
//! `tests/processes/sim_report.rs`.

use std::fs;

use mandoline_tests::command::{assert_success, json, run, text};
use mandoline_tests::paths::write_file;
use serde_json::Value;

const SMALL: [&str; 6] =
    ["sim", "balance", "--tasks", "4", "--workload", "zipf:1.1,keys=500,rate=500,fail"];

fn printed(args: &[&str]) -> String {
    let output = run(args);
    assert_success(&output);
    text(&output.stdout)
}

#[test]
fn each_round_has_its_events_its_moves_with_reasons_and_each_load() {
    let printed = printed(&[&SMALL[..], &["--rounds"]].concat());
    let rounds: Vec<&str> = printed.split("\n\n").filter(|it| it.starts_with("Round ")).collect();
    assert_eq!(rounds.len(), 60, "{printed}");
    assert!(rounds[0].contains("the key \"key-1\" is hot"), "{}", rounds[0]);
    assert!(rounds[1].contains("a hot key needed more tasks"), "{}", rounds[1]);

    let failure = rounds[20];
    let (_, event) = failure.split_once("event  ").unwrap();
    let (task, _) = event.split_once(" stopped\n").unwrap();
    assert!(failure.contains(&format!("move   {task} -> task-")), "{failure}");
    assert!(failure.contains(&format!("because {task} has stopped")), "{failure}");
    let loads = failure.lines().last().unwrap();
    assert_eq!((loads.matches("task-").count(), loads.contains(task)), (3, false), "{loads}");
}

#[test]
fn the_rounds_and_the_summary_agree_with_the_table() {
    let table =
        json(&[&SMALL[..], &["--json", "--policy", "mandoline", "--policy", "ring"]].concat());
    let lines = printed(&[&SMALL[..], &["--rounds", "--json"]].concat());
    let rounds: Vec<Value> =
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let summary = printed(&[&SMALL[..], &["--rounds"]].concat());

    for (row, policy) in ["mandoline", "ring"].into_iter().enumerate() {
        let figure = |name: &str| table["policies"][row]["imbalance"][name].as_f64().unwrap();
        let counted = rounds[10..].iter().map(|it| it[policy]["imbalance"].as_f64().unwrap());
        assert!((counted.fold(0.0, f64::max) - figure("max")).abs() < 1e-9, "{policy}");
        let sentence =
            format!("{:.2} in a typical round and {:.2} at", figure("p50"), figure("max"));
        assert!(summary.contains(&sentence), "{sentence}: {summary}");
    }
}

#[test]
fn a_key_from_a_log_cannot_control_the_terminal_or_end_the_script() {
    let dir = tempfile::tempdir().unwrap();
    let trace: String = (0..200).map(|second| format!("{second} </script>\u{1b}[2J\n")).collect();
    let trace = write_file(dir.path(), "load", &trace);
    let html = dir.path().join("report.html");
    let args = ["sim", "balance", "--trace", &trace, "--rounds", "--html", html.to_str().unwrap()];

    let printed = printed(&args);
    assert!(printed.contains("the key \"</script>") && !printed.contains('\u{1b}'), "{printed}");
    let html = fs::read_to_string(html).unwrap();
    assert_eq!(html.matches("</script>").count(), html.matches("<script ").count());
    assert!(html.contains("\\u003c/script>"));
}

#[test]
fn ten_thousand_rounds_give_a_small_report() {
    let dir = tempfile::tempdir().unwrap();
    let html = dir.path().join("report.html");
    let load = "uniform,keys=10,rate=20,intervals=10000,fail,late=0.5";
    let args = ["sim", "balance", "--tasks", "2", "--workload", load];
    let printed = printed(&[&args[..], &["--html", html.to_str().unwrap()]].concat());

    assert!(printed.starts_with("From round 11 on"), "{printed}");
    let html = fs::read_to_string(html).unwrap();
    assert!(html.contains("each step of the slider stands for 34 rounds"));
    assert!(html.contains(r#"{"round":21,"text":"task-"#), "late reports hide no stopped task");
    assert!(html.len() < 1 << 20, "{} bytes", html.len());
}

#[test]
fn a_thousand_tasks_give_a_small_report() {
    let dir = tempfile::tempdir().unwrap();
    let html = dir.path().join("report.html");
    let args = ["sim", "balance", "--tasks", "1000", "--workload", "uniform,keys=5000,rate=20"];
    printed(&[&args[..], &["--html", html.to_str().unwrap()]].concat());

    let html = fs::read_to_string(html).unwrap();
    assert!(html.contains("The 1000 tasks are summarised"));
    assert!(html.len() < 1 << 19, "{} bytes", html.len());
}

#[test]
fn a_report_goes_by_rank_in_all_rounds_if_one_has_too_many_tasks_for_names() {
    let dir = tempfile::tempdir().unwrap();
    let html = dir.path().join("report.html");
    let has_names = |tasks: &str| {
        let args = ["sim", "balance", "--tasks", tasks, "--workload", "uniform,rate=100,scale"];
        printed(&[&args[..], &["--html", html.to_str().unwrap()]].concat());
        fs::read_to_string(&html).unwrap().contains(r#""tasks":["task-"#)
    };

    // `scale` adds tasks for a part of the run.
    assert!(has_names("10"));
    assert!(!has_names("90"));
}

#[test]
fn options_that_do_not_fit_are_refused() {
    let cases: [(&[&str], &str); 4] = [
        (&["--rounds", "--seeds", "3"], "--seeds 7,"),
        (&["--rounds", "--policy", "ring"], "cannot be used with"),
        (&["--rounds", "-o", "csv"], "use --json"),
        (&["--rounds", "--html", "no/such/report.html"], "cannot write no/such/report.html"),
    ];
    for (options, expected) in cases {
        let output = run(&[&SMALL[..], options].concat());
        assert_eq!((output.status.code(), text(&output.stdout)), (Some(2), String::new()));
        assert!(text(&output.stderr).contains(expected), "{}", text(&output.stderr));
    }
}

#[test]
fn the_report_does_not_overwrite_the_recorded_load() {
    let dir = tempfile::tempdir().unwrap();
    let trace = write_file(dir.path(), "load", "0 a\n");
    let output = run(&["sim", "balance", "--trace", &trace, "--html", &trace]);
    assert!(text(&output.stderr).contains("would overwrite"), "{}", text(&output.stderr));
    assert_eq!(fs::read_to_string(trace).unwrap(), "0 a\n");
}
