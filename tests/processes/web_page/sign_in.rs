//! Signing in to the page with a token or a certificate, and what each caller then sees.

use std::process::Command;

use mandoline_access::caller_token::TokenDigest;
use mandoline_tests::command::{run, text};
use mandoline_tests::http::ask;
use mandoline_tests::nodes::SingleNode;
use mandoline_tests::paths::write_file;
use mandoline_tests::wait::until;

use crate::browser::{Browser, BrowserKind};
use crate::guarded_cluster::{GuardedCluster, words};

pub(super) const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Waits for the form, pastes a text into it, and submits it.
pub(super) fn enter_token(browser: &Browser, token: &str) {
    let select = "const input = document.querySelector('input[name=token]');
        input?.focus();
        input?.select();
        return input !== null";
    browser.until_true("the form", select);
    browser.paste(token);
    browser.run("document.querySelector('form button').click()");
}

/// Waits for a refusal, which must not advise the options of a command.
fn until_refused(browser: &Browser, reason: &str) {
    browser.until_shown(reason);
    let shown = browser.text();
    assert!(!shown.contains("--") && !shown.contains("MANDOLINE_"), "{shown}");
}

fn sign_out(browser: &Browser) {
    browser.run("document.querySelector('#sign-out').click()");
    until_refused(browser, "This cluster requires a token");
}

#[test]
#[ignore = "needs browsers"]
fn a_bad_token_is_refused_with_the_reason_and_the_form_stays_usable() {
    let browser = Browser::start(BrowserKind::Chromium);
    let folder = tempfile::tempdir().unwrap();
    let node = SingleNode::start(&["--token-file", &write_file(folder.path(), "token", TOKEN)]);
    let response = ask(node.address, "GET", "/ui/api/events", "").unwrap();
    assert_eq!(response.status, 401, "{}", response.body);
    browser.open(&format!("http://{}/ui/", node.address));

    for (token, reason) in [
        (format!("\u{201c}{TOKEN}\u{201d}"), "has curly quotes"),
        (format!("{TOKEN}\n{TOKEN}"), "has a space or a line end"),
        (format!("{TOKEN}\u{200b}"), "not visible ASCII"),
        (TOKEN.repeat(100), "more than 1024 characters"),
        ("  ".to_owned(), "is empty"),
        (format!("\"{TOKEN}\""), "does not know that token"),
    ] {
        enter_token(&browser, &token);
        until_refused(&browser, reason);
        browser.reload();
        until_refused(&browser, "This cluster requires a token");
    }
    enter_token(&browser, "\u{2018}");
    assert_eq!(browser.barriers(), Vec::<String>::new());

    enter_token(&browser, &format!(" {TOKEN}\r\n"));
    browser.until_shown("signed in with a shared token");
    browser.until_shown("The cluster has no job yet");
    browser.reload();
    browser.until_shown("Assigners");
    assert_eq!(browser.barriers(), Vec::<String>::new());

    sign_out(&browser);
    assert_eq!(browser.run("return sessionStorage.length"), 0);
    assert!(!browser.text().contains("signed in with"));
}

#[test]
#[ignore = "needs browsers"]
fn over_tls_a_named_caller_signs_in_and_sees_no_other_callers() {
    let token = |name: &str| format!("{name}-{TOKEN}");
    let digest = |name: &str| TokenDigest::of(token(name).as_bytes());
    // Two tokens are valid, and near enough to their end for an alarm.
    let soon = Command::new("date").args(["--date=3 days", "+%F"]).output().unwrap();
    let soon = text(&soon.stdout).trim().to_owned();
    let cluster = GuardedCluster::with_access(&format!(
        "callers:
  nodes: {{certificates: localhost, may: [peer, admin]}}
  root: {{tokens: '{}', may: admin}}
  ann: {{tokens: '{} until {soon}', may: call rooms}}
  bob: {{tokens: '{} until {soon}', may: call carts}}
  eve: {{tokens: '{} until 2020-01-01', may: call rooms}}
",
        digest("root"),
        digest("ann"),
        digest("bob"),
        digest("eve"),
    ));
    let browser = Browser::with_certificates(None);
    browser.open(&format!("https://{}/ui/#/cluster", cluster.address));
    let named = |shown: &str| {
        ["ann", "bob", "eve"].map(|name| shown.contains(&format!("the token of {name} end")))
    };

    enter_token(&browser, &token("eve"));
    until_refused(&browser, "The token of eve ended on 2020-01-01");

    enter_token(&browser, &token("root"));
    browser.until_shown("signed in as root");
    until("all three alarms", || (named(&browser.text()) == [true; 3]).then_some(()));
    sign_out(&browser);

    enter_token(&browser, &token("bob"));
    browser.until_shown("signed in as bob");
    browser.until_shown("There is no job that bob may see");
    assert_eq!(named(&browser.text()), [false, true, false]);
    browser.run("location.hash = '#/job/rooms'");
    until_refused(&browser, "it needs the permission `call rooms`");
    sign_out(&browser);

    enter_token(&browser, &token("ann"));
    browser.until_shown("Load over time");
    assert_eq!(named(&browser.text()), [true, false, false]);

    // The command line hides the same names.
    let file = write_file(cluster.folder.path(), "bob.token", &token("bob"));
    let check = words(&["check", "--token-file", &file], &cluster.options);
    assert_eq!(named(&text(&run(&check).stdout)), [false, true, false]);
}

#[test]
#[ignore = "needs browsers"]
fn a_client_certificate_signs_in_or_is_refused_with_the_reason() {
    let cluster = GuardedCluster::start();
    let open = |caller| {
        let browser = Browser::with_certificates(Some(caller));
        browser.open(&format!("https://{}/ui/", cluster.address));
        browser
    };

    let browser = open("ann");
    browser.until_shown("signed in as ann, by your browser's certificate");
    browser.until_shown("Load over time");
    assert!(!browser.text().contains("Sign out"), "only the browser can put a certificate away");
    assert_eq!(browser.errors(), Vec::<String>::new());
    drop(browser);

    let reason = "certificate is for spiffe://example.org/stranger, which the cluster's access";
    until_refused(&open("stranger"), reason);
}
