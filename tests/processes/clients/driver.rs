//! Talks to a client's driver.

use std::io::{BufRead as _, BufReader, PipeWriter, Write as _, pipe};
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, channel};

use mandoline_tests::wait::{TEST_TIMEOUT, until};

use crate::clients::rust_driver;

/// The command of the driver that needs no process.
pub(super) const RUST: &str = "rust";

/// Returns the commands of the drivers for other languages.
pub(super) fn other_drivers() -> Vec<String> {
    let drivers = std::env::var("MANDOLINE_DRIVERS")
        .expect("MANDOLINE_DRIVERS names the drivers; see bindings/README.md");
    drivers.split(',').map(str::to_owned).collect()
}

/// Returns the command that starts a driver for the job `kv`.
pub(super) fn command(driver: &str, sources: &str) -> Command {
    let mut words = driver.split_whitespace();
    let mut command = Command::new(words.next().expect("a driver has a command"));
    command.args(words).args(["kv", sources]);
    command
}

/// A driver that runs as a caller. Dropping it ends it.
pub(super) struct Driver {
    input: PipeWriter,
    pub(super) answers: Receiver<String>,
    child: Option<Child>,
}

impl Driver {
    pub(super) fn start(driver: &str, sources: &str) -> Self {
        let (its_input, input) = pipe().unwrap();
        let (output, its_output) = pipe().unwrap();
        let child = if driver == RUST {
            let sources = sources.to_owned();
            std::thread::spawn(move || rust_driver::run(&sources, its_input, its_output));
            None
        } else {
            let child = command(driver, sources).stdin(its_input).stdout(its_output).spawn();
            Some(child.unwrap_or_else(|error| panic!("{driver}: {error}")))
        };
        let (sender, answers) = channel();
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        Self { input, answers, child }
    }

    /// Sends commands, one on each line.
    pub(super) fn tell(&mut self, commands: &str) {
        self.input.write_all(format!("{commands}\n").as_bytes()).expect("the driver runs");
    }

    pub(super) fn answer(&self) -> String {
        self.answers.recv_timeout(TEST_TIMEOUT).expect("the driver answers")
    }

    pub(super) fn ask(&mut self, command: &str) -> String {
        self.tell(command);
        self.answer()
    }

    /// Waits until the driver has an assignment.
    pub(super) fn ready(&mut self) {
        until("the first assignment", || (self.ask("generation") != "none").then_some(()));
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may have ended already.
            child.kill().ok();
            child.wait().ok();
        }
    }
}
