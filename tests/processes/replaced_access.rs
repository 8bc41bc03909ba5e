//! All tokens, all certificates and their authority are replaced while requests arrive, and none of
//! the requests fails.

use std::fs;
use std::path::PathBuf;

use mandoline_access::caller_token::TokenDigest;
use mandoline_tests::command::{run, run_with, text};
use mandoline_tests::http::ask;
use mandoline_tests::paths::tls_file;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::Instant;

use crate::callers::{Callers, Outcome, assert_none};

/// Returns the parts of a file by `tls/renewal.sh`: a key, its authority, and the certificates for
/// the key.
pub(crate) fn pem_parts(name: &str) -> Vec<String> {
    let text = fs::read_to_string(tls_file(name)).unwrap();
    // A part has two lines with dashes at their ends.
    let lines: Vec<&str> = text.split_inclusive("-----\n").collect();
    lines.chunks(2).map(<[&str]>::concat).collect()
}

/// The files of each process, as on machines of their own. They change in three steps: add what is
/// new, use it, and remove what is old.
struct Machines {
    dir: tempfile::TempDir,
    old: Vec<String>,
    new: Vec<String>,
}

/// The processes: their kind, and the index of their certificate. The others show a token.
const PROCESSES: [(&str, Option<usize>); 9] = [
    ("node-0", Some(2)),
    ("node-1", Some(2)),
    ("node-2", Some(2)),
    ("owners-0", Some(3)),
    ("owners-1", Some(3)),
    ("proxy", Some(4)),
    ("visits-0", None),
    ("visits-1", None),
    ("ann", None),
];

impl Machines {
    fn new() -> Self {
        let old = pem_parts("old.pem");
        let new = pem_parts("new.pem");
        let machines = Self { dir: tempfile::tempdir().unwrap(), old, new };
        for (process, _) in PROCESSES {
            fs::create_dir(machines.dir.path().join(process)).unwrap();
        }
        machines.step(0, |_| ());
        machines
    }

    fn file(&self, process: &str, name: &str) -> String {
        self.dir.path().join(process).join(name).to_str().unwrap().to_owned()
    }

    /// Writes the files of a step for one process after another, and calls `wait_for` after each.
    fn step(&self, step: usize, wait_for: impl Fn(&str)) {
        let known = match step {
            0 => vec![&self.old],
            3 => vec![&self.new],
            _ => vec![&self.old, &self.new],
        };
        let authorities: String = known.iter().map(|parts| &*parts[1]).collect();
        // The keys are random, so they are good for tokens.
        let token = |parts: &[String], caller: &str| {
            TokenDigest::of(format!("{caller}{}", parts[0]).as_bytes()).to_string()
        };
        let digests = |caller: &str| {
            let digest = |parts: &&Vec<String>| TokenDigest::of(token(parts, caller).as_bytes());
            known.iter().map(|parts| digest(parts).to_string()).collect::<Vec<_>>().join(", ")
        };
        let access = format!(
            "callers:\n  nodes: {{certificates: localhost, may: peer}}\n  \
             owners: {{certificates: 'spiffe://example.org/owners', may: serve owners}}\n  \
             proxies: {{certificates: 'spiffe://example.org/proxy', may: proxy}}\n  \
             visits: {{tokens: [{}], may: serve visits}}\n  ann: {{tokens: [{}], may: admin}}\n",
            digests("visits"),
            digests("ann")
        );
        let own = if step < 2 { &self.old } else { &self.new };
        for (process, certificate) in PROCESSES {
            let write = |name, text: &str| fs::write(self.file(process, name), text).unwrap();
            write("ca", &authorities);
            match certificate {
                Some(index) => {
                    write("certificate", &own[index]);
                    write("key", &own[0]);
                }
                None => write("token", &token(own, process.split('-').next().unwrap())),
            }
            if process.starts_with("node") {
                write("access.yaml", &access);
            }
            wait_for(process);
        }
    }

    /// Returns the options for the files of a process.
    fn access(&self, process: &str) -> Vec<String> {
        let known = PROCESSES.iter().find(|(name, _)| *name == process).unwrap();
        let files: &[(&str, &str)] = match known.1 {
            Some(_) => &[("--tls-cert", "certificate"), ("--tls-key", "key")],
            None => &[("--token-file", "token")],
        };
        let node = process.starts_with("node").then_some(("--access-file", "access.yaml"));
        let all = [("--tls-ca", "ca")].into_iter().chain(files.iter().copied()).chain(node);
        all.flat_map(|(option, name)| [option.to_owned(), self.file(process, name)]).collect()
    }

    fn args(&self, process: &str, args: &[&str]) -> Vec<String> {
        args.iter().map(|arg| (*arg).to_owned()).chain(self.access(process)).collect()
    }

