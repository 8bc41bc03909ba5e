//! `mandoline setup` with several services, and its warnings. `tests/systemd/services` installs
//! such bundles.

use std::fs;

use mandoline_tests::command::{mandoline, text};
use serde_json::Value;

use crate::setup::Laptop;

const HOST: &str = "192.0.2.1";
const CHAT: &str = "job: chat\nsession_cookie: visitor\ncommand: php -S {address}\n";
const CERTIFICATE: &str = "certificate: {chain: /etc/tls/chain.pem, key: /etc/tls/key.pem}";

impl Laptop {
    /// Writes a service file, and runs `setup` with it.
    #[track_caller]
    fn set_up(&self, file: &str, text: &str, code: i32) -> String {
        fs::write(self.path(file), text).unwrap();
        self.run(&format!("setup {file}"), code)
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
    assert_eq!(laptop.formats(), [2, 2], "hosts with the released package can install it");

    let more = "route: {path: /chat/*}\neach_host:\n  load_balancer: [192.0.2.9]\n";
    let printed = laptop.set_up("chat.yaml", &format!("{CHAT}{more}"), 0);
    assert!(printed.contains("The hosts call chat at port 10001."), "{printed}");
    assert!(!printed.contains("warning"), "{printed}");
    let shared = ["/etc/mandoline/access.yaml", "/etc/mandoline/proxy.yaml"];
    assert_eq!(laptop.changed_since(&before), shared);
    assert_eq!(laptop.formats(), [3, 3]);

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

    let printed = laptop.run("setup service.yaml --remove-service chat", 0);
    assert!(printed.contains("warning: the installs stop chat"), "{printed}");
    assert!(printed.contains("no longer trusts a load balancer"), "{printed}");
    assert_eq!(laptop.changed_since(&before), [""; 0]);
    assert!(!laptop.path(&format!("{etc}/services/chat/credentials.pem")).exists());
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
fn a_change_that_fails_requests_gets_a_warning_with_the_right_order() {
    let https = format!("job: rooms, key: path:0, command: run, each_host: {{{CERTIFICATE}}}");
    for (changed, expected) in [
        ("job: rooms, key: path:0, command: run --fast", None),
        ("job: rooms, key: path:1, command: run", Some("systemctl stop mandoline-gate@rooms-1")),
        ("job: rooms, key: path:0, command: run, linked: true", Some("`linked` changes")),
        ("job: rooms, key: path:0, command: run, route: {host: a.test}", Some("loses a route")),
        (&https, Some("at port 443 by HTTPS, and no longer at port 80")),
    ] {
        let laptop = Laptop::new();
        laptop.set_up("service.yaml", "{job: rooms, key: path:0, command: run}", 0);
        let printed = laptop.set_up("service.yaml", &format!("{{{changed}}}"), 0);
        let warnings: Vec<&str> = printed.lines().filter(|it| it.starts_with("warning")).collect();
        match (expected, &warnings[..]) {
            (None, []) => {}
            (Some(expected), [warning]) if warning.contains(expected) => {}
            _ => panic!("{changed}: {printed}"),
        }
    }
}

#[test]
fn hosts_with_the_released_package_refuse_a_service_file_that_their_gates_cannot_read() {
    let laptop = Laptop::new();
    laptop.set_up("service.yaml", &CHAT.replace("chat", "rooms"), 0);
    assert_eq!(laptop.record("192.0.2.1/bundle.json")["format"], 3);
}

#[test]
fn a_url_left_in_the_environment_does_not_replace_that_of_another_service() {
    let laptop = Laptop::new();
    for (job, user, code, expected) in [
        ("rooms", "rooms", 0, ""),
        ("carts", "rooms", 0, "rooms and carts have the same database URL"),
        ("carts", "carts", 0, ""),
        ("rooms", "carts", 2, "MANDOLINE_STORE has the URL of carts"),
    ] {
        let fields = format!("job: {job}, key: path:0, route: {{path: /{job}/*}}");
        let file = laptop.path(if job == "rooms" { "service.yaml" } else { "carts.yaml" });
        fs::write(&file, format!("{{{fields}, command: run, linked: true, store: true}}")).unwrap();
        let mut setup = mandoline(&["setup"]);
        setup.arg(file).env("MANDOLINE_STORE", format!("postgres://{user}@db/state"));
        let output = setup.current_dir(laptop.path("")).output().unwrap();
        let printed = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{printed}");
        assert!(printed.contains(expected), "{printed}");
    }
    assert!(laptop.file_of(HOST, "credentials/store.env").contains("//rooms@"));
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
