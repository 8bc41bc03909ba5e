//! Notices a command that only asks a daemon to run the server.

use std::ffi::OsString;
use std::path::Path;

use mandoline_core::model::user_error::UserError;

/// The programs whose containers are no descendants of theirs.
const CLIENTS: [&str; 4] = ["docker", "docker-compose", "podman", "nerdctl"];
const STARTING_VERBS: [&str; 4] = ["run", "up", "start", "exec"];

/// Fails if a gate could not kill its server. SIGKILL ends only the client of such a command.
pub(crate) fn refuse_container(command: &[OsString]) -> Result<(), UserError> {
    if !starts_container(command) {
        return Ok(());
    }
    Err(UserError::new("a gate cannot run a command that starts a container")
        .because("it could not kill that server, which would then keep changing keys that other servers own")
        .try_this("run the agent inside the container, with the server's own command"))
}

/// The client may come after a wrapper such as `sudo`, or be in the text of `sh -c`.
fn starts_container(command: &[OsString]) -> bool {
    let texts = command.iter().filter_map(|word| word.to_str());
    let mut words = texts.flat_map(str::split_whitespace);
    let is_client = |word: &str| CLIENTS.iter().any(|name| Path::new(word).ends_with(name));
    words.any(is_client) && words.any(|word| STARTING_VERBS.contains(&word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_found_behind_wrappers_and_options() {
        for (command, expected) in [
            (&["docker", "run", "rooms"][..], true),
            (&["sudo", "/usr/bin/podman", "--remote", "run", "rooms"], true),
            (&["sh", "-c", "exec docker compose up"], true),
            (&["npm", "run", "docker"], false),
            (&["./my-docker", "run"], false),
        ] {
            let words: Vec<OsString> = command.iter().map(OsString::from).collect();
            assert_eq!(starts_container(&words), expected, "{command:?}");
        }
    }
}
