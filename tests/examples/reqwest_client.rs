//! reqwest reaches the tasks of the sample cache without a proxy.

use mandoline_tests::command::assert_success;
use mandoline_tests::jobs::demo_task;

use super::Scene;

#[test]
fn reqwest_asks_the_owner_of_each_key() {
    let scene = Scene::start("name: kv\n");
    let _tasks = ["kv-0", "kv-1"].map(|name| demo_task(name, &scene.assigner));
    scene.settle("kv", 2);
    let keys: Vec<String> = (0..10).map(|key| format!("key-{key}")).collect();
    for key in &keys {
        scene.output_of("reqwest_client", &["put", key, &format!("{key}'s")]);
    }
    let get: Vec<&str> = ["get"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let stdout = scene.output_of("reqwest_client", &get);
    for (key, line) in keys.iter().zip(stdout.lines()) {
        assert!(line.starts_with(&format!("{key}: 200 OK from 127.0.0.1:")), "{stdout}");
        assert!(line.ends_with(&format!(": {key}'s")), "{stdout}");
    }
    assert_success(&scene.operator(&["task", "drain", "kv-0", "--wait"]));
    let stdout = scene.output_of("reqwest_client", &get);
    let address = |line: &str| {
        line.split(" from ").nth(1).map(|rest| rest.split(": ").next().unwrap().to_owned())
    };
    let mut tasks: Vec<String> = stdout.lines().filter_map(address).collect();
    tasks.dedup();
    assert_eq!(tasks.len(), 1, "{stdout}");
}
