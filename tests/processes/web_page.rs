//! The web page in real browsers, on a real cluster under load.

mod connection;
mod sign_in;
pub(crate) mod job_state;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use mandoline_proto::pb;
use mandoline_tests::cluster::{Cluster, ProxyOptions};
use mandoline_tests::command::{run, text};
use mandoline_tests::jobs::cluster_with_job;
use mandoline_tests::paths::program;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::Value;

use crate::browser::{Browser, BrowserKind};
use crate::callers::{Callers, kv};

/// Returns the first data that a page gets from a node.
pub(crate) fn page_data(node: SocketAddr, job: &str) -> Option<Value> {
    let mut stream = TcpStream::connect(node).ok()?;
    stream.set_read_timeout(Some(TEST_TIMEOUT)).ok()?;
    let head = format!("GET /ui/api/events?job={job} HTTP/1.1\r\nhost: {node}\r\n\r\n");
    stream.write_all(head.as_bytes()).ok()?;
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    let event = lines.find_map(|line| line.strip_prefix("data: ").map(str::to_owned))?;
    serde_json::from_str(&event).ok()
}

/// Returns whether a drawing has several colours.
const IS_DRAWN: &str = "const canvas = document.querySelector('.heat');
    const pixels = new Uint32Array(canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height).data.buffer);
    return new Set(pixels).size > 8;";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs browsers"]
