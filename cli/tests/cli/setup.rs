//! `mandoline setup`, without hosts. `tests/systemd/hosts` installs its bundles.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use mandoline_tests::command::{mandoline, text};
use mandoline_tests::paths::repository_path;
use tempfile::TempDir;

/// An operator's folder, after the set-up of three hosts.
struct Laptop(TempDir);

impl Laptop {
    fn new() -> Self {
        let laptop = Self(tempfile::tempdir().unwrap());
        let service =
            "job: rooms\nkey: >-\n  first(header:x-room, 'a \"b\": #')\ncommand: npm start\n";
        fs::write(laptop.path("service.yaml"), service).unwrap();
        assert_eq!(laptop.states("192.0.2.1 192.0.2.2 2001:db8::3"), "new new new");
        laptop
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn file_of(&self, host: &str, name: &str) -> String {
        fs::read_to_string(self.path(&format!("cluster/{host}/etc/mandoline/{name}"))).unwrap()
    }

    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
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
        for name in ["ca.key", "cluster.json"] {
            let stored = repository_path(&format!("crates/setup/golden/{format}/{name}"));
            fs::copy(stored, laptop.path("cluster").join(name)).unwrap();
        }
        assert_eq!(laptop.states("192.0.2.9"), "changed new");
        assert_eq!(laptop.file_of("192.0.2.9", "proxy.yaml").contains("name:"), gates_have_a_name);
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
