//! Reloads while requests are served: a new configuration applies completely or not at all.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use tokio::task::JoinSet;

use super::harness::{Backend, Fixture, Owners, RawConnection, Setup, config, talk, until, within};
use crate::config::route::{RouteConfig, RouteDestination};
use crate::config::route_table::Match;

const GET: &str = "GET /kv/a HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n";

/// Adds a route to the tasks of `owners`.
pub(super) fn with_route(config: &mut Setup, host: &str, owners: &Owners) {
    config.add_job(owners);
    let job = owners.router().job().clone();
    let matches = Match { host: Some(host.parse().unwrap()), ..Match::default() };
    let to = RouteDestination::Job { job, key: "path:1".parse().unwrap() };
    config.routes.push(RouteConfig::new(matches, to));
}

#[tokio::test]
async fn requests_go_by_host_path_method_and_header_to_the_jobs_of_their_routes() {
    let one = Backend::echo("one").await;
    let two = Backend::echo("two").await;
    let first = Owners::all(one.address).await;
    let second = Owners::none_of("carts");
    second.assign(1, &[(0, 2, two.address)]).await;
    let fixture = Fixture::with(first, |config| with_route(config, "shop.org", &second));
    let response = fixture.talk(GET).await;
    assert!(response.contains("one GET /kv/a"), "{response}");
    let response = fixture.talk(&GET.replace("host: h", "host: Shop.org:80")).await;
    assert!(response.contains("two GET /kv/a"), "{response}");
}

#[tokio::test]
async fn a_request_that_no_route_takes_is_told_so() {
    let one = Backend::echo("one").await;
    let fixture = Fixture::with(Owners::all(one.address).await, |config| {
        config.routes[0].matches = Match {
            path: Some("/kv/*".parse().unwrap()),
            methods: vec![http::Method::GET],
            ..Match::default()
        };
    });
    let response = fixture.talk(&GET.replace("/kv/a", "/other")).await;
    assert!(response.starts_with("HTTP/1.1 404 "), "{response}");
    assert!(
        response.contains("proxy-status: mandoline; error=destination_not_found"),
        "{response}"
    );
    let response = fixture.talk(&GET.replace("GET", "PUT")).await;
    assert!(response.starts_with("HTTP/1.1 405 "), "{response}");
    assert!(response.contains("allow: GET\r\n"), "{response}");
    let response = fixture.talk(&GET.replace("/kv/a", "/kv/%2e%2e/admin")).await;
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
    assert_eq!(fixture.stats().refused, 3);
}

#[tokio::test]
async fn a_hundred_reloads_under_load_cost_no_request() {
    let one = Backend::echo("one").await;
    let two = Backend::echo("two").await;
    let first = Owners::all(one.address).await;
    let second = Owners::none_of("carts");
    second.assign(1, &[(0, 2, two.address)]).await;
    let fixture = Fixture::new(first);
    let plain = config(&fixture.owners, |_| {});
    let mut other = plain.clone();
    other.add_job(&second);
    let RouteDestination::Job { job, .. } = &mut other.routes[0].to else { unreachable!() };
    *job = second.router().job().clone();

    let done = Arc::new(AtomicBool::new(false));
    let served = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for _ in 0..8 {
        let mut connection = fixture.connect().await;
        let done = Arc::clone(&done);
        let served = Arc::clone(&served);
        clients.spawn(async move {
            while !done.load(Relaxed) {
                connection.send("GET /kv/a HTTP/1.1\r\nhost: h\r\n\r\n").await;
                let head = connection.head().await;
                assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
                connection.read_to("[]").await;
                served.fetch_add(1, Relaxed);
            }
        });
    }
    let reloader = fixture.proxy.reloader();
    for n in 0..100 {
        let before = served.load(Relaxed);
        let next = if n % 2 == 0 { other.clone() } else { plain.clone() };
        reloader.reload(next.active()).await;
        let expected = if n % 2 == 0 { "two GET" } else { "one GET" };
        let response = fixture.talk(GET).await;
        assert!(response.contains(expected), "{n}: {response}");
        until("a request after the reload", || served.load(Relaxed) > before).await;
    }
    done.store(true, Relaxed);
    while let Some(client) = within("the clients", clients.join_next()).await {
        client.unwrap();
    }
    let stats = fixture.stats();
    assert_eq!((stats.failed, stats.refused, stats.abandoned), (0, 0, 0));
}

#[tokio::test]
async fn a_request_under_way_ends_by_what_it_began_with() {
    let task = Backend::raw(|stream| async move {
        let mut connection = RawConnection::new(stream);
        connection.head().await;
        connection.send("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nab").await;
        connection.head().await;
    })
    .await;
    let fixture = Fixture::new(Owners::all(task.address).await);
    let mut connection = fixture.connect().await;
    connection.send("GET /kv/a HTTP/1.1\r\nhost: h\r\n\r\n").await;
    connection.read_to("ab").await;
    let next = Owners::none_of("carts");
    let mut other = config(&fixture.owners, |_| {});
    other.add_job(&next);
    other.routes.clear();
    fixture.proxy.reloader().reload(other.active()).await;
    assert_eq!(fixture.stats().in_flight, 1);
    let response = fixture.talk(GET).await;
    assert!(response.starts_with("HTTP/1.1 404 "), "{response}");
}

#[tokio::test]
async fn a_bad_configuration_leaves_the_old_one_in_force() {
    let one = Backend::echo("one").await;
    let fixture = Fixture::with(Owners::all(one.address).await, |config| {
        config.admin = Some("127.0.0.1:0".parse().unwrap());
    });
    let reloader = fixture.proxy.reloader();
    let changed = |change: fn(&mut Setup)| {
        let mut config = config(&fixture.owners, change);
        config.admin = Some("127.0.0.1:0".parse().unwrap());
        config
    };
    for (bad, why) in [
        (
            changed(|config| {
                let same = config.routes[0].clone();
                config.routes.push(same);
            }),
            "routes 1 and 2 both",
        ),
        (changed(|config| config.jobs.clear()), "which is not defined"),
    ] {
        let error = bad.check().unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
    reloader.count_refused();
    let response = fixture.talk(GET).await;
    assert!(response.contains("one GET /kv/a"), "{response}");
    let admin = fixture.proxy.admin_addr().unwrap();
    let metrics = async || {
        let ask = b"GET /metrics HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n";
        talk(admin, ask).await
    };
    let page = metrics().await;
    assert!(page.contains("mandoline_proxy_reloads_refused_total 1"), "{page}");
    assert!(page.contains("mandoline_proxy_reload_last_refused 1"), "{page}");
    reloader.reload(changed(|_| {}).active()).await;
    let page = metrics().await;
    assert!(page.contains("mandoline_proxy_reload_last_refused 0"), "{page}");
}
