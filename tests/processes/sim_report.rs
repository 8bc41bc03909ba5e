//! The simulator's HTML report in a real browser, without a network.

use std::fmt::Write as _;
use std::path::Path;

use mandoline_tests::command::{assert_success, run};
use mandoline_tests::paths::write_file;

use crate::browser::{Browser, BrowserKind};

fn open_report(browser: &Browser, folder: &Path, options: &[&str]) {
    let path = folder.join("report.html").display().to_string();
    assert_success(&run(&[&["sim", "balance", "--html", &path], options].concat()));
    browser.go_offline();
    browser.open(&format!("file://{path}"));
    browser.until_shown("The whole run");
}

fn slide_to(browser: &Browser, frame: usize) {
    browser.run(&format!(
        "const slider = document.querySelector('input');
         slider.value = {frame};
         slider.dispatchEvent(new Event('input'))"
    ));
}

#[test]
#[ignore = "needs browsers"]
fn the_slider_shows_each_round_beside_a_ring() {
    for kind in [BrowserKind::Chromium, BrowserKind::DarkChromium] {
        let browser = Browser::start(kind);
        let folder = tempfile::tempdir().unwrap();
        let load = "zipf:0.9,keys=2000,rate=1000,fail";
        open_report(&browser, folder.path(), &["--tasks", "3", "--workload", load]);
        for panel in ["Mandoline", "A hash ring"] {
            for chart in ["bars", "lines"] {
                assert!(browser.is_drawn(&format!("[aria-label='{panel}'] .{chart}")), "{panel}");
            }
        }

        slide_to(&browser, 20);
        browser.until_shown("Round 21");
        browser.until_shown(" has stopped");
        assert_eq!(browser.barriers(), Vec::<String>::new());
        browser.run("document.querySelector('.player button').click()");
        browser.until_true("playing", "return document.querySelector('input').value > 21");

        browser.resize(320, 640);
        let fits = "return document.documentElement.scrollWidth <= innerWidth";
        browser.until_true("the report to fit", fits);
        assert_eq!(browser.errors(), Vec::<String>::new());
    }
}

#[test]
#[ignore = "needs browsers"]
fn markup_in_keys_and_in_the_name_of_the_log_stays_text() {
    let browser = Browser::start(BrowserKind::Chromium);
    let folder = tempfile::tempdir().unwrap();
    let key = "</script><!--<script><img/src=x>";
    let mut trace = String::new();
    for second in 0..300 {
        let _ = writeln!(trace, "{second} {key}\n{second} key-{second}");
    }
    let trace = write_file(folder.path(), "<img src=y>", &trace);

    open_report(&browser, folder.path(), &["--tasks", "3", "--trace", &trace]);
    browser.until_shown("<img src=y> on 3 tasks");
    browser.until_shown(&format!("the key \"{key}\" is hot"));
    assert_eq!(browser.run("return document.images.length"), 0);
    assert_eq!(browser.errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs browsers"]
fn a_large_run_says_what_it_has_summarised() {
    let browser = Browser::start(BrowserKind::Chromium);
    let folder = tempfile::tempdir().unwrap();
    let many_tasks = ["--tasks", "150", "--workload", "uniform,keys=5000,intervals=3"];
    open_report(&browser, folder.path(), &many_tasks);
    browser.until_shown("The 150 tasks are summarised");
    assert!(browser.is_drawn(".bars") && browser.is_drawn(".lines"));

    let many_rounds = ["--tasks", "2", "--workload", "uniform,keys=20,intervals=900"];
    open_report(&browser, folder.path(), &many_rounds);
    browser.until_shown("each step of the slider stands for 3 rounds");
    slide_to(&browser, 299);
    browser.until_shown("Rounds 898 to 900");
    assert_eq!(browser.errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs browsers"]
fn moves_at_a_gap_in_the_log_are_not_denied() {
    let browser = Browser::start(BrowserKind::Chromium);
    let folder = tempfile::tempdir().unwrap();
    let mut trace = String::new();
    for second in (0..60).chain(300..360) {
        for key in 1..=30 {
            trace += &format!("{second} key-{key}\n").repeat(30 / key);
        }
    }
    let trace = write_file(folder.path(), "log", &trace);

    open_report(&browser, folder.path(), &["--tasks", "3", "--trace", &trace]);
    slide_to(&browser, 1);
    let text_of = |name: &str| {
        let script = format!("return document.querySelector('[aria-label=\"{name}\"]').innerText");
        browser.run(&script).as_str().unwrap().to_owned()
    };
    assert!(text_of("What happened").contains("% of the load"));
    let panel = text_of("Mandoline");
    assert!(panel.contains("Slices have moved") && !panel.contains("no load"), "{panel}");
}

/// Draws the charts again, and returns the pairs of labels that overlap, and all labels.
const LABELS: &str = "const labels = [];
    const fillText = CanvasRenderingContext2D.prototype.fillText;
    CanvasRenderingContext2D.prototype.fillText = function (text, x, y) {
      const size = this.measureText(text);
      const corner = (right, down) => this.getTransform().transformPoint({x: x + right, y: y + down});
      const a = corner(-size.actualBoundingBoxLeft, -size.actualBoundingBoxAscent);
      const b = corner(size.actualBoundingBoxRight, size.actualBoundingBoxDescent);
      labels.push({text, canvas: this.canvas, box: new DOMRect(a.x, a.y, b.x - a.x, b.y - a.y)});
    };
    document.querySelector('input').dispatchEvent(new Event('input'));
    CanvasRenderingContext2D.prototype.fillText = fillText;
    const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    const pairs = labels.flatMap((a, index) => labels.slice(0, index)
      .filter((b) => a.canvas === b.canvas && overlap(a.box, b.box)).map((b) => `${a.text} and ${b.text}`));
    return [pairs, labels.map(({text}) => text)]";

#[test]
#[ignore = "needs browsers"]
fn the_labels_of_the_axes_do_not_overlap() {
    let browser = Browser::start(BrowserKind::Chromium);
    let folder = tempfile::tempdir().unwrap();
    for (tasks, load, label) in [
        ("3", "uniform,keys=100,intervals=1", "round 1"),
        ("20", "zipf:3,keys=100,intervals=2", "1,000 %"),
        ("150", "zipf:3,keys=100,intervals=2", "10,000 %"),
    ] {
        open_report(&browser, folder.path(), &["--tasks", tasks, "--workload", load]);
        for width in [1_280, 320] {
            browser.resize(width, 800);
            let [overlaps, labels]: [Vec<String>; 2] =
                serde_json::from_value(browser.run(LABELS)).unwrap();
            assert!(labels.iter().any(|it| it == label), "{tasks} tasks: {labels:?}");
            assert_eq!(overlaps, Vec::<String>::new(), "{tasks} tasks, {width} pixels");
        }
    }
}
