//! The interfaces for clients in other languages: the key vectors, and the watch by server-sent
//! events. The tests use only their documented form, as such a client would.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::key_recipe::{KeyRecipe, NoJson, RequestView};
use mandoline_core::model::key_source::RequestParts;
use mandoline_tests::command::{assert_success, run_with};
use mandoline_tests::http::ask;
use mandoline_tests::nodes::Nodes;
use mandoline_tests::paths::repository_path;
use mandoline_tests::ports::local;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::{Value, json};

/// An event.
#[derive(Debug, Default)]
pub(crate) struct Event {
    pub(crate) name: String,
    pub(crate) id: String,
    data: String,
}

impl Event {
    fn json(&self) -> Value {
        serde_json::from_str(&self.data).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// A stream of events, parsed by its specification.
pub(crate) struct Events {
    lines: BufReader<TcpStream>,
    comments: usize,
}

impl Events {
    /// Requests by HTTP/1.0, so that the answer has no chunks around the stream.
    pub(crate) fn open(port: u16, target: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(local(port)).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        write!(stream, "GET {target} HTTP/1.0\r\nhost: kv\r\n{headers}\r\n").unwrap();
        let mut events = Self { lines: BufReader::new(stream), comments: 0 };
        let status = events.line().unwrap();
        assert!(status.contains(" 200 "), "{status}");
        let mut head = String::new();
        while let Some(line) = events.line().filter(|line| !line.is_empty()) {
            writeln!(head, "{line}").unwrap();
        }
        assert!(head.contains("content-type: text/event-stream\n"), "{head}");
        assert!(head.contains("mandoline-silence-timeout-ms: 3500\n"), "{head}");
        events
    }

    fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let bytes = self.lines.read_line(&mut line).expect("something comes in time");
        (bytes > 0).then(|| line.trim_end_matches(['\r', '\n']).to_owned())
    }

    /// Returns the next event, or `None` at the end of the stream.
    pub(crate) fn next(&mut self) -> Option<Event> {
        let mut event = Event::default();
        loop {
            let line = self.line()?;
            let (field, value) = line.split_once(':').unwrap_or((&line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match field {
                "" if line.is_empty() && event.data.is_empty() => event = Event::default(),
                "" if line.is_empty() => return Some(event),
                "" => self.comments += 1,
                "event" => event.name = value.to_owned(),
                "id" => event.id = value.to_owned(),
                "data" if event.data.is_empty() => event.data = value.to_owned(),
                "data" => event.data = event.data + "\n" + value,
                _ => {}
            }
        }
    }
}

/// A client's state by `docs/internals/protocol.md`, section 7.
#[derive(Default)]
struct ClientState {
    generation: String,
    tasks: BTreeMap<u64, String>,
    /// The tasks of each slice, by its first key.
    runs: BTreeMap<u64, Vec<u64>>,
}

impl ClientState {
    fn take(&mut self, event: &Event) {
        let data = event.json();
        match event.name.as_str() {
            "full" => *self = Self::default(),
            "delta" => assert_eq!(data["from"], self.generation.as_str(), "{event:?}"),
            other => panic!("event {other}"),
        }
        for task in data["tasks"].as_array().unwrap() {
            let name = task["task"].as_str().unwrap().to_owned();
            self.tasks.insert(task["session"].as_u64().unwrap(), name);
        }
        for gone in data["gone"].as_array().into_iter().flatten() {
            self.tasks.remove(&gone.as_u64().unwrap());
        }
        for slice in data["slices"].as_array().unwrap() {
            let (first, last) = slice["slice"].as_str().unwrap().split_once("..").unwrap();
            let [first, last] = [first, last].map(|key| u64::from_str_radix(key, 16).unwrap());
            let session = |replica: &Value| replica["session"].as_u64().unwrap();
            let sessions = slice["replicas"].as_array().unwrap().iter().map(session).collect();
            self.set(first, last, sessions);
        }
        self.generation = data["generation"].as_str().unwrap().to_owned();
        assert_eq!(self.generation, event.id);
    }

    fn set(&mut self, first: u64, last: u64, sessions: Vec<u64>) {
        if let Some(after) = last.checked_add(1) {
            let before =
                self.runs.range(..=after).next_back().map(|(_, sessions)| sessions.clone());
            self.runs.insert(after, before.unwrap_or_default());
        }
        let inside: Vec<u64> = self.runs.range(first..=last).map(|(first, _)| *first).collect();
        inside.iter().for_each(|first| drop(self.runs.remove(first)));
        self.runs.insert(first, sessions);
    }

    /// Returns the first key and the tasks of each slice.
    fn slices(&self) -> Vec<(String, Vec<String>)> {
        let names = |sessions: &Vec<u64>| sessions.iter().map(|s| self.tasks[s].clone()).collect();
        self.runs.iter().map(|(first, of)| (format!("{first:016x}"), names(of))).collect()
    }
}

/// Returns the same from the command line's output.
fn slices(shown: &Value) -> Vec<(String, Vec<String>)> {
    let name = |replica: &Value| replica["task"].as_str().unwrap().to_owned();
    let slice = |slice: &Value| {
        let replicas = slice["replicas"].as_array().unwrap();
        (slice["slice"].as_str().unwrap()[..16].to_owned(), replicas.iter().map(name).collect())
    };
    shown["slices"].as_array().unwrap().iter().map(slice).collect()
}

const WATCH: &str = "/api/v1/jobs/kv/watch";

#[test]
fn whoever_reads_server_sent_events_knows_what_everybody_knows() {
    let nodes = Nodes::start(3, &[]);
    nodes.make_job();
    // Nodes that follow get the job a moment later.
    for port in &nodes.ports {
        until("the node to know the job", || watched(*port, WATCH));
    }
    let _tasks = [nodes.task("kv-0"), nodes.task("kv-1")];
    let watch = |port: &u16| (Events::open(*port, WATCH, ""), ClientState::default());
    let mut watchers: Vec<(Events, ClientState)> = nodes.ports.iter().map(watch).collect();
    let served = |assignment: &Value| {
        let tasks = slices(assignment).into_iter().flat_map(|(_, tasks)| tasks);
        tasks.collect::<std::collections::BTreeSet<_>>().len() == 2
    };
    until("both tasks to serve", || served(&nodes.assignment()).then_some(()));
    nodes.pin("7700000000000000..777fffffffffffff", "kv-0");
    nodes.pin("7780000000000000..778fffffffffffff", "kv-1");
    let assignment = until("the pins to be in force", || {
        let assignment = nodes.assignment();
        let of = slices(&assignment).into_iter().find(|(first, _)| first == "7780000000000000");
        (of?.1 == ["kv-1"]).then_some(assignment)
    });
    let target = assignment["generation"].as_str().unwrap();
    for (events, known) in &mut watchers {
        while number(&known.generation) < number(target) {
            let event = events.next().expect("the stream goes on");
            known.take(&event);
        }
        // Both must match at the same generation. The watcher may have a newer one already.
        if known.generation == target {
            assert_eq!(known.slices(), slices(&assignment));
        }
        assert!(known.tasks.values().any(|name| name == "kv-1"));
    }

    // A reconnecting client continues where it was, even if its URL names an older generation.
    let port = nodes.ports[0];
    let (_, known) = &mut watchers[1];
    let last = format!("last-event-id: {}\r\n", known.generation);
    let mut events = Events::open(port, "/api/v1/jobs/kv/watch?known=1.1", &last);
    nodes.pin("7790000000000000..779fffffffffffff", "kv-1");
    let event = events.next().unwrap();
    assert_eq!(event.name, "delta", "{event:?}");
    known.take(&event);
    let mut fresh = Events::open(port, "/api/v1/jobs/kv/watch?known=0.900", "");
    assert_eq!(fresh.next().unwrap().name, "full", "what no node knows leads nowhere");

    // The stream sends comments when nothing changes, so that clients know that it is alive.
    until("a comment", || events.line().filter(|line| line.starts_with(':')));
}

/// Returns the status and the error of a refused watch.
fn refusal(port: u16, target: &str, headers: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(local(port)).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    write!(stream, "GET {target} HTTP/1.0\r\nhost: kv\r\n{headers}\r\n").unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    let (head, page) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    let page: Value = serde_json::from_str(page).unwrap_or_else(|error| panic!("{error}: {page}"));
    (status, page["error"].as_str().unwrap().to_owned())
}

/// Returns `Some` if a node knows the job.
fn watched(port: u16, target: &str) -> Option<()> {
    let mut stream = TcpStream::connect(local(port)).unwrap();
    write!(stream, "GET {target} HTTP/1.0\r\nhost: kv\r\n\r\n").unwrap();
    let mut status = String::new();
    BufReader::new(stream).read_line(&mut status).unwrap();
    status.contains(" 200 ").then_some(())
}

fn number(generation: &str) -> u64 {
    generation.split_once('.').map_or(0, |(_, number)| number.parse().unwrap())
}

#[test]
fn a_watch_that_makes_no_sense_is_refused_by_name() {
    let mut nodes = Nodes::start(1, &[]);
    nodes.make_job();
    let long = format!("/api/v1/jobs/{}/watch", "x".repeat(64));
    for (target, headers, status, expected) in [
        (
            "/api/v1/jobs/nope/watch",
            "",
            404,
            "no job nope: `mandoline job list` shows those that are",
        ),
        ("/api/v1/jobs/nope/watch?known=1.7", "", 404, "no job nope"),
        (&long, "", 400, "job: "),
        ("/api/v1/jobs/k%20v/watch", "", 400, "job: "),
        (
            "/api/v1/jobs/kv/watch?known=7",
            "",
            400,
            "known: \"7\" is no generation: give incarnation.number",
        ),
        ("/api/v1/jobs/kv/watch?known=", "", 400, "known: "),
        ("/api/v1/jobs/kv/watch?known=-1.7", "", 400, "known: "),
        ("/api/v1/jobs/kv/watch?known=1.99999999999999999999", "", 400, "known: "),
        ("/api/v1/jobs/kv/watch?known=1.7&known=1.8", "", 400, "known: is given twice"),
        ("/api/v1/jobs/kv/watch?since=1.7", "", 400, "unknown parameter \"since=1.7\""),
        (WATCH, "last-event-id: x\r\n", 400, "last-event-id: \"x\" is no generation"),
    ] {
        let (found, message) = refusal(nodes.ports[0], target, headers);
        assert_eq!(found, status, "{target} {headers}: {message}");
        assert!(message.contains(expected), "{target} {headers}: {message}");
    }
    let post = ask(local(nodes.ports[0]), "POST", WATCH, "").unwrap();
    assert_eq!(post.status, 405);

    // A stopping node ends its streams, so that their clients ask another node.
    let mut events = Events::open(nodes.ports[0], WATCH, "");
    assert_eq!(events.next().unwrap().name, "full");
    nodes.nodes[0].signal(rustix::process::Signal::TERM);
    while events.next().is_some() {}
    assert_eq!(nodes.nodes[0].ended(), Some(0));
}

#[test]
fn a_watch_asks_for_the_cluster_s_token() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    std::fs::write(&file, "0123456789abcdef0123456789abcdef\n").unwrap();
    let more = ["--token-file", file.to_str().unwrap()];
    let nodes = Nodes::start(1, &more);
    let apply = ["job", "apply", "-", "--assigners", &nodes.list];
    assert_success(&run_with(&[&apply[..], &more].concat(), "name: kv\n"));
    let port = nodes.ports[0];
    let (status, message) = refusal(port, WATCH, "");
    assert_eq!(status, 401);
    assert!(message.contains("requires a token"), "{message}");
    let (status, _) = refusal(port, WATCH, "authorization: Bearer 0123456789abcdef\r\n");
    assert_eq!(status, 401);
    let shown = "authorization: Bearer 0123456789abcdef0123456789abcdef\r\n";
    assert_eq!(Events::open(port, WATCH, shown).next().unwrap().name, "full");
}

/// Returns the bytes that the reference implementation's tests hash (`xsum_sanity_check.c`), so
/// that results can be compared.
fn reference_bytes(count: usize) -> Vec<u8> {
    let mut state = 2_654_435_761_u64;
    let step = |_| {
        let byte = (state >> 56) as u8;
        state = state.wrapping_mul(11_400_714_785_074_694_797);
        byte
    };
    (0..count).map(step).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the expected content of `docs/key-vectors.json`.
fn vectors() -> Value {
    let mut keys: Vec<Vec<u8>> = ["", "a", "abc", "user-17", "tenant-7", "Ω/π", "a\0b", "00ff"]
        .iter()
        .map(|text| text.as_bytes().to_vec())
        .collect();
    keys.push(vec![0]);
    keys.push(vec![0xff, 0xfe]);
    // Both sides of each length at which the hash changes its method.
    let lengths = [1, 2, 3, 4, 6, 8, 9, 12, 16, 17, 24, 32, 33, 48, 64, 65, 80, 96, 97, 128, 129];
    let longer = [195, 239, 240, 241, 255, 256, 257, 403, 512, 1_023, 1_024, 1_025, 2_048, 2_240];
    keys.extend(lengths.iter().chain(&longer).map(|count| reference_bytes(*count)));
    let key =
        |key: &Vec<u8>| json!({ "key": hex(key), "slice_key": SliceKey::of(key).to_string() });
    let grouped = [
        ("tenant-7", "user-17"),
        ("tenant-7", "user-18"),
        ("tenant-8", "user-17"),
        ("tenant-7", ""),
        ("", "user-17"),
        ("", ""),
        ("Ω", "π"),
    ];
    let grouped = grouped.map(|(group, member)| {
        let slice_key = SliceKey::grouped(group.as_bytes(), member.as_bytes()).to_string();
        json!({ "group": hex(group.as_bytes()), "member": hex(member.as_bytes()), "slice_key": slice_key })
    });
    // Uses the key recipes of a proxy's file.
    let hash_by_recipe = |recipe: &str, headers: &[(&str, &str)]| {
        let recipe: KeyRecipe = recipe.parse().unwrap();
        let parts = RequestParts { path: "/", query: None, host: None, headers };
        let whole = RequestView { parts, method: "GET", client: None, body: None };
        SliceKey::of(&recipe.key(&whole, &NoJson).unwrap()).to_string()
    };
    let prefixes = [("user-17", 4), ("user-17", 7), ("user-17", 2_048), ("Ω/π", 1)];
    let prefixes = prefixes.map(|(key, bytes)| {
        let slice_key = hash_by_recipe(&format!("prefix(header:k, {bytes}B)"), &[("k", key)]);
        json!({ "key": hex(key.as_bytes()), "bytes": bytes, "slice_key": slice_key })
    });
    let joined = [["a", "bc"], ["ab", "c"], ["tenant-7", "user-17"]].map(|[a, b]| {
        let slice_key = hash_by_recipe("join(header:a, header:b)", &[("a", a), ("b", b)]);
        json!({ "parts": [hex(a.as_bytes()), hex(b.as_bytes())], "slice_key": slice_key })
    });
    json!({
        "about": "where keys land: docs/client-protocols.md#how-a-key-is-hashed",
        "hash": "XXH3-64, seed 0",
        "joined": joined,
        "prefixes": prefixes,
        "keys": keys.iter().map(key).collect::<Vec<_>>(),
        "grouped": grouped,
    })
}

#[test]
fn keys_land_where_the_vectors_say() {
    // From the reference implementation: length, hash.
    for (count, hash) in [
        (0, 0x2D06_8005_38D3_94C2),
        (1, 0xC44B_DFF4_074E_ECDB),
        (6, 0x27B5_6A84_CD2D_7325),
        (12, 0xA713_DAF0_DFBB_77E7),
        (24, 0xA3FE_70BF_9D35_10EB),
        (48, 0x397D_A259_ECBA_1F11),
        (80, 0xBCDE_FBBB_2C47_C90A),
        (195, 0xCD94_217E_E362_EC3A),
        (403, 0xCDEB_804D_65C6_DEA4),
        (512, 0x617E_4959_9013_CB6B),
        (2_048, 0xDD59_E2C3_A5F0_38E0),
        (2_240, 0x6E73_A905_39CF_2948),
    ] {
        assert_eq!(SliceKey::of(&reference_bytes(count)), SliceKey(hash), "{count} bytes");
    }
    let path = repository_path("docs/key-vectors.json");
    let text = format!("{:#}\n", vectors());
    if std::env::var_os("MANDOLINE_WRITE_VECTORS").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let written = std::fs::read_to_string(&path).unwrap();
    assert_eq!(written, text, "MANDOLINE_WRITE_VECTORS=1 writes it anew: keys must never move");
}
