//! What the page shows when its node or its job goes away.

use std::net::{Ipv4Addr, SocketAddr};

use mandoline_tests::http::until_ready;
use mandoline_tests::jobs::{apply_job, demo_task};
use mandoline_tests::nodes::{SingleNode, spawn_node};
use mandoline_tests::paths::{path_in, write_file};
use mandoline_tests::ports::free_ports;
use rustix::process::Signal;

use crate::browser::{Browser, BrowserKind};
use crate::web_page::sign_in::{TOKEN, enter_token};

const IS_DIMMED: &str = "return getComputedStyle(document.querySelector('main')).opacity < 1";

fn go_to(browser: &Browser, view: &str) {
    browser.run(&format!("location.hash = '#/{view}'"));
}

#[test]
#[ignore = "needs browsers"]
fn without_any_node_each_view_is_dimmed_with_its_age_or_says_that_it_has_no_data() {
    let browser = Browser::start(BrowserKind::Chromium);
    let mut node = SingleNode::with_job("name: kv");
    apply_job(&node.assigner, "name: other");
    browser.open(&format!("http://{}/ui/#/job/kv", node.address));
    browser.until_shown("Load over time");
    assert_eq!(browser.run(IS_DIMMED), false);

    node.kill();
    browser.until_true("dimmed figures", IS_DIMMED);
    let age = "document.body.innerText.match(/The data below is (\\d+ \\w+) old/)[1]";
    let first_age = browser.run(&format!("return {age}"));
    browser.until_true("the age to grow", &format!("return {age} !== {first_age}"));
    assert_eq!(browser.barriers(), Vec::<String>::new());

    for (view, expected, is_dimmed) in [
        ("cluster", "Assigners", true),
        ("job/other", "There is no data to show", false),
        ("job/kv", "Load over time", true),
    ] {
        go_to(&browser, view);
        browser.until_shown(expected);
        assert_eq!(browser.run(IS_DIMMED), is_dimmed, "{view}");
        assert_eq!(browser.text().contains("The data below is"), is_dimmed, "{view}");
    }

    node.start_again();
    browser.until_shown("connected to n1");
    assert_eq!(browser.run(IS_DIMMED), false);
    assert!(!browser.text().contains("The data below is"));
}

#[test]
#[ignore = "needs browsers"]
fn a_node_that_hangs_before_it_responds_counts_as_lost() {
    let browser = Browser::start(BrowserKind::Chromium);
    let node = SingleNode::with_job("name: kv");
    browser.open(&format!("http://{}/ui/", node.address));
    browser.until_shown("Load over time");

    node.process.signal(Signal::STOP);
    go_to(&browser, "cluster");
    browser.until_shown("Assigners");
    browser.until_true("dimmed figures", IS_DIMMED);
}

#[test]
#[ignore = "needs browsers"]
fn a_job_that_is_deleted_and_applied_again_returns() {
    let browser = Browser::start(BrowserKind::Chromium);
    let node = SingleNode::with_job("name: kv");
    browser.open(&format!("http://{}/ui/", node.address));
    browser.until_shown("Load over time");

    node.check(&["job", "delete", "kv"], 0, "");
    browser.until_shown("there is no job kv");
    assert_eq!(browser.barriers(), Vec::<String>::new());

    apply_job(&node.assigner, "name: kv");
    let _task = demo_task("kv-0", &node.assigner);
    browser.until_shown("kv-0");
    assert!(!browser.text().contains("there is no job"));
}

#[test]
#[ignore = "needs browsers"]
fn the_page_fails_over_to_a_host_that_joined_later_and_says_why_it_asks_for_the_token() {
    let browser = Browser::start(BrowserKind::Chromium);
    let folder = tempfile::tempdir().unwrap();
    let token = write_file(folder.path(), "token", TOKEN);
    let ports = free_ports(2);
    let address = |host, port| SocketAddr::from((Ipv4Addr::new(127, 0, 0, host), port));
    let start = |host: u8, how: &[&str]| {
        let [client, peer] = [0, 1].map(|index| address(host, ports[index]));
        let data = path_in(folder.path(), &host.to_string());
        let flags = [how, &["--token-file", &token]].concat();
        let node = spawn_node(&client.to_string(), &peer.to_string(), &data, &flags);
        until_ready(client);
        node
    };
    let mut first = start(2, &["--init"]);
    let first_page = format!("http://{}/ui/#/cluster", address(2, ports[0]));
    browser.open(&first_page);
    enter_token(&browser, TOKEN);
    browser.until_shown("leader");

    let join = ["--join", &address(2, ports[1]).to_string()];
    let _others = [3, 4].map(|host| start(host, &join));
    let has_joined = "return document.body.innerText.match(/\\tfollower\\t/g)?.length === 2";
    browser.until_true("two more voters", has_joined);
    first.kill();

    browser.until_shown("A token is never passed from one address to another");
    let url = browser.run("return location.href");
    let pages = [3, 4].map(|host| format!("http://{}/ui/#/cluster", address(host, ports[0])));
    assert!(pages.iter().any(|page| url == *page), "{url}");
    enter_token(&browser, TOKEN);
    browser.until_shown("Assigners");

    // The page may still connect only to the cluster's nodes.
    browser.run(&format!(
        "addEventListener('securitypolicyviolation', (event) => document.title = event.violatedDirective);
         fetch('http://{}/livez', {{mode: 'no-cors'}}).catch(() => {{}})",
        address(2, ports[1])
    ));
    browser.until_true("the policy to refuse", "return document.title === 'connect-src'");

    // The tab has not kept the token for the first host either.
    let _first = start(2, &[]);
    browser.open(&first_page);
    browser.until_shown("This cluster requires a token");
}
