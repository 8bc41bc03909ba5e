//! Requests through gateways of other regions: the headers at each hop, loops and failures.

use std::net::SocketAddr;
use std::time::Duration;

use mandoline::gateways::Gateways;
use mandoline_core::model::key_hash::SliceKey;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::harness::{Backend, Fixture, Owners, Setup, key_at};
use super::tunnels;

/// Returns a request for a key in the lower or upper half of the key space.
fn get(upper: bool, fields: &str) -> String {
    let mut keys = (0..).map(|n| format!("key-{n}"));
    let key = keys.find(|key| (SliceKey::of(key.as_bytes()).0 >= 1 << 63) == upper).unwrap();
    format!("GET /kv/{key} HTTP/1.1\r\nhost: a\r\n{fields}connection: close\r\n\r\n")
}

fn gateways(home: &str, beyond: &[(&str, SocketAddr)]) -> Option<Gateways> {
    let beyond = beyond.iter().map(|(region, at)| format!("{region}={at}").parse().unwrap());
    Some(Gateways::new(home.parse().unwrap(), beyond).unwrap())
}

/// Creates a proxy whose lower half of the keys is in `eu` and whose upper half is in `us`.
async fn fixture(
    number: u64,
    (eu, us): (SocketAddr, SocketAddr),
    change: impl FnOnce(&mut Setup),
) -> Fixture {
    let fixture = Fixture::with(Owners::none(), change);
    fixture.owners.assign_in_regions(number, &[(0, 1, eu, "eu"), (1 << 63, 2, us, "us")]).await;
    fixture
}

#[tokio::test]
async fn what_lives_beyond_goes_by_its_gateway_and_from_there_to_its_task() {
    let eu = Backend::echo("eu").await;
    let us = Backend::echo("us").await;
    let far = fixture(1, (eu.address, us.address), |config| {
        config.id = "us".parse().unwrap();
        config.services.gateways = gateways("us", &[("eu", "127.0.0.1:1".parse().unwrap())]);
    })
    .await;
    let at = far.proxy.local_addr();
    let near = fixture(1, (eu.address, us.address), |config| {
        config.id = "eu".parse().unwrap();
        config.services.gateways = gateways("eu", &[("us", at)]);
    })
    .await;
    let at_home = near.talk(&get(false, "")).await;
    assert!(at_home.contains("\r\n\r\neu GET ") && !at_home.contains("mandoline-us"), "{at_home}");
    assert!(!at_home.contains("mandoline-hops"), "it went straight: {at_home}");
    let beyond = near.talk(&get(true, "")).await;
    let (head, seen) = beyond.split_once("\r\n\r\n").unwrap();
    assert!(seen.starts_with("us GET "), "{beyond}");
    // Each hop adds itself to `Via`, in both directions.
    let via = |text: &str| -> Vec<String> {
        let lines = text.lines().filter_map(|line| line.strip_prefix("via: "));
        lines.map(str::to_owned).collect()
    };
    assert_eq!(via(seen), ["1.1 mandoline-eu", "1.1 mandoline-us"]);
    assert_eq!(via(head), ["1.1 mandoline-us", "1.1 mandoline-eu"]);
    assert!(seen.contains("mandoline-hops: 0"), "the task is the last stop: {seen}");
    let stats = near.stats();
    assert_eq!((stats.tasks.len(), stats.gateways.gateways[0].1.sent), (1, 1), "{stats:?}");
    assert_eq!((stats.answered, stats.retried, stats.gateways.lost), (2, 0, 0));
    assert_eq!(far.stats().tasks.len(), 1);
}

#[tokio::test]
async fn a_region_without_a_gateway_is_reached_straight() {
    let eu = Backend::echo("eu").await;
    let us = Backend::echo("us").await;
    let fixture = fixture(1, (eu.address, us.address), |config| {
        config.services.gateways = gateways("eu", &[("ap", "127.0.0.1:1".parse().unwrap())]);
    })
    .await;
    assert!(fixture.talk(&get(true, "")).await.contains("\r\n\r\nus GET "));
    // An unused hop count is not forwarded to the task.
    let response = fixture.talk(&get(true, "mandoline-hops: 1\r\n")).await;
    assert!(response.contains("mandoline-hops: 0"), "{response}");
}

