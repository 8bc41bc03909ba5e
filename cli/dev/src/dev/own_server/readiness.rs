//! Waits until the user's servers take requests, and says meanwhile what is missing.

use std::pin::pin;
use std::time::Duration;

use mandoline_cli_support::output::print_text;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::dev::control_plane::ControlPlane;
use crate::dev::own_server::options::Launch;

/// Waits for this many tasks. There is no limit, because a command may first compile its server.
pub(super) async fn until_ready(plane: &ControlPlane, launch: &Launch, tasks: u16) {
    let served = plane.newest.served_by(tasks.into());
    if let Launch::Gated { .. } = launch {
        return remind_until(
            served,
            "all servers are healthy; their output above shows what is wrong",
        )
        .await;
    }
    let goal = format!(
        "all servers have joined the job {}. If the build is over, check that the program calls Keyed::from_env or Environment::read; any other server runs without --linked",
        plane.job
    );
    remind_until(served, &goal).await;

    // No gate checks a linked program's health, and it may register before it opens its port.
    let Some(assignment) = plane.newest.get() else { return };
    for task in assignment.tasks.values() {
        let address = task.info.address.as_str();
        let listening = async {
            while TcpStream::connect(address).await.is_err() {
                sleep(CONNECT_EVERY).await;
            }
        };
        let goal = format!("{} listens at {address}, as in MANDOLINE_LISTEN", task.info.name);
        remind_until(listening, &goal).await;
    }
}

async fn remind_until(reached: impl Future<Output = ()>, goal: &str) {
    let mut reached = pin!(reached);
    while timeout(REMIND_EVERY, &mut reached).await.is_err() {
        print_text(&format!("waiting until {goal}\n"));
    }
}

/// Most servers start sooner, so their users see no reminder.
const REMIND_EVERY: Duration = Duration::from_secs(15);
/// A person does not notice this delay.
const CONNECT_EVERY: Duration = Duration::from_millis(50);
