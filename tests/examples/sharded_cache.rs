//! A page is made once, and once more after each move to another task.

use mandoline_tests::command::assert_success;
use mandoline_tests::http::ask;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use serde_json::Value;

use super::{Scene, stop};

#[test]
fn a_page_that_moves_is_made_once_more_and_no_more_than_once() {
    let scene = Scene::start("name: pages\nreport_every: 500ms\nbalance_every: 1s\n");
    let start = |name| scene.task("sharded_cache", &["task", name, "127.0.0.1:0"], name).0;
    let [pages_0, pages_1] = ["pages-0", "pages-1"].map(start);
    scene.settle("pages", 2);
    let mut front = Process::spawn(scene.example("sharded_cache", &["front", "127.0.0.1:0"]));
    let address = front.line("the front end is at ").parse().unwrap();
    let is_hit = |page: &str| {
        let response = ask(address, "GET", &format!("/pages/{page}"), "").unwrap();
        assert_eq!((response.status, response.body), (200, format!("This is {page}.\n")));
        response.head.contains("x-cache: hit")
    };
    let all: Vec<String> = (0..10).map(|page| format!("page-{page}")).collect();
    // Requests all pages each time, without stopping at the first miss.
    let all_hit = || all.iter().filter(|page| !is_hit(page)).count() == 0;
    let fill = || until("every page to be in memory", || all_hit().then_some(()));
    assert!(!is_hit("home"), "nobody has made it before");
    fill();

    // Moves the page away and back. The first task must not have it in memory any more.
    let owner = || {
        let shown = ["assignment", "show", "pages", "--key", "home", "-o", "json"];
        let shown: Value = serde_json::from_slice(&scene.operator(&shown).stdout).unwrap();
        shown["slices"][0]["replicas"][0]["task"].as_str().unwrap().to_owned()
    };
    let here = owner();
    let there = if here == "pages-0" { "pages-1" } else { "pages-0" };
    for to in [there, &here] {
        assert_success(&scene.operator(&["assignment", "pin", "pages", "key:home", to]));
        until("the page to be made where it is now", || (!is_hit("home")).then_some(()));
        assert_eq!(owner(), to);
        assert_eq!([(); 5].map(|()| is_hit("home")), [true; 5], "once is enough");
    }
    for task in [&pages_0, &pages_1] {
        let printed = task.stdout();
        assert!(printed.contains("came: ") && printed.contains("left: "), "{printed}");
    }

    stop(pages_0, Signal::TERM);
    assert!(!is_hit("home"), "its memory is gone with its task");
    fill();
}
