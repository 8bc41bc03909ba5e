//! `debug bundle`, as an operator runs it.
// Test helpers may unwrap, too.
#![allow(clippy::unwrap_used)]

use std::fs::File;
use std::io::Read as _;

use flate2::read::GzDecoder;
use mandoline_tests::two_tasks::Scene;

#[test]
fn a_bundle_has_what_a_report_needs_and_no_secrets() {
    let scene = Scene::start();
    scene.run_with(&["config", "set", "keys/partners", "-"], "a-secret-of-partners");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("bundle.tar.gz");
    let file = file.to_str().unwrap();
    let printed = scene.run_with(&["debug", "bundle", file], "");
    assert!(printed.contains("Read them before you send them"), "{printed}");
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(file).unwrap()));
    let mut files = vec![];
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let mut content = String::new();
        entry.read_to_string(&mut content).unwrap();
        let name = entry.path().unwrap().display().to_string();
        assert!(!content.is_empty() && !content.contains("a-secret"), "{name}: {content}");
        files.push(name);
    }
    for name in ["status.json", "check.json", "jobs/kv/moves.json", "nodes/n1/metrics.txt"] {
        assert!(files.contains(&format!("mandoline-debug/{name}")), "{name}: {files:?}");
    }
    scene.refused(&["debug", "bundle", file], 2, "File exists");
}