#[tokio::test]
async fn of_several_gateways_one_that_answers_is_found() {
    let eu = Backend::echo("eu").await;
    let us = Backend::echo("us").await;
    let unused_address = Backend::unused_address().await;
    let fixture = fixture(1, (eu.address, us.address), |config| {
        config.services.gateways = gateways("eu", &[("us", unused_address), ("us", us.address)]);
    })
    .await;
    for _ in 0..10 {
        for number in 0..10 {
            let request = get(true, "").replace("/kv/", &format!("/kv/{number}"));
            let upper =
                SliceKey::of(request.split(['/', ' ']).nth(3).unwrap().as_bytes()).0 >= 1 << 63;
            let response = fixture.talk(&request).await;
            assert!(
                response.contains(if upper { "\r\n\r\nus " } else { "\r\n\r\neu " }),
                "{response}"
            );
        }
    }
    let stats = fixture.stats();
    assert_eq!((stats.failed, stats.gateways.lost), (0, 0));
    let failed: Vec<u64> = stats.gateways.gateways.iter().map(|(_, link)| link.failed).collect();
    let sent: Vec<u64> = stats.gateways.gateways.iter().map(|(_, link)| link.sent).collect();
    assert!(failed.contains(&0) && failed.iter().all(|failed| *failed < 10), "{failed:?}");
    assert_eq!(failed.iter().sum::<u64>(), sent.iter().min().copied().unwrap(), "{sent:?}");
}