async fn an_operator_sees_load_moves_and_reasons_and_survives_a_lost_node() {
    let browser = Browser::start(BrowserKind::Chromium);
    let dark = Browser::start(BrowserKind::DarkChromium);
    // The leader knows the busiest task only after a round.
    let mut cluster = cluster_with_job(3, &pb::JobSpec { balance_every_ms: 2_000, ..kv() }).await;
    let _tasks = ["kv-0", "kv-1"].map(|name| cluster.start_task(name).unwrap());
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    let proxy = cluster.start_proxy("proxy", ProxyOptions::default()).await.unwrap();
    let _callers = Callers::start(proxy.address, 60);
    let leader = cluster.settled(TEST_TIMEOUT).await.unwrap().index;
    // A follower passes on what the leader knows.
    let follower = (leader + 1) % 3;
    let node = cluster.nodes[follower].client;
    let assigner = cluster.nodes[leader].client.to_string();
    let command = |args: &[&str]| {
        let output = run(&[args, &["--assigners", &assigner]].concat());
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
    };
    let why = "<img src=x onerror=document.title='bad'>\u{202e}x";
    let shown = why.replace('\u{202e}', "\\u{202e}");
    command(&["pause", "add", "--path", "/x", "--for", "10m", "--why", why]);

    for browser in [&browser, &dark] {
        browser.open(&format!("http://{node}/ui/#/cluster"));
        browser.until_shown(&shown);
        assert_eq!(browser.run("return document.images.length"), 0);
        browser.until_shown("follower");
        assert_eq!(browser.barriers(), Vec::<String>::new(), "the overview");

        // With one job, the page opens on that job.
        browser.open(&format!("http://{node}/ui/"));
        browser.until_shown("Load over time");
        browser.until_shown(&shown);
        until("the lines of the tasks", || browser.is_drawn(".lines").then_some(()));
        browser.until_true("the heat map", IS_DRAWN);
        browser.until_shown("has the least");
        browser.until_true("a hot key", "return document.querySelector('td.key') !== null");
        let has_history = "return document.querySelector('.busiest').checkVisibility()";
        browser.until_true("the busiest task over time", has_history);
        assert_eq!(browser.barriers(), Vec::<String>::new(), "the job");
        assert_eq!(browser.title(), "kv - Mandoline");
        assert_eq!(browser.errors(), Vec::<String>::new());
    }
    drop(dark);

    let has_address_and_age = "const places = [...document.querySelectorAll('details')].find((it) => it.innerText.startsWith('Addresses'));
        places.open = true;
        return /kv-0\\t127.0.0.1:\\d+\\t.*\\t\\d+ (s|min)/.test(places.innerText)";
    browser.until_true("the address and the age of a task", has_address_and_age);
    let callers =
        "return /Proxies and callers\\s+1\\b/i.test(document.querySelector('.facts').innerText)";
    browser.until_true("the number of proxies", callers);

    command(&["task", "drain", "kv-0"]);
    let drained =
        "return document.querySelector('.rounds summary').innerText.endsWith('task stops')";
    browser.until_true("the moves of a drain in one row", drained);
    browser.run("document.querySelector('.rounds summary').click()");
    let opened = "const from = document.querySelector('.rounds td');
        return from.checkVisibility() && from.innerText === 'kv-0'";
    browser.until_true("each of them", opened);
    browser.resize(1_280, 900);
    let cut = "return [...document.querySelectorAll('.scroll')].every((it) => it.scrollWidth <= it.clientWidth)";
    browser.until_true("whole names of slices", cut);
    // The old task serves the key until the new one is ready.
    let explained = "document.querySelector('input').value = 'key-7';
        document.querySelector('form button').click();
        return document.querySelector('.answer').innerText.includes('kv-1 at 127.0.0.1:')";
    browser.until_true("the next task of a key", explained);
    browser.until_shown("Moves of this slice");
    browser.run(
        "document.querySelector('.heat').dispatchEvent(new KeyboardEvent('keydown', {key: 'ArrowDown'}))",
    );
    browser.until_shown("keys whose hash begins with 01:");
    assert_eq!(browser.barriers(), Vec::<String>::new(), "the answer");
    // 1280 pixels at 400 %.
    browser.resize(320, 640);
    let fits = "return document.documentElement.scrollWidth <= innerWidth";
    browser.until_true("the page to fit", fits);
    let is_whole = "const cells = [...document.querySelectorAll('.prose td')].filter((it) => it.checkVisibility());
        const lines = (cell) => { const range = new Range(); range.selectNodeContents(cell); return range.getClientRects().length };
        return cells.some((cell) => cell.matches('.hash')) && cells.every((cell) => lines(cell) <= 1)";
    browser.until_true("hashes and names in one piece", is_whole);

    cluster.kill_node(follower);
    let moved = format!("return location.host !== '{node}' && location.hash === '#/job/kv'");
    browser.until_true("the page of another node", &moved);
    browser.until_shown("Load over time");
    browser.until_shown("member_unreachable");
    browser.run("scrollTo(0, document.body.scrollHeight)");
    let seen = "const alarms = document.querySelector('#alarms');
        return alarms.checkVisibility() && alarms.getBoundingClientRect().top >= 0";
    browser.until_true("the alarms beside the connection, wherever the reader is", seen);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs browsers"]
async fn a_job_is_found_among_many_and_is_no_problem_before_its_first_task() {
    let browser = Browser::start(BrowserKind::Chromium);
    let cluster = Cluster::start(program(), 1).await.unwrap();
    for number in 1..=11 {
        let spec = pb::JobSpec { name: format!("job-{number}"), ..kv() };
        cluster.apply(&spec, TEST_TIMEOUT).await.unwrap();
    }
    browser.open(&format!("http://{}/ui/", cluster.nodes[0].client));
    browser.until_shown("job-11");
    assert_eq!(browser.run("return document.querySelectorAll('td.bad').length"), 0);
    browser.run(
        "const input = document.querySelector('input');
         input.value = 'JOB-7';
         input.dispatchEvent(new Event('input'))",
    );
    let found = "const rows = [...document.querySelector('tbody').rows];
        return rows.length === 1 && rows[0].innerText.startsWith('job-7\\tno task yet')";
    browser.until_true("the job", found);
}

/// Returns the answer to a request with another header, or with another host.
fn get(node: SocketAddr, target: &str, header: &str) -> String {
    let host =
        if header.starts_with("host:") { String::new() } else { format!("host: {node}\r\n") };
    let header = if header.is_empty() { String::new() } else { format!("{header}\r\n") };
    let mut stream = TcpStream::connect(node).unwrap();
    let head = format!("GET {target} HTTP/1.1\r\n{host}{header}connection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn strangers_and_mistakes_get_a_clear_answer() {
    let scene = mandoline_tests::two_tasks::Scene::start();
    let node: SocketAddr = scene.assigner.parse().unwrap();
    for (target, headers, status, expected) in [
        ("/ui/api/events", "origin: http://evil.example", 403, "not allowed"),
        ("/ui/api/events", "host: evil.example", 403, "unknown host name"),
        ("/ui/", "host: evil.example", 403, "unknown host name"),
        ("/ui/api/events?job=nope", "", 404, "there is no job nope"),
        ("/ui/api/events?job=%3Cb%3E", "", 400, "job"),
        ("/ui/api/explain?job=nope&key=a", "", 404, "there is no job nope"),
        ("/ui/nothing.js", "", 404, "no such page"),
        ("/", "", 307, "location: /ui/"),
        ("/nothing", "", 404, "and /ui/ on an assigner"),
        ("/ui/../Cargo.toml", "", 404, ""),
    ] {
        let response = get(node, target, headers);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{target} {headers}: {response}"
        );
        assert!(response.contains(expected), "{target} {headers}: {response}");
    }
}
