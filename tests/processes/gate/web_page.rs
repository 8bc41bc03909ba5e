//! The web page shows a drain while it happens, an outage of the database, and the names of hot
//! keys as text.

use mandoline_tests::ports::free_address;
use mandoline_tests::postgres::{Postgres, USER};
use mandoline_tests::wait::until;

use crate::browser::{Browser, BrowserKind};
use crate::gate::EXCLUSIVE;
use crate::gate::carry::add;
use crate::gate::scene::{Caller, Scene};
use crate::web_page::job_state::until_state;

#[test]
#[ignore = "needs browsers"]
fn an_operator_watches_a_drain_wait_for_a_request() {
    let browser = Browser::start(BrowserKind::Chromium);
    let scene = Scene::start(&format!("{EXCLUSIVE}report_every: 1s\n"));
    let (a, b) = scene.two_gates();
    browser.open(&format!("http://{}/ui/", scene.assigner));
    browser.until_shown("No move is in progress.");

    until("the hot key's name", || {
        // The key is not pinned, so either gate may own it. The other one refuses the request.
        for gate in [&a, &b] {
            (0..20).for_each(|_| drop(gate.get("/%3Cimg%20src=x%3E")));
        }
        let name = browser.run("return document.querySelector('td.key')?.innerText ?? null");
        (name == "<img src=x>").then_some(())
    });
    assert_eq!(browser.run("return document.images.length"), 0);
    assert_eq!(
        browser.run("return document.querySelector('td.key')?.title ?? '<img src=x>'"),
        "<img src=x>"
    );

    let mut talk = Caller::post(a.address, "/ann/talk", 0);
    assert_eq!(talk.status(), 200);
    scene.run("task drain a");
    browser.until_shown("a\tdraining: 1 slice left");
    browser.until_shown("a: draining: it has 1 slice left, and waits for 1 response");
    browser.until_shown("< 0.1 %");
    browser.until_shown("a\tb\t1\trequests in flight");
    assert_eq!(browser.barriers(), Vec::<String>::new());

    a.server.finish_slow_request();
    b.until_served();
    browser.until_shown("a\tdrained");
    browser.until_shown("No move is in progress.");
    assert_eq!(browser.errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs browsers and PostgreSQL"]
fn without_its_database_a_job_fails_and_a_drain_is_stuck() {
    let browser = Browser::start(BrowserKind::Chromium);
    let mut postgres = Postgres::create(free_address().port());
    postgres.start(&[]);
    let mut scene = Scene::start(EXCLUSIVE);
    scene.store_url = Some(format!("postgres://{USER}@127.0.0.1:{}/postgres", postgres.port()));
    assert!(scene.run("store bind rooms").contains("is bound"));
    let (a, b) = scene.two_different_gates(&["--store"], &["--store"]);
    assert_eq!(add(a.address, "ann", "1"), "1");
    let node = scene.assigner.parse().unwrap();
    browser.open(&format!("http://{node}/ui/"));
    until_state(&browser, node, "served");

    postgres.crash();
    // This write waits for its save, so its key cannot leave.
    let _write = Caller::post(a.address, "/ann/add", 0);
    until_state(&browser, node, "failing");
    browser.until_shown("the database does not answer at a, b");

    scene.run("task drain a");
    browser.until_shown("a: drain stuck: it has ");
    browser.until_shown("What to do: do not stop it");
    let row = "return /a\\tdraining: .* left; the database does not answer/.test(document.body.innerText)";
    browser.until_true("the drain beside the fault", row);
    assert!(scene.run("check").contains("deploy drain_stuck: job rooms: a: "));
    assert_eq!(browser.barriers(), Vec::<String>::new());

    postgres.start(&[]);
    b.until_served();
    browser.until_shown("a: drained");
    until_state(&browser, node, "served");
}
