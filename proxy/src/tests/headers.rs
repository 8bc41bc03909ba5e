//! Header rules of a route.

use super::harness::{Backend, Fixture, Owners, generation};
use crate::config::headers::HeaderRules;

fn rules(remove: &[&str], set: &[(&str, &str)]) -> HeaderRules {
    let set = set.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
    HeaderRules { remove: remove.iter().map(|n| n.parse().unwrap()).collect(), set: set.collect() }
}

#[tokio::test]
async fn heads_are_changed_both_ways_and_nobody_can_forge_what_is_set() {
    let backend = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(backend.address).await, |config| {
        let options = &mut config.routes[0].options;
        options.request = Some(rules(
            &["x-internal"],
            &[
                ("x-client", "{client}"),
                ("x-place", "{route} {key}"),
                ("x-owner", "{task}"),
                ("x-all", "{{{host}}} {generation}"),
                ("x-request-id", "{request_id}"),
            ],
        ));
        let set = [("x-served-by", "{task}"), ("x-id", "{request_id}")];
        options.response = Some(rules(&["content-type"], &set));
    });
    let head =
        "GET /kv/a HTTP/1.1\r\nhost: h\r\nx-internal: 1\r\nx-client: forged\r\nx-client: twice\r\n";
    let response = fixture.talk(&format!("{head}connection: close\r\n\r\n")).await;
    let key = mandoline_core::model::key_hash::SliceKey::of(b"a");
    for line in [
        "\nx-client: 127.0.0.1\n".to_owned(),
        format!("\nx-place: kv {key}\n"),
        "\nx-owner: t1\n".to_owned(),
        format!("\nx-all: {{h}} {}\n", generation(1)),
        "\r\nx-served-by: t1\r\n".to_owned(),
    ] {
        assert!(response.contains(&line), "{line} in {response}");
    }
    for gone in ["x-internal", "forged", "twice", "content-type"] {
        assert!(!response.contains(gone), "{gone} in {response}");
    }
    let id = |response: &str, field: &str| {
        let line = response.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        line.trim().to_owned()
    };
    let sent = id(&response, "x-request-id:");
    let request_id = id(&response, "x-id:");
    assert_eq!(sent, request_id);
    assert!(sent.len() == 32 && sent.bytes().all(|b| b.is_ascii_hexdigit()), "{sent}");
    let next = fixture.talk(&format!("{head}connection: close\r\n\r\n")).await;
    assert_ne!(id(&next, "x-id:"), request_id);

    // The client's own ID is kept if it is safe to forward.
    let own =
        fixture.talk(&format!("{head}x-request-id: abc-1\r\nconnection: close\r\n\r\n")).await;
    assert_eq!(id(&own, "x-id:"), "abc-1");
    let odd = fixture.talk(&format!("{head}x-request-id: a b\r\nconnection: close\r\n\r\n")).await;
    assert_eq!(id(&odd, "x-id:").len(), 32);
}
