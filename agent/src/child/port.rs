//! Tells a command its port, and notices a server that listens at another one.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::transport::Endpoint;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::child::tree::{ProcessTree, ServerProcess, TcpSocket};

const PORT: &str = "{port}";
const SOCKET: &str = "{socket}";
/// The default ports of common frameworks. Any other port may be for metrics or a debugger, which a
/// server opens long before its own.
const USUAL_PORTS: [u16; 6] = [3000, 4000, 5000, 8000, 8080, 50051];
/// A server that is idle at such a port for this long has finished its start.
const IDLE_FOR: Duration = Duration::from_secs(30);
/// More CPU time than an idle server takes in that time.
const IDLE_CPU_MAX: Duration = Duration::from_millis(500);

pub(crate) fn port_of(address: &Address) -> u16 {
    let port = address.as_str().rsplit(':').next().and_then(|port| port.parse().ok());
    port.expect("an address has a port")
}

/// Replaces `{port}` or `{socket}` in the arguments of a command.
pub(crate) fn with_endpoint(command: &[OsString], server: &Endpoint) -> Vec<OsString> {
    let (placeholder, value) = match server {
        Endpoint::Tcp(address) => (PORT, port_of(address).to_string()),
        Endpoint::Unix(path) => (SOCKET, path.display().to_string()),
    };
    let fill = |arg: &OsString| match with_placeholder(arg, placeholder) {
        Some(arg) => arg.replace(placeholder, &value).into(),
        None => arg.clone(),
    };
    command.iter().map(fill).collect()
}

/// Returns true if a command takes its port from `{port}`.
pub(crate) fn names_port(command: &[OsString]) -> bool {
    command.iter().any(|arg| with_placeholder(arg, PORT).is_some())
}

/// Returns true if a command listens at the Unix socket `{socket}`.
pub(crate) fn names_socket(command: &[OsString]) -> bool {
    command.iter().any(|arg| with_placeholder(arg, SOCKET).is_some())
}

/// An argument with a space or a quote is a script, which may mean something else by the braces.
fn with_placeholder<'a>(arg: &'a OsStr, placeholder: &str) -> Option<&'a str> {
    let is_script = |arg: &str| arg.contains(|c: char| c.is_whitespace() || "\"'`$".contains(c));
    arg.to_str().filter(|arg| arg.contains(placeholder) && !is_script(arg))
}

/// Watches a server that has not opened its port yet.
pub(crate) struct PortWatch {
    tree: ProcessTree,
    /// `None` if the server has a Unix socket.
    port: Option<u16>,
    /// Whether the agent chose the port.
    is_chosen: bool,
    /// Set while the server listens only at other ports.
    idle_since: Option<CpuSample>,
}

/// The CPU time that a server had used at some moment.
#[derive(Clone, Copy)]
struct CpuSample {
    at: Instant,
    cpu_time: Duration,
}

/// A server that listens only at other ports.
pub(crate) struct WrongPort {
    pub(crate) error: UserError,
    /// Whether further waiting is pointless.
    pub(crate) is_final: bool,
}

impl PortWatch {
    pub(crate) fn new(tree: ProcessTree, server: &Endpoint, is_chosen: bool) -> Self {
        Self { tree, port: server.address().map(port_of), is_chosen, idle_since: None }
    }

    /// Scans the server's ports. Returns an error to report if it listens only at other ports.
    pub(crate) async fn scan(&mut self) -> Option<WrongPort> {
        let (tree, port) = (self.tree, self.port?);
        let idle_since = self.idle_since.take();
        let (ports, cpu_time) = spawn_blocking(move || listening(tree)).await.ok()??;
        if ports.contains(&port) {
            return None;
        }
        let usual_port = ports.iter().find(|port| USUAL_PORTS.contains(port));
        let other_port = usual_port.or_else(|| ports.first())?;

        let is_idle = |before: &CpuSample| cpu_time <= before.cpu_time + IDLE_CPU_MAX;
        let idle_since = idle_since
            .filter(is_idle)
            .unwrap_or_else(|| CpuSample { at: Instant::now(), cpu_time });
        self.idle_since = Some(idle_since);

        let error =
            UserError::new(format!("the server listens at port {other_port}, and not at {port}"));
        let for_option = format!("--for http://127.0.0.1:{other_port}");
        let error = if self.is_chosen {
            error.because("it seems to ignore the variable PORT").try_this(format!(
                "name the port in its command, such as `--port {PORT}`, or give {for_option}. If it only starts slowly, give --healthy-within"
            ))
        } else {
            error.try_this(for_option)
        };
        Some(WrongPort {
            error,
            is_final: self.is_chosen && usual_port.is_some() && idle_since.at.elapsed() >= IDLE_FOR,
        })
    }
}

/// Returns the ports at which a server listens, and its CPU time.
fn listening(tree: ProcessTree) -> Option<(BTreeSet<u16>, Duration)> {
    let processes = tree.processes()?;
    let own: BTreeSet<u64> = processes.iter().flat_map(ServerProcess::sockets).collect();
    let sockets = if own.is_empty() { Vec::new() } else { TcpSocket::all() };
    let listeners = sockets.iter().filter(|it| it.peer.is_none() && own.contains(&it.inode));
    Some((
        listeners.map(|it| it.local.port()).collect(),
        processes.iter().map(|it| it.cpu_time).sum(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_replaces_its_placeholder_but_not_in_a_script() {
        for (arg, filled) in [
            ("{port}", "81"),
            ("--bind=127.0.0.1:{port}", "--bind=127.0.0.1:81"),
            ("print(f'{port}')", "print(f'{port}')"),
            ("serve --port ${port}", "serve --port ${port}"),
        ] {
            assert_eq!(with_endpoint(&[arg.into()], &"a:81".parse().unwrap()), [filled]);
        }
    }
}
