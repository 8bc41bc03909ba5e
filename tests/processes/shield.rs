//! The shield with real processes: a limit over several proxies, and lists of networks that change.

use std::fs;

use serde_json::Value;

use crate::callers::my_turn_blocking;
use crate::harness::{Process, ask, free_ports, local, run, text, until};

/// `mandoline bench limits` measures this exactly, on an idle machine.
#[test]
fn a_limit_holds_over_proxies_also_when_one_is_killed() {
    let _turn = my_turn_blocking();
    let sizes = ["--proxies", "4", "--clients", "100", "--seconds", "15"];
    let output = run(&[&["bench", "limits", "--json"], &sizes[..]].concat());
    let found: Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", text(&output.stderr)));
    // Without a common limit, four proxies would admit all that is sent: three times as much.
    for (phase, most) in [("before", 0.05), ("after_kill", 0.25)] {
        let error = found[phase]["error"].as_f64().unwrap();
        assert!((-0.25..=most).contains(&error), "{phase}: {found}");
        let in_flight = &found[phase]["at_a_time"];
        let [mean, beyond] = ["mean", "beyond"].map(|what| in_flight[what].as_f64().unwrap());
        assert!(mean > 0.3 && beyond <= most, "{phase}: {found}");
    }
}

/// `mandoline bench overload` measures this exactly, on an idle machine.
#[test]
fn a_flood_does_not_keep_others_from_a_slow_service() {
    let _turn = my_turn_blocking();
    let output = run(&["bench", "overload", "--json", "--seconds", "5", "--times", "10"]);
    let found: Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", text(&output.stderr)));
    // Behind a proxy without protection, all would wait for longer than the ten seconds that clients have.
    let (success, p99) = (&found["mandoline"]["success"], &found["mandoline"]["p99_ms"]);
    assert!(success.as_f64() > Some(0.99) && p99.as_f64() < Some(3_000.0), "{found}");
}

#[test]
fn a_broken_list_leaves_the_old_one_in_force() {
    let folder = tempfile::tempdir().unwrap();
    let [requests, admin, nobody] = <[u16; 3]>::try_from(free_ports(3)).unwrap().map(local);
    let (file, list) = (folder.path().join("proxy.yaml"), folder.path().join("blocked.txt"));
    let config = format!(
        "{{listen: '{requests}', admin: '{admin}', assigners: ['{nobody}'], workers: 1, routes: [{{job: kv}}],
          shield: {{rules: [{{name: blocked, networks: blocked.txt, action: refuse}}]}}}}"
    );
    fs::write(&file, config).unwrap();
    fs::write(&list, "192.0.2.0/24\n127.0.0.1\n").unwrap();
    let mut proxy = Process::start(&["proxy", "--config", file.to_str().unwrap()]);
    proxy.line("proxy: requests for job kv");
    let status = || ask(requests, "GET", "/k/a", "").unwrap().status;
    let is_rejected = || {
        let page = ask(admin, "GET", "/metrics", "").unwrap().body;
        page.contains("mandoline_proxy_reload_last_refused 1\n")
    };
    assert_eq!(status(), 403);
    // A download that failed leaves an empty file, or the page of an error.
    for broken in ["", "<html>not found</html>\n"] {
        fs::write(&list, broken).unwrap();
        until("the broken list to be rejected", || is_rejected().then_some(()));
        assert_eq!(status(), 403, "{broken:?}");
        fs::write(&list, "127.0.0.0/8\n").unwrap();
        until("a good list to be taken", || (!is_rejected()).then_some(()));
    }
    fs::write(&list, "# nobody\n").unwrap();
    until("the list to be empty", || (status() != 403).then_some(()));
}
