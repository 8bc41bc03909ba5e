//! The cart service, whose tasks forward requests and pass their carts on.

use std::fs::read_to_string;
use std::net::SocketAddr;

use mandoline_tests::http::ask;
use mandoline_tests::paths::repository_path;
use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use super::{Scene, stop};

#[test]
fn any_task_serves_the_current_cart_after_it_has_moved_away_and_back() {
    let scene = Scene::start("name: carts\nconsistency: exclusive\n");
    let [first, second] = free_addresses();
    let _stays = start(&scene, first);
    add_to_all(first, "apples");

    let leaves = start(&scene, second);
    scene.settle("carts", 2);
    add_to_all(first, "pears");
    add_to_all(second, "plums");

    stop(leaves, Signal::TERM);
    for path in carts() {
        assert_eq!(ask(first, "GET", &path, "").unwrap().body, "apples, pears, plums\n", "{path}");
    }
}

#[test]
fn the_guide_and_the_readme_show_this_program_of_at_most_25_lines() {
    let source = read_to_string(repository_path("examples/backhaul.rs")).unwrap();
    let (_comment, program) = source.split_once("\n\n").unwrap();
    assert!(program.lines().filter(|line| !line.is_empty()).count() <= 25);

    for (page, line_before) in [
        ("README.md", "// examples/backhaul.rs"),
        ("docs/library.md", "// src/main.rs"),
        ("router-lib/README.md", "```rust,ignore"),
    ] {
        let text = read_to_string(repository_path(page)).unwrap();
        let block = format!("{line_before}\n{program}```");
        assert!(text.contains(&block), "copy the code of examples/backhaul.rs to {page}");
    }
}

fn start(scene: &Scene, address: SocketAddr) -> Process {
    let mut command = scene.example("backhaul", &[]);
    command.env("MANDOLINE_LISTEN", address.to_string()).env("MANDOLINE_STORE", "memory");
    let task = Process::spawn(command);
    until("a cart", || ask(address, "GET", "/carts/ann", "").filter(|it| it.status == 200));
    task
}

fn add_to_all(task: SocketAddr, item: &str) {
    for path in carts() {
        let response = ask(task, "POST", &path, item).unwrap();
        assert_eq!(response.status, 200, "{response:?}");
    }
}

/// Returns the paths of enough carts for both tasks to have some.
fn carts() -> impl Iterator<Item = String> {
    (0..20).map(|user| format!("/carts/user-{user}"))
}
