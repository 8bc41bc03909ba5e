//! `mandoline setup`, without hosts. `tests/systemd/hosts` installs its bundles.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use mandoline_tests::command::{mandoline, text};
use mandoline_tests::paths::repository_path;
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use tempfile::TempDir;

/// An operator's folder, after the set-up of three hosts.
pub(super) struct Laptop(TempDir);

impl Laptop {
    pub(super) fn new() -> Self {
        let laptop = Self(tempfile::tempdir().unwrap());
        let service =
            "job: rooms\nkey: >-\n  first(header:x-room, 'a \"b\": #')\ncommand: npm start\n";
        fs::write(laptop.path("service.yaml"), service).unwrap();
        assert_eq!(laptop.states("192.0.2.1 192.0.2.2 2001:db8::3"), "new new new");
        laptop
    }

    /// Replaces the cluster by a stored one of this format, whose keys are all P-384.
    pub(super) fn restore(&self, format: u8) {
        for name in ["ca.key", "cluster.json"] {
            let stored = repository_path(&format!("cli/setup/golden/{format}/{name}"));
            fs::copy(stored, self.path("cluster").join(name)).unwrap();
        }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(super) fn file_of(&self, host: &str, name: &str) -> String {
        fs::read_to_string(self.path(&format!("cluster/{host}/etc/mandoline/{name}"))).unwrap()
    }

    #[track_caller]
    pub(super) fn run(&self, line: &str, code: i32) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        let output = mandoline(&words).current_dir(&self.0).output().unwrap();
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{printed}");
        printed
    }

