//! Listeners at one task get messages that are sent to the other task, before and after a topic
//! moves.

use mandoline_tests::http::ask;
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use super::{Scene, stop};

#[test]
fn publishers_and_listeners_meet_whichever_task_they_ask_and_meet_again_when_it_has_left() {
    let scene = Scene::start("name: topics\n");
    let start = |name| scene.task("rendezvous", &["task", name, "127.0.0.1:0"], name);
    let [(leaves, by), (_stays, other)] = ["topics-0", "topics-1"].map(start);
    scene.settle("topics", 2);
    // Enough topics for each task to own some.
    let topics: Vec<String> = (0..10).map(|topic| format!("topic-{topic}")).collect();
    let listen = |topic: &String| {
        let args = ["listen", topic, &by.to_string(), &other.to_string()];
        let mut listener = Process::spawn(scene.example("rendezvous", &args));
        listener.line(&format!("listening to {topic} by {by}"));
        listener
    };
    let mut listeners: Vec<Process> = topics.iter().map(listen).collect();
    // Repeats the message until a listener gets it, since messages during a move are lost.
    let publish = |topic: &str, what: &str| {
        until("somebody to listen", || {
            let response = ask(other, "POST", &format!("/topics/{topic}"), what)?;
            (response.status == 200 && response.body == "heard by 1\n").then_some(())
        });
    };
    for (topic, listener) in topics.iter().zip(&mut listeners) {
        publish(topic, "soup");
        listener.line(&format!("{topic}: soup"));
    }

    stop(leaves, Signal::INT);
    for (topic, listener) in topics.iter().zip(&mut listeners) {
        listener.line(&format!("listening to {topic} by {other}"));
        publish(topic, "cake");
        listener.line(&format!("{topic}: cake"));
    }
    let reconnected = topics.iter().zip(&listeners);
    let reconnected = reconnected
        .filter(|(topic, listener)| listener.stdout().contains(&format!("{topic}: reconnect")));
    assert!(reconnected.count() > 0, "the task that left has told its listeners so");
}
