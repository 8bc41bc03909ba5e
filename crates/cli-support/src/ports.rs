//! Binds ports. If a port is taken, the error names its process.
//!
//! The name comes from `/proc`. So it works only on Linux, and this user must be allowed to inspect
//! the process.

use std::fs;
use std::net::{SocketAddr, TcpListener};

use mandoline_core::model::user_error::UserError;

/// Listens on `address`. `option` is the flag that sets the address. If the port is taken, the
/// error names its process.
pub fn bind(address: SocketAddr, what: &str, option: &str) -> Result<TcpListener, UserError> {
    let listener =
        TcpListener::bind(address).map_err(|error| explain_taken(address, what, option, &error))?;
    // tokio needs non-blocking sockets.
    listener
        .set_nonblocking(true)
        .map_err(|error| UserError::new(format!("cannot use {address}")).because(error))?;
    Ok(listener)
}

/// Returns the error for an address that cannot be used. `option` is the flag that sets another
/// one.
pub fn explain_taken(
    address: SocketAddr,
    what: &str,
    option: &str,
    error: &std::io::Error,
) -> UserError {
    let failure = UserError::new(format!("cannot listen on {address} for {what}"));
    match error.kind() {
        std::io::ErrorKind::AddrInUse => match port_owner(address.port()) {
            Some((pid, command)) => failure
                .because(format!("the port is taken by process {pid} ({command})"))
                .try_this(format!("stop it with `kill {pid}`, or set another port with {option}")),
            None if !cfg!(target_os = "linux") => {
                failure.because("the port is taken by another process").try_this(format!(
                    "find it with `lsof -i :{}`, or set another port with {option}",
                    address.port()
                ))
            }
            None => failure
                .because("the port is taken by a process that this user may not inspect")
                .try_this(format!("set another port with {option}")),
        },
        _ => {
            failure.because(error).try_this(format!("set an address of this machine with {option}"))
        }
    }
}

/// Returns the process that holds a port, and its command.
fn port_owner(port: u16) -> Option<(u32, String)> {
    let sockets: Vec<String> = ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .filter_map(|table| fs::read_to_string(table).ok())
        .flat_map(|table| listening_sockets(&table, port))
        .collect();
    if sockets.is_empty() {
        return None;
    }
    let mut pids = fs::read_dir("/proc")
        .ok()?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let holds = |pid: &u32| {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        let mut targets = files.filter_map(|file| fs::read_link(file.path()).ok());
        targets.any(|target| sockets.iter().any(|socket| target.as_os_str() == socket.as_str()))
    };
    let pid = pids.find(holds)?;
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let args = line.split(|b| *b == 0).map(String::from_utf8_lossy);
    let command: Vec<String> = args.take(3).map(|arg| arg.chars().take(60).collect()).collect();
    Some((pid, command.join(" ").trim().to_owned()))
}

/// Returns the sockets that listen on `port`, from the kernel's table. Their names are those in
/// `/proc/PID/fd`.
fn listening_sockets(table: &str, port: u16) -> Vec<String> {
    let socket = |line: &str| -> Option<String> {
        // Columns: slot, local address, remote address, state (0A: listening), five more, then the
        // inode.
        let mut columns = line.split_whitespace();
        let (_, local) = columns.nth(1)?.rsplit_once(':')?;
        let listens = columns.nth(1)? == "0A";
        let inode = columns.nth(5)?;
        let is_match = listens && u16::from_str_radix(local, 16).ok()? == port;
        is_match.then(|| format!("socket:[{inode}]"))
    };
    table.lines().filter_map(socket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_table_is_read() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   0: 0100007F:1CE8 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1 0\n   1: 0100007F:1CE8 0100007F:9999 01 00000000:00000000 00:00000000 00000000     0        0 4712 1 0\n";
        assert_eq!(listening_sockets(table, 7400), ["socket:[4711]"]);
        assert!(listening_sockets(table, 7401).is_empty());
    }

    #[test]
    fn a_taken_port_is_named_with_who_holds_it() {
        let first = bind("127.0.0.1:0".parse().unwrap(), "tests", "--listen").unwrap();
        let address = first.local_addr().unwrap();
        let failure = bind(address, "the assigner's clients", "--listen").unwrap_err().to_string();
        let what = format!("error: cannot listen on {address} for the assigner's clients");
        assert!(failure.starts_with(&what), "{failure}");
        assert!(failure.ends_with("set another port with --listen"), "{failure}");
        if cfg!(target_os = "linux") {
            let me = format!("the port is taken by process {}", std::process::id());
            assert!(failure.contains(&me), "{failure}");
        }
    }
}