    fn start(&self, process: &str, args: &[&str]) -> Process {
        let args = self.args(process, args);
        Process::start(&args.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Returns the output of a command of ann, if it succeeds.
    fn ask(&self, args: &[&str], input: &str) -> Option<String> {
        let args = self.args("ann", args);
        let output = run_with(&args.iter().map(String::as_str).collect::<Vec<_>>(), input);
        output.status.success().then(|| text(&output.stdout))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_and_certificates_are_replaced_and_nothing_fails() {
    let machines = Machines::new();
    let old =
        [("ann", "token"), ("proxy", "certificate"), ("proxy", "key")].map(|(process, name)| {
            let copy = machines.file(process, &format!("old-{name}"));
            fs::copy(machines.file(process, name), &copy).unwrap();
            copy
        });
    let ports = free_ports(8);
    let at = |index: usize| local(ports[index]).to_string();
    let members: Vec<String> =
        (0..3).map(|node| format!("{}/{}", at(2 * node), ports[2 * node + 1])).collect();
    let members = members.join(",");
    let assigners = [at(0), at(2), at(4)].join(",");
    let start_node = |node: usize| {
        let name = format!("node-{node}");
        let listen = at(2 * node);
        let peer = at(2 * node + 1);
        let data = machines.file(&name, "data");
        let args = ["assigner", "--peers", &members, "--listen", &listen, "--peer-listen", &peer];
        machines.start(&name, &[&args[..], &["--data-dir", &data]].concat())
    };
    let all_agree = |what: &str| {
        until(what, || {
            (0..3)
                .all(|node| {
                    let status =
                        machines.ask(&["status", "--json", "--assigners", &at(2 * node)], "");
                    let status = status.and_then(|text| serde_json::from_str::<Value>(&text).ok());
                    status.is_some_and(|status| {
                        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
                        let is_there =
                            |node: &Value| node["voter"] == true && node["reachable"] == true;
                        status["leader"].is_u64() && nodes.len() == 3 && nodes.iter().all(is_there)
                    })
                })
                .then_some(())
        });
    };
    let mut nodes: Vec<Process> = (0..3).map(start_node).collect();
    all_agree("the nodes to agree");
    for spec in ["{name: owners, consistency: exclusive}", "{name: visits}"] {
        let apply = ["job", "apply", "-", "--assigners", &assigners];
        until("a job", || machines.ask(&apply, spec));
    }
    let start_task = |name: &str| {
        let (job, _) = name.split_once('-').unwrap();
        let args = ["demo", "task", "--job", job, "--name", name, "--listen", "127.0.0.1:0"];
        machines.start(name, &[&args[..], &["--assigners", &assigners]].concat())
    };
    let _tasks = ["owners-0", "owners-1", "visits-0", "visits-1"].map(start_task);
    let routes = PathBuf::from(machines.file("proxy", "proxy.yaml"));
    let both = "routes:\n  - {job: visits, key: 'path:1'}\n  - {job: owners, key: 'path:1', methods: [PUT], idempotent_methods: [PUT]}\n";
    fs::write(&routes, both).unwrap();
    let args = ["proxy", "--config", routes.to_str().unwrap(), "--assigners", &assigners];
    let more = ["--listen", &at(6), "--admin", &at(7), "--workers", "1"];
    let _proxy = machines.start("proxy", &[&args[..], &more].concat());
    let served = |method| {
        let response = ask(local(ports[6]), method, "/kv/a", "1");
        response.filter(|response| matches!(response.status, 204 | 404))
    };
    until("both jobs to be served", || served("PUT").and_then(|_| served("GET")));

    let began = Instant::now();
    let callers = [60, 61].map(|keys| Callers::start(local(ports[6]), keys));
    // How often each node has read certificates or authorities, and access files.
    for (step, certificates, files) in [(1, 1, 1), (2, 2, 1), (3, 3, 2)] {
        machines.step(step, |process| {
            // Only nodes say when they have read their files.
            let Some(index) = process.strip_prefix("node-") else { return };
            let node = &nodes[index.parse::<usize>().unwrap()];
            until(&format!("{process} to follow step {step}"), || {
                let log = node.stderr();
                let count = |line| log.matches(line).count();
                let has_followed = count("Using the renewed certificate") >= certificates
                    && count("Using the changed access file") >= files;
                has_followed.then_some(())
            });
        });
    }
    // Each connection opens anew, with what the files have by now.
    for (index, node) in nodes.iter_mut().enumerate() {
        node.signal(Signal::TERM);
        assert_eq!(node.ended(), Some(0), "{}", node.stderr());
        *node = start_node(index);
        all_agree("the restarted node to be back");
    }
    let took = began.elapsed().as_secs_f64();
    let mut outcomes = vec![];
    for callers in callers {
        outcomes.extend(callers.stop().await);
    }
    println!("{} requests within {took:.0} s", outcomes.len());
    let is_served = |outcome: &&Outcome| {
        outcome.response.as_ref().is_ok_and(|response| matches!(response.status, 200 | 204 | 404))
    };
    assert_none("requests failed", outcomes.iter().filter(|outcome| !is_served(outcome)));

    // The old token and the old certificate are refused.
    let ca = machines.file("ann", "ca");
    let refused = |how: &[&str]| {
        text(&run(&[&["status", "--assigners", &at(0), "--tls-ca", &ca], how].concat()).stderr)
    };
    let [token, certificate, key] = old;
    let by_token = refused(&["--token-file", &token]);
    assert!(by_token.contains("the token is not this cluster's"), "{by_token}");
    let by_certificate = refused(&["--tls-cert", &certificate, "--tls-key", &key]);
    assert!(by_certificate.contains("from another authority"), "{by_certificate}");
}
