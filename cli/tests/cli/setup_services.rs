//! `mandoline setup` with several services, and its refusals. `tests/systemd/services` installs
//! such bundles.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use mandoline_tests::command::{mandoline, text};
use serde_json::Value;

use crate::setup::Laptop;

const HOST: &str = "192.0.2.1";
const HOSTS: &str = "192.0.2.1,192.0.2.2,192.0.2.3";
const CHAT: &str = "job: chat\nsession_cookie: visitor\ncommand: php -S {address}\n";
const CERTIFICATE: &str = "certificate: {chain: /etc/tls/chain.pem, key: /etc/tls/key.pem}";

impl Laptop {
    /// Writes a service file, and runs `setup` with it.
    #[track_caller]
    fn set_up(&self, file: &str, text: &str, code: i32) -> String {
        self.set_up_with(&[file], text, "", code)
    }

    /// Does the same with further arguments after the file, and with the URL of a store. Asserts
    /// that a run which fails changes no file.
    #[track_caller]
    fn set_up_with(&self, args: &[&str], service: &str, url: &str, code: i32) -> String {
        fs::write(self.path(args[0]), service).unwrap();
        let before = self.cluster_files();
        let mut setup = mandoline(&[&["setup"], args].concat());
        let output = setup.env("MANDOLINE_STORE", url).current_dir(self.path("")).output().unwrap();
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{service}: {printed}");
        assert!(code == 0 || self.cluster_files() == before, "{service} has changed a file");
        printed
    }

    fn cluster_files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut files = BTreeMap::new();
        let mut paths = vec![self.path("cluster")];
        while let Some(path) = paths.pop() {
            match path.read_dir() {
                Ok(entries) => paths.extend(entries.map(|entry| entry.unwrap().path())),
                Err(_) => files.extend(fs::read(&path).ok().map(|bytes| (path, bytes))),
            }
        }
        files
    }

    /// Replaces the cluster by a new one with this service. `hosts` has commas between them.
    fn start_over(&self, service: &str, url: &str, hosts: &str) {
        fs::remove_dir_all(self.path("cluster")).unwrap();
        self.set_up_with(&["service.yaml", hosts], service, url, 0);
    }

    fn record(&self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path("cluster").join(name)).unwrap()).unwrap()
    }

    fn formats(&self) -> [Value; 2] {
        ["cluster.json", "192.0.2.1/bundle.json"].map(|name| self.record(name)["format"].take())
    }

    /// Returns the files of a host that differ from those in an earlier record of its bundle.
    fn changed_since(&self, before: &Value) -> Vec<String> {
        let now = self.record("192.0.2.1/bundle.json");
        let digests = before["digests"].as_object().unwrap().iter();
        let changed = digests.filter(|(path, digest)| now["digests"][path] != **digest);
        changed.map(|(path, _)| path.clone()).collect()
    }
}