#[tokio::test]
async fn a_lost_link_takes_only_the_keys_beyond_it() {
    let eu = Backend::echo("eu").await;
    let unused_address = Backend::unused_address().await;
    for unreachable in [unused_address.to_string(), "gateway.invalid:80".to_owned()] {
        let gateway = format!("us={unreachable}").parse().unwrap();
        // The task in the other region would answer, but it must not be asked.
        let fixture = fixture(1, (eu.address, eu.address), |config| {
            config.services.gateways =
                Some(Gateways::insecure("eu".parse().unwrap(), [gateway]).unwrap());
        })
        .await;
        for _ in 0..3 {
            let response = fixture.talk(&get(true, "")).await;
            assert!(response.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{response}");
            let status = "\r\nproxy-status: mandoline; error=destination_unavailable; details=\"region us\"\r\n";
            assert!(
                response.contains(status) && response.contains("\r\nretry-after: 1\r\n"),
                "{response}"
            );
            assert!(
                response.contains("mandoline: region us, where this key lives, cannot be"),
                "{response}"
            );
            assert!(fixture.talk(&get(false, "")).await.starts_with("HTTP/1.1 200"));
        }
        let stats = fixture.stats();
        assert_eq!((stats.gateways.lost, stats.answered, stats.failed), (3, 3, 3));
    }
}

#[tokio::test]
async fn where_packets_vanish_one_request_finds_out_and_the_others_are_told() {
    const SOON: Duration = Duration::from_millis(200);
    let eu = Backend::echo("eu").await;
    // Nobody accepts connections here. Once the queue is full, the kernel drops packets, as on a
    // broken link.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let hole = socket.listen(1).unwrap();
    let at = hole.local_addr().unwrap();
    let mut queue = vec![];
    while let Ok(stream) = timeout(SOON, TcpStream::connect(at)).await {
        queue.push(stream.unwrap());
    }
    let fixture = fixture(1, (eu.address, eu.address), |config| {
        config.services.gateways = gateways("eu", &[("us", at)]);
        config.timeouts.connect = SOON;
    })
    .await;
    let request = get(true, "");
    let all = (0..20).map(|_| fixture.talk(&request));
    for response in futures_util::future::join_all(all).await {
        assert!(
            response.starts_with("HTTP/1.1 503") && response.contains("region us"),
            "{response}"
        );
    }
    // Requests from before the first failure have not waited longer than the first one.
    for _ in 0..20 {
        assert!(fixture.talk(&request).await.starts_with("HTTP/1.1 503"));
    }
    let stats = fixture.stats();
    assert_eq!(stats.gateways.lost, 40);
    assert!(stats.gateways.gateways[0].1.sent < 40, "some were told at once: {stats:?}");
    assert!(fixture.talk(&get(false, "")).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn of_several_replicas_one_at_home_serves_and_one_far_away_if_that_is_gone() {
    let eu = Backend::echo("eu").await;
    let us = Backend::echo("us").await;
    let fixture = Fixture::with(Owners::none(), |config| {
        config.services.gateways = gateways("eu", &[("us", us.address)]);
    });
    fixture.owners.replicate_on(1, &[(1, us.address, "us"), (2, eu.address, "eu")]).await;
    for _ in 0..10 {
        assert!(fixture.talk(&get(true, "")).await.contains("\r\n\r\neu GET "));
    }
    let unused_address = Backend::unused_address().await;
    fixture.owners.replicate_on(2, &[(1, us.address, "us"), (3, unused_address, "eu")]).await;
    for _ in 0..10 {
        assert!(fixture.talk(&get(true, "")).await.contains("\r\n\r\nus GET "));
    }
    let stats = fixture.stats();
    assert_eq!((stats.failed, stats.gateways.gateways[0].1.sent), (0, 10));
}

#[tokio::test]
async fn what_crossed_once_is_not_sent_across_again() {
    let eu = Backend::echo("eu").await;
    let us = Backend::echo("us").await;
    let fixture = fixture(7, (eu.address, us.address), |config| {
        config.services.gateways = gateways("eu", &[("us", us.address)]);
    })
    .await;
    for hops in ["1", "0", "many"] {
        let response = fixture.talk(&get(true, &format!("mandoline-hops: {hops}\r\n"))).await;
        assert!(response.starts_with("HTTP/1.1 421 Misdirected Request\r\n"), "{hops}: {response}");
        assert!(response.contains("\r\nmandoline-generation: 1.7\r\n"), "{hops}: {response}");
    }
    assert!(fixture.talk(&get(true, "mandoline-hops: 2\r\n")).await.starts_with("HTTP/1.1 200"));
    assert!(fixture.talk(&get(false, "mandoline-hops: 1\r\n")).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_gateway_that_leads_back_is_named() {
    let eu = Backend::echo("eu").await;
    let us = Backend::echo("us").await;
    // The gateway is another proxy of the same region, which would use a gateway too.
    let tasks = (eu.address, us.address);
    let other = fixture(1, tasks, |config| {
        config.id = "other".parse().unwrap();
        config.services.gateways = gateways("eu", &[("us", us.address)]);
    })
    .await;
    let at = other.proxy.local_addr();
    let near =
        fixture(1, tasks, |config| config.services.gateways = gateways("eu", &[("us", at)])).await;
    let response = near.talk(&get(true, "")).await;
    assert!(response.starts_with("HTTP/1.1 502 Bad Gateway\r\n"), "{response}");
    assert!(
        response.contains("\r\nproxy-status: mandoline; error=proxy_loop_detected\r\n"),
        "{response}"
    );
    // Internal addresses are for operators, not for clients.
    assert!(response.contains("the proxy's log says why"), "{response}");
    assert!(!response.contains(&at.to_string()), "{response}");
    // The gateway's address leads to the proxy itself.
    let free = Backend::unused_address().await;
    let own = fixture(1, tasks, |config| {
        config.listeners = vec![free.into()];
        config.services.gateways = gateways("eu", &[("us", free)]);
    })
    .await;
    let response = own.talk(&get(true, "")).await;
    assert!(response.starts_with("HTTP/1.1 508 Loop Detected\r\n"), "{response}");
}

#[tokio::test]
async fn who_lags_or_is_ahead_is_asked_again_once_both_know_the_same() {
    let eu = Backend::echo("eu").await;
    let us = Backend::echo("us").await;
    let tasks = (eu.address, us.address);
    let far = fixture(1, tasks, |config| {
        config.services.gateways = gateways("us", &[("eu", "127.0.0.1:1".parse().unwrap())]);
    })
    .await;
    let at = far.proxy.local_addr();
    let near = fixture(2, tasks, |config| {
        config.id = "near".parse().unwrap();
        config.services.gateways = gateways("eu", &[("us", at)]);
    })
    .await;
    // All keys have moved to the other region, which does not know it yet.
    near.owners.assign_in_regions(3, &[(0, 2, us.address, "us")]).await;
    let request = get(false, "");
    let (response, ()) = tokio::join!(near.talk(&request), async {
        far.owners.assign_in_regions(3, &[(0, 2, us.address, "us")]).await;
    });
    assert!(response.contains("\r\n\r\nus GET "), "{response}");
    // The keys have moved back, which the near proxy does not know yet.
    far.owners.assign_in_regions(4, &[(0, 1, eu.address, "eu")]).await;
    let (response, ()) = tokio::join!(near.talk(&request), async {
        near.owners.assign_in_regions(4, &[(0, 1, eu.address, "eu")]).await;
    });
    assert!(response.contains("\r\n\r\neu GET "), "{response}");
}

#[tokio::test]
async fn a_group_of_keys_lies_together() {
    let low = Backend::echo("low").await;
    let high = Backend::echo("high").await;
    let fixture = Fixture::with(Owners::none(), |config| key_at(config, "path:0/path:1"));
    let group = SliceKey::grouped(b"eu", b"").0 & !0xFFFF_FFFF;
    let runs = [(0, 1, low.address), (group, 2, high.address), (group + (1 << 32), 1, low.address)];
    fixture.owners.assign(1, &runs).await;
    for (path, task) in [("/eu/ann", "high"), ("/eu/bob", "high"), ("/us/ann", "low")] {
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
        let response = fixture.talk(&request).await;
        assert!(response.contains(&format!("\r\n\r\n{task} GET ")), "{path}: {response}");
    }
}

#[tokio::test]
async fn a_tunnel_goes_by_a_gateway_and_the_client_is_known_beyond() {
    let eu = Backend::echo("eu").await;
    let us = tunnels::echo().await;
    let far = fixture(1, (eu.address, us.address), |config| {
        config.id = "us".parse().unwrap();
        config.services.gateways = gateways("us", &[("eu", "127.0.0.1:1".parse().unwrap())]);
    })
    .await;
    let at = far.proxy.local_addr();
    let near = fixture(1, (eu.address, us.address), |config| {
        config.id = "eu".parse().unwrap();
        config.services.gateways = gateways("eu", &[("us", at)]);
    })
    .await;
    let mut connection = near.connect().await;
    let (line, _) =
        get(true, "").split_once('\n').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
    connection.send(tunnels::ASK.replace("GET /kv/a HTTP/1.1\r", &line)).await;
    assert!(connection.head().await.starts_with("HTTP/1.1 101 "));
    tunnels::assert_echo(&mut connection, "from far away").await;
    assert_eq!((near.stats().tunnels, far.stats().tunnels), (1, 1));

    let seen = Backend::echo("us").await;
    let far = fixture(1, (eu.address, seen.address), |config| {
        config.id = "us".parse().unwrap();
        config.services.gateways = gateways("us", &[("eu", "127.0.0.1:1".parse().unwrap())]);
        config.forwarded.trusted = vec!["127.0.0.0/8".parse().unwrap()];
    })
    .await;
    let at = far.proxy.local_addr();
    let near = fixture(1, (eu.address, seen.address), |config| {
        config.id = "eu".parse().unwrap();
        config.services.gateways = gateways("eu", &[("us", at)]);
        config.forwarded.trusted = vec!["127.0.0.0/8".parse().unwrap()];
    })
    .await;
    let response = near.talk(&get(true, "x-forwarded-for: 192.0.2.1\r\n")).await;
    assert!(response.contains("x-forwarded-for: 192.0.2.1, 127.0.0.1, 127.0.0.1\n"), "{response}");
}