    /// Runs `setup`, and returns the state of each bundle.
    fn states(&self, options: &str) -> String {
        let printed = self.run(&format!("setup service.yaml {options}"), 0);
        let rows = printed.lines().filter(|line| line.starts_with("cluster/"));
        rows.filter_map(|row| row.rsplit(' ').next()).collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn a_later_run_changes_only_the_bundles_that_need_it_and_never_the_ca() {
    let laptop = Laptop::new();
    let ca = || ["cluster/ca.key", "cluster/ca.pem"].map(|it| fs::read(laptop.path(it)).unwrap());
    let before = ca();
    for (options, expected) in [
        ("192.0.2.2 192.0.2.1", "unchanged unchanged unchanged"),
        ("192.0.2.4", "unchanged unchanged unchanged new"),
        ("192.0.2.5 --remove 192.0.2.2", "changed changed changed new"),
        ("--renew", "changed changed changed changed"),
    ] {
        assert_eq!(laptop.states(options), expected, "{options}");
    }
    assert_eq!(ca(), before);
    assert!(!laptop.path("cluster/192.0.2.2").exists());
    for secret in ["ca.key", "cluster.json", "192.0.2.1/etc/mandoline/credentials/gate.pem"] {
        let file = laptop.path("cluster").join(secret).metadata().unwrap();
        assert_eq!(file.permissions().mode() & 0o077, 0, "{secret}");
    }
}

#[test]
fn a_cluster_of_each_format_takes_a_further_host() {
    for (format, gates_have_a_name) in [(1, false), (2, true)] {
        let laptop = Laptop::new();
        laptop.restore(format);
        assert_eq!(laptop.states("192.0.2.9"), "changed new");
        assert_eq!(laptop.file_of("192.0.2.9", "proxy.yaml").contains("name:"), gates_have_a_name);
    }
}

#[test]
fn new_keys_are_p256_and_work_under_a_ca_of_either_curve() {
    // The start of each P-256 key in PKCS #8, up to the curve's identifier.
    const P256: &str = "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEH";
    for has_old_ca in [false, true] {
        let laptop = Laptop::new();
        if has_old_ca {
            laptop.restore(2);
            // The test can start an assigner only for a host on loopback.
            let file = laptop.path("cluster/cluster.json");
            let roster = fs::read_to_string(&file).unwrap();
            fs::write(file, roster.replace("192.0.2.1", "127.0.0.1")).unwrap();
            laptop.states("--renew");
        } else {
            fs::remove_dir_all(laptop.path("cluster")).unwrap();
            laptop.states("127.0.0.1");
        }
        let ca_key = fs::read_to_string(laptop.path("cluster/ca.key")).unwrap();
        assert_eq!(ca_key.contains(P256), !has_old_ca);

        // An assigner and an operator verify each other with the new certificates.
        let command = |role: &str, line: &str| {
            let own = format!("credentials/{role}.pem");
            assert!(laptop.file_of("127.0.0.1", &own).contains(P256), "{own}");
            let line = format!("{line} --tls-ca ca.pem --tls-cert {own} --tls-key {own}");
            let mut command = mandoline(&line.split(' ').collect::<Vec<_>>());
            command.current_dir(laptop.path("cluster/127.0.0.1/etc/mandoline"));
            command
        };
        let [address, peers] = free_addresses();
        let start = format!(
            "assigner --init --data-dir data --listen {address} --peer-listen {peers} --access-file access.yaml"
        );
        let _assigner = Process::spawn(command("assigner", &start));
        let mut apply = command("operator", &format!("job apply job.yaml --assigners {address}"));
        until("the assigner to admit the operator", || {
            apply.output().ok().filter(|it| it.status.success())
        });
    }
}

#[test]
fn assigners_that_have_replaced_all_founders_found_no_cluster() {
    let laptop = Laptop::new();
    for (new, old, expected) in [
        ("192.0.2.4", "192.0.2.1", "peers"),
        ("192.0.2.5", "192.0.2.2", "peers"),
        ("192.0.2.6", "2001:db8::3", "join"),
    ] {
        laptop.states(&format!("{new} --remove {old}"));
        let file = laptop.file_of(new, "assigner.yaml");
        let ways = ["init", "peers", "join"].into_iter().filter(|it| file.contains(it));
        assert_eq!(ways.collect::<Vec<_>>(), [expected], "{file}");
    }
}

#[test]
fn the_files_of_a_bundle_pass_our_own_checks() {
    let laptop = Laptop::new();
    let etc = "cluster/2001_db8__3/etc/mandoline";
    let proxy = laptop.file_of("2001_db8__3", "proxy.yaml");
    let proxy = proxy.replace("/etc/mandoline", etc).replace("/var/cache/mandoline", ".");
    fs::write(laptop.path("proxy.yaml"), proxy).unwrap();
    laptop.run("proxy check proxy.yaml", 0);
    laptop.run(&format!("job validate {etc}/job.yaml"), 0);
    assert!(laptop.run(&format!("access check {etc}/access.yaml"), 0).contains("serve rooms"));
}

#[test]
fn a_glob_is_accepted_with_a_warning() {
    let laptop = Laptop::new();
    let service = "job: rooms\nkey: host\ncommand: java -jar app-*.jar\n";
    fs::write(laptop.path("service.yaml"), service).unwrap();
    let printed = laptop.run("setup service.yaml --force", 0);
    assert!(printed.contains("warning: service.yaml: command: no shell expands *"), "{printed}");
}

#[test]
fn a_lost_file_is_named_and_no_second_ca_is_made() {
    for (file, line, expected) in [
        ("ca.key", "setup service.yaml 192.0.2.4", "ca.key is missing"),
        ("cluster.json", "setup service.yaml 192.0.2.4", "no cluster.json"),
        ("192.0.2.1/etc/mandoline/ca.pem", "install cluster/192.0.2.1", "ca.pem is missing"),
    ] {
        let laptop = Laptop::new();
        let file = laptop.path("cluster").join(file);
        fs::remove_file(&file).unwrap();
        assert!(laptop.run(line, 2).contains(expected), "{line}");
        assert!(!file.exists());
    }
}

#[test]
fn the_url_of_a_store_is_in_one_private_file_and_a_later_run_keeps_it() {
    let laptop = Laptop::new();
    let service = "{job: rooms, key: path:0, command: run, hook: /_keys, store: true}";
    fs::write(laptop.path("service.yaml"), service).unwrap();
    let url = "postgres://gates:hunter2@db/state";
    for (given, code, expected) in [
        ("", 2, "put its URL into the variable MANDOLINE_STORE"),
        ("sqlite:file", 2, "no SQLite file"),
        ("postgres://gates:hunter2'@db/state", 2, "percent-encode it"),
        (url, 0, " changed"),
        ("", 0, "unchanged"),
    ] {
        let mut setup = mandoline(&["setup", "service.yaml", "--force"]);
        let output = setup.env("MANDOLINE_STORE", given).current_dir(&laptop.0).output().unwrap();
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{printed}");
        assert!(printed.contains(expected) && !printed.contains("hunter2"), "{printed}");
    }

    let variable = laptop.file_of("192.0.2.1", "credentials/store.env");
    assert_eq!(variable, format!("MANDOLINE_STORE='{url}'\n"));
    assert!(!laptop.file_of("192.0.2.1", "gate-rooms-1.env").contains("hunter2"));
    let mode = fs::metadata(laptop.path("cluster/store.env")).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0);
}
