//! A distributor alone: callers get from it everything that they would get from an assigner. They
//! continue with it when all assigners are dead.

use mandoline::{Clerk, Generation};
use mandoline_tests::cluster::{Cluster, address};
use mandoline_tests::command::assert_fails;
use mandoline_tests::http::{HttpResponse, ask, until_ready};
use mandoline_tests::paths::program;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};

use crate::callers::{at_rest, bytes_of, kv};
use crate::sse_and_key_vectors::{Event, Events};

fn start(upstream: &str, listen: &str, cache: &str) -> Process {
    let mut process = Process::start(&[
        "distributor",
        "--job",
        "kv",
        "--upstream",
        upstream,
        "--listen",
        listen,
        "--cache-dir",
        cache,
    ]);
    process.line("distributor: serving kv");
    process
}

async fn knows(clerk: &Clerk, what: &str) {
    let ready = tokio::time::timeout(TEST_TIMEOUT, clerk.ready()).await;
    ready.unwrap_or_else(|_| panic!("{what} knows nothing: {:?}", clerk.state()));
    for key in 0..60 {
        let target = clerk.route(&bytes_of(key));
        assert!(target.is_ok(), "{what}, key {key}: {:?}", target.err());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_go_by_a_distributor_when_all_assigners_are_dead() {
    let mut cluster = Cluster::start(program(), 1).await.unwrap();
    let upstream = cluster.addresses()[0].to_string();
    let cache = cluster.dir().join("cache").display().to_string();
    let [at_first, at_second, at_third, admin] = <[u16; 4]>::try_from(free_ports(4)).unwrap();
    let address_of = |port: u16| local(port).to_string();
    let first = start(&upstream, &address_of(at_first), &cache);
    says_that_there_is_no_job(at_first);

    cluster.apply(&kv(), TEST_TIMEOUT).await.unwrap();
    let _tasks = [cluster.start_task("kv-0").unwrap(), cluster.start_task("kv-1").unwrap()];
    cluster.served("kv", 2, TEST_TIMEOUT).await.unwrap();
    until_ready(local(at_first));
    // A second distributor follows the first one.
    let second_cache = cluster.dir().join("second").display().to_string();
    let _second = start(&address_of(at_first), &address_of(at_second), &second_cache);
    let above = clerk(at_first);
    let below = clerk(at_second);
    knows(&above, "a clerk of the first tier").await;
    knows(&below, "a clerk of the second tier").await;
    let generation = at_rest(&above, 2).await;
    below.wait_for(generation, TEST_TIMEOUT).await.unwrap();
    shows_watchers_and_events(at_first, generation);

    cluster.kill_nodes();
    let event = first_event(at_second);
    assert_eq!((event.name.as_str(), event.id), ("full", generation.to_string()));
    knows(&clerk(at_first), "a clerk that comes now").await;
    knows(&clerk(at_second), "a clerk of the second tier that comes now").await;
    // This also works after a restart, from the cache that it writes once a second.
    until_cached(&cache, generation, at_third);
    drop(first);
    let _restarted = start(&upstream, &address_of(at_third), &cache);
    knows(&clerk(at_third), "a clerk of a distributor that began anew").await;
    let stale = page(at_third, "/readyz");
    assert_eq!(stale.status, 200, "it can tell: {stale:?}");
    assert!(stale.body.contains("without updates for"), "{stale:?}");
    // A proxy that knows nobody else can use it like an assigner.
    let args = ["proxy", "--listen", "127.0.0.1:0", "--admin", &address_of(admin)];
    let _proxy = Process::start(&[&args[..], &["--assigners", &address_of(at_third)]].concat());
    until_ready(local(admin));
}

fn page(port: u16, path: &str) -> HttpResponse {
    ask(local(port), "GET", path, "").unwrap()
}

fn clerk(port: u16) -> Clerk {
    Clerk::builder("kv").sources([address(local(port))]).start().unwrap()
}

fn first_event(port: u16) -> Event {
    Events::open(port, "/api/v1/jobs/kv/watch", "").next().unwrap()
}

fn says_that_there_is_no_job(port: u16) {
    assert_eq!(page(port, "/livez").status, 200);
    let early = page(port, "/readyz");
    assert_eq!(early.status, 503, "nobody has made the job: {early:?}");
    assert!(early.body.contains("[failed] kv: no assignment yet"), "{early:?}");
}

fn shows_watchers_and_events(port: u16, generation: Generation) {
    // The clerk at the first distributor watches the job. The second distributor watches the job,
    // the flags and the documents.
    let metrics = page(port, "/metrics").body;
    assert!(metrics.contains("mandoline_distributor_watchers 4"), "{metrics}");
    let known = format!("mandoline_distributor_job_generation{{job=\"kv\"}} {}", generation.number);
    assert!(metrics.contains(&known), "{metrics}");
    // A distributor also sends server-sent events. It does not call a job missing if it has not
    // heard of it yet.
    assert_eq!(first_event(port).name, "full");
    let unheard = page(port, "/api/v1/jobs/nope/watch");
    assert_eq!(unheard.status, 503, "{unheard:?}");
    assert!(unheard.body.contains("nothing was heard of a job nope here"), "{unheard:?}");
}

/// Waits until the last assignment is on disk. A clerk reads it there, since nobody serves at
/// `port`.
fn until_cached(cache: &str, generation: Generation, port: u16) {
    let written = format!("{cache}/kv.assignment");
    let copy = format!("{cache}/copy");
    until("the last assignment to be on disk", || {
        std::fs::copy(&written, &copy).ok()?;
        let builder = Clerk::builder("kv").sources([address(local(port))]);
        let known = builder.cache(&copy).start().unwrap().assignment()?;
        (known.generation == generation).then_some(())
    });
}

#[test]
fn what_a_distributor_cannot_do_is_refused() {
    for (args, expected) in [
        (&[][..], "the distributor has no job to serve"),
        (&["--job", "kv", "--upstream", "here"], "\"here\" is no address: give host:port"),
        (
            &["--job", "kv", "--listen", "0.0.0.0:0"],
            "the distributor's address is open to strangers",
        ),
        (
            &["--job", "kv", "--cache-dir", "/dev/null/x"],
            "cannot create the cache directory /dev/null/x",
        ),
    ] {
        assert_fails(&[&["distributor"], args].concat(), 2, expected);
    }
}