#[test]
fn a_second_service_changes_only_the_proxys_file_and_the_access_file() {
    let laptop = Laptop::new();
    let before = laptop.record("192.0.2.1/bundle.json");
    assert_eq!(laptop.formats(), [3, 3], "hosts with the released package can install it");

    let more = "route: {path: /chat/*}\neach_host:\n  load_balancer: [192.0.2.9]\n";
    let printed = laptop.set_up("chat.yaml", &format!("{CHAT}{more}"), 0);
    assert!(printed.contains("The hosts call chat at port 10001."), "{printed}");
    assert!(!printed.contains("warning"), "{printed}");
    let shared = ["/etc/mandoline/access.yaml", "/etc/mandoline/proxy.yaml"];
    assert_eq!(laptop.changed_since(&before), shared);

    let etc = "cluster/192.0.2.1/etc/mandoline";
    let proxy = laptop.file_of(HOST, "proxy.yaml");
    assert!(proxy.contains(r#"trusted: ["192.0.2.9"#), "{proxy}");
    let proxy = proxy.replace("/etc/mandoline", etc).replace("/var/cache/mandoline", ".");
    fs::write(laptop.path("proxy.yaml"), proxy).unwrap();
    laptop.run("proxy check proxy.yaml", 0);
    laptop.run(&format!("job validate {etc}/services/chat/job.yaml"), 0);
    let rights = laptop.run(&format!("access check {etc}/access.yaml"), 0);
    let of_chat = rights.lines().find(|line| line.starts_with("job-chat")).unwrap();
    assert!(of_chat.contains("serve chat") && !of_chat.contains("rooms"), "{rights}");

    laptop.run("setup service.yaml --remove-service chat", 2);
    let printed = laptop.run("setup service.yaml --remove-service chat --force", 0);
    assert!(printed.contains("warning: the installs stop chat"), "{printed}");
    assert!(printed.contains("no longer trusts a load balancer"), "{printed}");
    assert_eq!(laptop.changed_since(&before), [""; 0]);
    assert!(!laptop.path(&format!("{etc}/services/chat/credentials.pem")).exists());
}

#[test]
fn a_service_may_call_those_that_its_file_names() {
    let laptop = Laptop::new();
    let chat = |calls: &str| format!("{CHAT}route: {{path: /chat/*}}\ncalls: [{calls}]");
    let refusal = laptop.set_up("chat.yaml", &chat("room"), 2);
    assert!(
        refusal.contains("chat calls room, but") && refusal.contains("rooms, chat"),
        "{refusal}"
    );
    laptop.set_up("chat.yaml", &chat("'*'"), 2);

    laptop.set_up("chat.yaml", &chat("rooms"), 0);
    let rights = laptop.file_of(HOST, "access.yaml");
    assert!(rights.contains("may: [serve chat, call rooms]"), "{rights}");
    assert!(rights.contains("may: [serve rooms]"), "{rights}");
    laptop.run("access check cluster/192.0.2.1/etc/mandoline/access.yaml", 0);
    let refusal = laptop.run("setup chat.yaml --remove-service rooms --force", 2);
    assert!(refusal.contains("chat calls rooms, but"), "{refusal}");
}

#[test]
fn only_the_routes_of_a_service_that_remembers_ids_repeat_writes() {
    let laptop = Laptop::new();
    laptop.set_up(
        "chat.yaml",
        &format!("{CHAT}route: {{path: /chat/*}}\nidempotency_keys: true"),
        0,
    );
    let proxy = laptop.file_of(HOST, "proxy.yaml");
    let routes: Vec<_> =
        proxy.lines().filter(|it| it.ends_with("idempotency_keys: true}")).collect();
    assert!(matches!(routes[..], [route] if route.contains("/chat/*")), "{proxy}");
}

#[test]
fn a_service_that_collides_with_another_is_refused_and_changes_nothing() {
    let laptop = Laptop::new();
    let records = || ["cluster.json", "192.0.2.1/bundle.json"].map(|name| laptop.record(name));
    let before = records();
    let routed = |more: &str| format!("{CHAT}route: {{host: chat.example.com}}\n{more}\n");
    for (text, expected) in [
        (CHAT.to_owned(), "rooms and chat would both take the requests for all hosts and all"),
        (format!("{CHAT}route: {{path: /*}}"), "would both take the requests"),
        (
            routed("").replace("job: chat", "job: rooms"),
            "the job rooms belongs to the service of /",
        ),
        (routed("each_host: {port: 8080}"), "chat asks for port 8080, but rooms has port 80"),
        (routed(&format!("each_host: {{{CERTIFICATE}}}")), "first give rooms a certificate"),
        (routed("each_host: {load_balancer: lb.example.com}"), "each_host.load_balancer"),
        (format!("{CHAT}route: {{path: chat}}"), "route.path"),
    ] {
        let printed = laptop.set_up("chat.yaml", &text, 2);
        assert!(printed.contains(expected), "{text}: {printed}");
        assert_eq!(records(), before, "{text}");
    }
}

#[test]
fn a_service_that_may_need_a_store_gets_the_url_unless_it_asks_for_memory() {
    let url = "postgres://ann@db/state";
    for (fields, url, expected) in [
        ("hook: /h", url, Some(url)),
        ("linked: true", url, Some(url)),
        ("linked: true, carry: true", url, Some("memory")),
        ("hook: /h, state: own", url, None),
        ("hook: /h", "", None),
    ] {
        let laptop = Laptop::new();
        laptop.start_over(
            &format!("{{job: rooms, key: path:0, command: run, {fields}}}"),
            url,
            HOSTS,
        );
        let mut search = std::process::Command::new("grep");
        search.args(["-rh", "^MANDOLINE_STORE="]).arg(laptop.path("cluster/192.0.2.1"));
        let found = text(&search.output().unwrap().stdout).replace('\'', "");
        assert_eq!(found.trim().strip_prefix("MANDOLINE_STORE="), expected, "{fields}");
    }
}

#[test]
fn an_affinity_service_needs_the_field_state_and_an_old_folder_can_get_it() {
    let old = "{job: {name: rooms, consistency: affinity}, key: path:0, command: run}";
    let new = old.replace("run", "run, state: rebuild");
    let laptop = Laptop::new();
    laptop.start_over(&new, "", HOSTS);
    let roster = laptop.path("cluster/cluster.json");
    fs::write(&roster, fs::read_to_string(&roster).unwrap().replace(&new, old)).unwrap();

    assert!(laptop.set_up("service.yaml", old, 2).contains("`state: rebuild`"));
    laptop.set_up("service.yaml", &new, 0);
}

#[test]
fn a_change_that_loses_state_or_fails_requests_needs_force() {
    let service = |more: &str| format!("{{job: rooms, key: path:0, command: run, {more}}}");
    let plain = service("");
    let stored = service("hook: /h, store: true");
    let carried = service("hook: /h, carry: true, idle_after: 1h");
    let sessions = CHAT.replace("chat", "rooms");
    let affinity =
        service("state: rebuild").replace("rooms", "{name: rooms, consistency: affinity}");
    let disks = plain.replace("rooms", "{name: rooms, local_disks: 3}");
    let faster = |text: &str| text.replace("run", "run --fast");
    let url = "postgres://ann@db/state";
    for (hosts, old, new, new_url, expected) in [
        (HOSTS, &plain, plain.replace("path:0", "path:1"), url, "stop mandoline-gate@rooms-1"),
        (HOSTS, &plain, service("linked: true"), url, "`linked` changes"),
        (HOSTS, &plain, service("route: {host: a.test}"), url, "loses a route"),
        (HOSTS, &plain, service(&format!("each_host: {{{CERTIFICATE}}}")), url, "443 by HTTPS"),
        (HOSTS, &plain, affinity, url, "the consistency of a job cannot change"),
        (HOSTS, &disks, plain.clone(), url, "job remove-local-disks rooms"),
        (HOSTS, &carried, service("hook: /h, state: own"), url, "`carry` changes"),
        (HOSTS, &stored, carried.clone(), url, "the store is turned off"),
        (HOSTS, &stored, stored.clone(), "postgres://ann@db/other", "database changes"),
        (HOSTS, &sessions, sessions.replace("php", "php8"), url, "waits for live sessions"),
        (HOST, &carried, faster(&carried), url, "restarts the only server"),
    ] {
        let laptop = Laptop::new();
        laptop.start_over(old, url, hosts);
        let refusal = laptop.set_up_with(&["service.yaml"], &new, new_url, 2);
        assert!(refusal.contains(expected) && refusal.contains("--force"), "{new}: {refusal}");
        let printed = laptop.set_up_with(&["service.yaml", "--force"], &new, new_url, 0);
        assert!(printed.contains(expected), "the steps are repeated: {printed}");
        laptop.set_up_with(&["service.yaml"], &new, new_url, 0);
    }

    // A new version, the adoption of a store, and another user for the same database do no harm.
    let laptop = Laptop::new();
    laptop.start_over(&carried, "", HOSTS);
    let other_user = "postgres://bob:secret@db/state";
    for (new, url) in [(&faster(&carried), ""), (&stored, url), (&stored, other_user)] {
        let printed = laptop.set_up_with(&["service.yaml"], new, url, 0);
        assert!(!printed.contains("warning"), "{new}: {printed}");
    }
}

#[test]
fn another_file_replaces_a_service_only_with_force_unless_it_was_renamed() {
    let laptop = Laptop::new();
    let service = |command: &str| format!("{{job: rooms, key: path:0, command: {command}}}");
    laptop.start_over(&service("run"), "", HOSTS);
    let refusal = laptop.set_up("other.yaml", &service("other"), 2);
    assert!(refusal.contains("this replaces the service of"), "{refusal}");
    laptop.set_up_with(&["other.yaml", "--force"], &service("other"), "", 0);

    fs::remove_file(laptop.path("other.yaml")).unwrap();
    laptop.set_up("renamed.yaml", &service("third"), 0);
}

#[test]
fn a_service_is_removed_without_force_if_no_other_relies_on_it() {
    let laptop = Laptop::new();
    laptop.set_up("chat.yaml", &format!("{CHAT}route: {{path: /chat/*}}"), 0);
    let printed = laptop.run("setup service.yaml --remove-service chat", 0);
    assert!(printed.contains("warning: the installs stop chat"), "{printed}");
}

#[test]
fn plain_http_at_port_443_is_refused_even_with_force() {
    let laptop = Laptop::new();
    fs::remove_dir_all(laptop.path("cluster")).unwrap();
    let service = |more| format!("{{job: a, key: host, command: run, each_host: {{{more}}}}}");
    let args = ["service.yaml", HOSTS, "--force"];
    let refusal = laptop.set_up_with(&args, &service("port: 443".to_owned()), "", 2);
    assert!(refusal.contains("error: port 443 serves plain HTTP"), "{refusal}");
    laptop.set_up_with(&args, &service(format!("port: 443, {CERTIFICATE}")), "", 0);
}

/// Returns the file of a service with a store.
fn stored_service(job: &str) -> String {
    format!(
        "{{job: {job}, key: path:0, route: {{path: /{job}/*}}, command: run, linked: true, store: true}}"
    )
}

#[test]
fn two_services_get_no_common_database_user_even_with_force() {
    let laptop = Laptop::new();
    laptop.start_over(&stored_service("rooms"), "postgres://rooms@db/rooms", HOSTS);
    for (file, job, url, code) in [
        ("carts.yaml", "carts", "postgres://rooms@db/rooms", 2),
        ("carts.yaml", "carts", "postgres://rooms:secret@db/carts", 2),
        ("carts.yaml", "carts", "postgres://carts@db/carts", 0),
        // The last run has left its URL in the environment.
        ("service.yaml", "rooms", "postgres://carts@db/carts", 2),
    ] {
        let printed = laptop.set_up_with(&[file, "--force"], &stored_service(job), url, code);
        let is_refused = printed.contains("rooms and carts have the same database user");
        assert_eq!(is_refused, code == 2, "{printed}");
    }
    assert!(laptop.file_of(HOST, "credentials/store.env").contains("//rooms@"));
}

#[test]
fn a_folder_with_unsafe_settings_is_mended_one_service_at_a_time() {
    let laptop = Laptop::new();
    let rooms = stored_service("rooms").replace("command", "each_host: {port: 8443}, command");
    let url = |user: &str| format!("postgres://{user}@db/state");
    laptop.start_over(&rooms, &url("shared"), HOSTS);
    for job in ["carts", "games"] {
        laptop.set_up_with(&[&format!("{job}.yaml")], &stored_service(job), &url(job), 0);
    }
    // Version 0.1.1 has accepted one user for all, and plain HTTP at port 443.
    for name in ["store-carts.env", "store-games.env"] {
        fs::copy(laptop.path("cluster/store.env"), laptop.path("cluster").join(name)).unwrap();
    }
    let roster = laptop.path("cluster/cluster.json");
    fs::write(&roster, fs::read_to_string(&roster).unwrap().replace(": 8443}", ": 443}")).unwrap();

    for (args, service, url, warnings) in [
        (["service.yaml", "--renew"], rooms.replace("8443", "443"), String::new(), 4),
        (["carts.yaml", HOST], stored_service("carts"), url("carts"), 2),
        (["games.yaml", HOST], stored_service("games"), url("games"), 1),
    ] {
        let printed = laptop.set_up_with(&args, &service, &url, 0);
        assert_eq!(printed.matches("warning:").count(), warnings, "{printed}");
    }
    laptop.set_up_with(&["service.yaml", "--force"], &rooms, "", 0);
    assert!(!laptop.set_up("service.yaml", &rooms, 0).contains("warning"));
}

#[test]
fn a_stored_cluster_of_format_3_gives_a_further_host_all_its_services() {
    let laptop = Laptop::new();
    laptop.restore(3);
    let service = laptop.record("cluster.json")["services"][0]["text"].take();
    fs::write(laptop.path("service.yaml"), service.as_str().unwrap()).unwrap();
    laptop.run("setup service.yaml 192.0.2.9", 0);

    assert!(laptop.file_of("192.0.2.9", "proxy.yaml").contains("certificates:"));
    assert!(laptop.file_of("192.0.2.9", "task-carts-1.env").contains("PORT=10001\n"));
    let stored = laptop.record("cluster.json")["hosts"][0].to_string();
    let credentials = laptop.file_of(HOST, "services/carts/credentials.pem");
    assert!(stored.contains(credentials.lines().nth(1).unwrap()), "the old host keeps its key");
}
