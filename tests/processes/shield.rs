//! The shield with real processes: a limit over several proxies, and lists of networks that change.

use std::fs;

use mandoline_core::model::internal_jobs::LIMITS_JOB;
use mandoline_tests::cluster::{ProxyOptions, ProxyProcess};
use mandoline_tests::http::{ask, metrics_page};
use mandoline_tests::jobs::cluster_with_task;
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::{TEST_TIMEOUT, until};

use crate::callers::kv;

/// The requests that a key may have in an hour.
const LIMIT: usize = 6;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_holds_over_proxies_also_when_one_is_killed() {
    let (cluster, _task) = cluster_with_task(&kv()).await;
    let file = cluster.dir().join("shield.yaml");
    let rule = format!("{{name: each-key, rate: {LIMIT}/h, by: key}}");
    fs::write(&file, format!("{{routes: [{{job: kv}}], shield: {{rules: [{rule}]}}}}")).unwrap();
    let mut proxies = Vec::new();
    for name in ["proxy-0", "proxy-1", "proxy-2"] {
        let flags = vec!["--config".to_owned(), file.display().to_string()];
        let options = ProxyOptions { flags, ..ProxyOptions::default() };
        proxies.push(cluster.start_proxy(name, options).await.unwrap());
    }
    let mut keys = 0..;
    while proxies.len() > 1 {
        cluster.served(LIMITS_JOB, proxies.len(), TEST_TIMEOUT).await.unwrap();
        // Proxies count for themselves until they know each other. Ten keys have several owners.
        until("the proxies to share the limit", || {
            keys.by_ref().take(10).all(|key| share_the_limit(&proxies, key)).then_some(())
        });
        proxies.pop();
    }
}

/// Returns true if the first proxy admits the whole limit of a new key, and then none admits more.
fn share_the_limit(proxies: &[ProxyProcess], key: u32) -> bool {
    let path = format!("/kv/key-{key}");
    let status = |proxy: &ProxyProcess| ask(proxy.address, "GET", &path, "").unwrap().status;
    (0..LIMIT).all(|_| status(&proxies[0]) == 404) && proxies.iter().all(|it| status(it) == 429)
}

#[test]
fn a_reload_names_the_settings_that_shared_limits_cannot_follow() {
    let folder = tempfile::tempdir().unwrap();
    let [requests, admin, watch, nobody, nobody_else] = free_addresses();
    let file = folder.path().join("proxy.yaml");
    let write = |assigner, shield: &str| {
        let config = format!(
            "{{listen: '{requests}', admin: '{admin}', watch_listen: '{watch}', workers: 1,
              assigners: ['{assigner}'], routes: [{{job: kv}}], {shield}}}"
        );
        fs::write(&file, config).unwrap();
    };
    write(nobody, "");
    let mut proxy = Process::start(&["proxy", "--config", file.to_str().unwrap()]);
    proxy.line("proxy: requests for job kv");

    for (case, assigner, shield, status) in [
        ("sharing begins", nobody, "shield: {advertise: localhost}", 200),
        ("a new host", nobody, "shield: {advertise: 127.0.0.1}", 422),
        ("no shield", nobody, "", 200),
        ("a new host after that", nobody, "shield: {advertise: 127.0.0.1}", 422),
        ("a new assigner", nobody_else, "shield: {advertise: localhost}", 200),
    ] {
        write(assigner, shield);
        assert_eq!(ask(admin, "POST", "/reload", "").unwrap().status, status, "{case}");
    }
    proxy.until_logged("shield.advertise cannot change");
    proxy.until_logged("Shared limits keep the old value");
}

#[test]
fn a_broken_list_leaves_the_old_one_in_force() {
    let folder = tempfile::tempdir().unwrap();
    let [requests, admin, nobody] = free_addresses();
    let file = folder.path().join("proxy.yaml");
    let list = folder.path().join("blocked.txt");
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
        let page = metrics_page(admin);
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
