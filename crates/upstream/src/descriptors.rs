//! The process's limit of open files and sockets, and the share for clients.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit as far as the process may, and returns it. Most systems start a process with
/// 1,024, for programs that use `select`.
pub fn raise() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.unwrap_or(u64::MAX);
    let highest = limit.maximum.unwrap_or(OPEN_MAX);
    let raised = Rlimit { current: Some(highest), ..limit };
    if current < highest && setrlimit(Resource::Nofile, raised).is_ok() { highest } else { current }
}

/// Returns the number of client connections that fit within the limit.
pub fn for_clients() -> usize {
    share(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
}

/// Reserves four fifths for clients. The rest is for connections to tasks, which many requests
/// share, and for other files.
fn share(descriptors: u64) -> usize {
    let share = usize::try_from(descriptors / 5 * 4).unwrap_or(usize::MAX);
    share.clamp(1, CONNECTIONS_MAX)
}

/// The largest limit of client connections.
pub const CONNECTIONS_MAX: usize = 1_000_000;
/// The limit to ask for if there is no hard limit, as on macOS. Its setrlimit(2) rules out an
/// infinite limit, and names this one.
const OPEN_MAX: u64 = 10_240;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_fifths_are_for_clients() {
        let shares = [0, 1_024, 20_000, u64::MAX].map(share);
        assert_eq!(shares, [1, 816, 16_000, CONNECTIONS_MAX]);
    }

    #[test]
    fn the_limit_is_raised_to_the_highest() {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let highest = maximum.unwrap_or(OPEN_MAX).max(current.unwrap_or(u64::MAX));
        assert_eq!(raise(), highest);
        assert_eq!(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX), highest);
        assert_eq!(for_clients(), share(highest));
    }
}
