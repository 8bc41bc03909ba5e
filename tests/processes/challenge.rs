//! The challenge of the shield, in real browsers.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};

use mandoline_tests::ports::{free_addresses, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use tokio::time::Instant;

use crate::browser::{Browser, BrowserKind};

/// Answers each request with a page that has a form.
pub(crate) fn serve_pages() -> SocketAddr {
    let listener = TcpListener::bind(local(0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let page =
                "<!doctype html><title>Shop</title><form method=post><button>Buy</button></form>";
            // A request of a browser fits into one read. The proxy retries if the answer is lost.
            drop(stream.read(&mut [0; 16384]));
            drop(write!(
                stream,
                "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{page}",
                page.len()
            ));
        }
    });
    address
}

/// Starts a proxy that challenges everybody, and returns its address.
fn start(work: u32) -> (tempfile::TempDir, Process, SocketAddr) {
    let folder = tempfile::tempdir().unwrap();
    let [listen, admin] = free_addresses();
    let file = folder.path().join("proxy.yaml");
    let server = serve_pages();
    let config = format!(
        "{{listen: '{listen}', admin: '{admin}', workers: 1, pools: {{shop: {{servers: ['{server}']}}}}, routes: [{{pool: shop}}],
          shield: {{challenge: {{work: {work}}}, rules: [{{name: all, action: challenge}}]}}}}"
    );
    fs::write(&file, config).unwrap();
    let mut proxy = Process::start(&["proxy", "--config", file.to_str().unwrap()]);
    proxy.line("proxy: requests for pool shop");
    (folder, proxy, listen)
}

fn shop(browser: &Browser) -> Option<()> {
    (browser.title() == "Shop").then_some(())
}

#[test]
#[ignore = "needs browsers"]
fn browsers_answer_the_challenge_by_themselves() {
    let (_folder, _proxy, address) = start(300_000);
    for kind in [BrowserKind::Chromium, BrowserKind::Firefox] {
        let browser = Browser::start(kind);
        let began = Instant::now();
        browser.open(&format!("http://{address}/cart?id=1"));
        until("the shop", || shop(&browser));
        println!("{kind:?}: {:?}", began.elapsed());
        // The next page needs no second challenge.
        browser.open(&format!("http://{address}/about"));
        assert_eq!(browser.title(), "Shop", "{kind:?}");
    }
}

#[test]
#[ignore = "needs browsers"]
fn everybody_can_read_the_challenge() {
    // The page stays for a while.
    let (_folder, _proxy, address) = start(10_000_000);
    for kind in [BrowserKind::Chromium, BrowserKind::DarkChromium, BrowserKind::Firefox] {
        let browser = Browser::start(kind);
        browser.open(&format!("http://{address}/"));
        assert_eq!(browser.title(), "One moment, please");
        assert_eq!(browser.barriers(), Vec::<String>::new(), "{kind:?}");
    }
}

#[test]
#[ignore = "needs browsers"]
fn a_browser_without_cookies_is_told_so() {
    let (_folder, _proxy, address) = start(1_000);
    let browser = Browser::start(BrowserKind::ChromiumWithoutCookies);
    browser.open(&format!("http://{address}/"));
    let text = || browser.run("return document.body.innerText");
    until("the advice", || text().to_string().contains("keeps no cookies").then_some(()));
    assert_eq!(browser.barriers(), Vec::<String>::new());
    // The page has ended its work, and does not load itself again and again.
    assert!(text().to_string().contains("Try again"));
}

#[test]
#[ignore = "needs browsers"]
fn a_form_without_a_pass_has_to_be_sent_again() {
    let (_folder, _proxy, address) = start(1_000);
    let browser = Browser::start(BrowserKind::Chromium);
    browser.open(&format!("http://{address}/"));
    until("the shop", || shop(&browser));
    browser.forget_cookies();
    let click = || browser.run("document.querySelector('button').click()");
    click();
    let text = || browser.run("return document.body.innerText").to_string();
    until("the advice", || text().contains("send the form again").then_some(()));
    click();
    until("the form", || shop(&browser));
    click();
    until("the answer to the form", || {
        let request = browser.run("return performance.getEntriesByType('navigation')[0].type");
        (request == "navigate" && browser.title() == "Shop").then_some(())
    });
}
