//! The web page shows a drain while it happens, and the names of hot keys as text.

use mandoline_tests::wait::until;

use crate::browser::{Browser, BrowserKind};
use crate::gate::EXCLUSIVE;
use crate::gate::scene::{Caller, Scene};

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

    let mut talk = Caller::post(a.address, "/ann/talk", 0);
    assert_eq!(talk.status(), 200);
    scene.run("task drain a");
    browser.until_shown("a\tdraining: 1 slice left");
    browser.until_shown("a\tb\t1\trequests in flight");
    assert_eq!(browser.barriers(), Vec::<String>::new());

    a.server.finish_slow_request();
    b.until_served();
    browser.until_shown("a\tdrained");
    browser.until_shown("No move is in progress.");
    assert_eq!(browser.errors(), Vec::<String>::new());
}
