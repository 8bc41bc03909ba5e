//! Calls of a generated stub reach the owners of their keys.

use rustix::process::Signal;

use super::{Scene, stop};

#[test]
fn a_generated_stub_finds_each_keys_owner() {
    let scene = Scene::start("name: stubs\n");
    let start = |name| scene.task("stub_routing", &["serve", name, "127.0.0.1:0"], name).0;
    let [leaves, _stays] = ["stubs-0", "stubs-1"].map(start);
    scene.settle("stubs", 2);
    let keys: Vec<String> = (0..10).map(|key| format!("key-{key}")).collect();
    let put = |key: &String| {
        let printed = scene.output_of("stub_routing", &["put", key, "red"]);
        printed.strip_suffix(&format!(" keeps {key}\n")).expect(&printed).to_owned()
    };
    let kept_by: Vec<String> = keys.iter().map(put).collect();
    let get: Vec<&str> = ["get"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let stdout = scene.output_of("stub_routing", &get);
    for ((key, by), line) in keys.iter().zip(&kept_by).zip(stdout.lines()) {
        assert_eq!(line, format!("{by} has {key}: red"));
    }
    assert!(stdout.contains("stubs-0") && stdout.contains("stubs-1"), "both serve some: {stdout}");

    stop(leaves, Signal::INT);
    let stdout = scene.output_of("stub_routing", &get);
    assert!(stdout.lines().all(|line| line.starts_with("stubs-1 has ")), "{stdout}");
    assert!(stdout.contains(": nothing") && stdout.contains(": red"), "{stdout}");
}
