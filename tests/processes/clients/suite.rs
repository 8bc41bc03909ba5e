//! Plays the recordings of `bindings/suite` to each client.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};

use axum::response::Response;
use mandoline_tests::paths::repository_path;
use mandoline_tests::wait::{TEST_TIMEOUT, until};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::clients::driver::{Driver, RUST, other_drivers};
use crate::clients::event::Event;
use crate::clients::peers::{Peer, TaskRequest, Watch};

const TASKS: [&str; 3] = ["a", "b", "c"];

struct Player {
    driver: Driver,
    sources: Vec<Peer>,
    tasks: HashMap<&'static str, Peer>,
    watches: Receiver<Watch>,
    requests: Receiver<TaskRequest>,
    /// The client's watch, unless the recording has ended it.
    watch: Option<Watch>,
    last_source: Option<SocketAddr>,
    /// The events since the last step `watch`.
    events: Vec<Event>,
    is_exclusive: bool,
    request: Option<TaskRequest>,
}

impl Player {
    fn start(runtime: &Runtime, driver: &str) -> Self {
        let (to_watches, watches) = channel();
        let (to_requests, requests) = channel();
        let source = |_| runtime.block_on(Peer::source(to_watches.clone()));
        let sources: Vec<Peer> = (0..2).map(source).collect();
        let tasks =
            TASKS.map(|name| (name, runtime.block_on(Peer::task(name, to_requests.clone()))));
        let list = format!("{},{}", sources[0].address, sources[1].address);
        Self {
            driver: Driver::start(driver, &list),
            sources,
            tasks: tasks.into(),
            watches,
            requests,
            watch: None,
            last_source: None,
            events: Vec::new(),
            is_exclusive: false,
            request: None,
        }
    }

    fn play(&mut self, recording: &str) {
        // An indented line continues its step.
        let mut recording = recording.replace("\n  ", "\t");
        for (name, task) in &self.tasks {
            recording = recording.replace(&format!("${name}"), &task.address.to_string());
        }
        for step in recording.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            // After a failure, the last line shows the step.
            println!("  {step:.60}");
            let (verb, rest) = step.split_once(' ').unwrap_or((step, ""));
            self.step(verb, &rest.replace('\t', "\n"));
        }
        assert!(self.requests.try_recv().is_err(), "the client sent one request too many");
    }

    fn step(&mut self, verb: &str, rest: &str) {
        match verb {
            ">" => self.driver.tell(rest),
            "<" => {
                let answer = self.wait("an answer", |it| it.driver.answers.try_recv().ok());
                assert_eq!(if answer.starts_with("error ") { "error" } else { &answer }, rest);
            }
            "await" => self.wait(rest, |it| (it.driver.ask("generation") == rest).then_some(())),
            "watch" => self.expect_watch(rest),
            "full" | "delta" => self.send(verb, rest),
            "gone" => {
                self.send(verb, r#"{"job":"kv"}"#);
                self.watch = None;
            }
            "lose" => {
                self.sources.retain(|source| Some(source.address) != self.last_source);
                self.watch = None;
            }
            "request" => {
                let request = self.wait("a request", |it| it.requests.try_recv().ok());
                assert_eq!(format!("{} {}", request.task, request.method), rest);
                self.request = Some(request);
            }
            "respond" => self.respond(rest),
            "break" => self.request = None,
            "crash" => {
                let task = self.request.as_ref().expect("a request waits").task;
                self.tasks.remove(task);
            }
            _ => panic!("unknown step {verb:?}"),
        }
    }

    fn expect_watch(&mut self, expected: &str) {
        let watch = self.watches.recv_timeout(TEST_TIMEOUT).expect("the client opens a watch");
        let known = expected.trim_end_matches(" elsewhere");
        assert_eq!(watch.known.map_or_else(|| "none".to_owned(), |it| it.to_string()), known);
        let is_same_source = self.last_source == Some(watch.source);
        assert!(known == expected || !is_same_source, "the client asks the same source");
        self.events.clear();
        self.follow(watch);
    }

    fn follow(&mut self, watch: Watch) {
        self.events.iter().for_each(|event| drop(watch.events.send(event.clone())));
        self.last_source = Some(watch.source);
        self.watch = Some(watch);
    }

    fn send(&mut self, name: &str, data: &str) {
        self.is_exclusive |= data.contains(r#""exclusive":true"#);
        let event = Event::new(name, data, self.is_exclusive);
        drop(self.watch.as_ref().expect("a watch is open").events.send(event.clone()));
        self.events.push(event);
    }

    fn respond(&mut self, response: &str) {
        let request = self.request.take().expect("a request waits");
        let mut words = response.split(' ');
        let mut response = Response::builder().status(words.next().unwrap());
        for (name, value) in words.map(|header| header.split_once('=').unwrap()) {
            response = response.header(name, value);
        }
        drop(request.response.send(response.body(request.task.into()).unwrap()));
    }

    /// Waits for something. On a busy machine, the client may take its source for late and ask the
    /// other one. That one sends the same events.
    fn wait<T>(&mut self, what: &str, mut poll: impl FnMut(&mut Self) -> Option<T>) -> T {
        until(what, || {
            if self.watch.is_some()
                && let Ok(watch) = self.watches.try_recv()
            {
                self.follow(watch);
            }
            poll(self)
        })
    }
}

/// Returns the key vectors as a recording.
fn hashes(vectors: &Path) -> String {
    let vectors: Value = serde_json::from_slice(&std::fs::read(vectors).unwrap()).unwrap();
    let mut recording = Vec::new();
    for (kind, command, fields) in
        [("keys", "hash", &["key"][..]), ("grouped", "group", &["group", "member"])]
    {
        for vector in vectors[kind].as_array().unwrap() {
            let hex = |field: &str| vector[field].as_str().filter(|it| !it.is_empty());
            let keys: Vec<&str> = fields.iter().map(|field| hex(field).unwrap_or("-")).collect();
            let hash = hex("slice_key").unwrap();
            recording.push(format!("> {command} {}\n< {hash}", keys.join(" ")));
        }
    }
    recording.join("\n")
}

#[test]
fn the_rust_client_follows_the_recordings() {
    check(RUST);
}

#[test]
#[ignore = "needs the drivers of other languages"]
fn other_clients_follow_the_recordings() {
    for driver in other_drivers() {
        check(&driver);
    }
}

fn check(driver: &str) {
    let files = std::fs::read_dir(repository_path("bindings/suite")).unwrap();
    let read = |path: PathBuf| (std::fs::read_to_string(&path).unwrap(), path);
    let mut recordings: Vec<_> = files.map(|file| read(file.unwrap().path())).collect();
    let vectors = repository_path("docs/key-vectors.json");
    recordings.push((hashes(&vectors), vectors));
    let runtime = Runtime::new().unwrap();
    for (recording, path) in &recordings {
        println!("{driver}: {}", path.file_name().unwrap().display());
        Player::start(&runtime, driver).play(recording);
    }
}
