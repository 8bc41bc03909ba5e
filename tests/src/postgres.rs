//! A PostgreSQL server with a folder of its own.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;

use crate::command::{assert_success, text};
use crate::paths::needed_path;
use crate::process::Process;
use crate::wait::until;

/// The name of the superuser.
pub const USER: &str = "tester";
/// The user `nobody`. PostgreSQL does not run as root, and CI does.
const NOBODY: u32 = 65_534;

/// A server. Its data is in `data`, and it trusts all clients. Dropping it stops it.
pub struct Postgres {
    server: Option<Process>,
    dir: TempDir,
    port: u16,
}

impl Postgres {
    /// Creates the data of a server, but does not start it.
    pub fn create(port: u16) -> Self {
        let postgres = Self { server: None, dir: tempfile::tempdir().unwrap(), port };
        give_away(postgres.dir.path());
        let mut creation = postgres.program("initdb");
        assert_success(
            &creation.args(["--no-sync", "--no-locale", "-U", USER, "data"]).output().unwrap(),
        );
        postgres.write("data/pg_hba.conf", "local all all trust\nhost all all all trust\n");
        postgres
    }

    /// Starts the server with these further arguments, and waits until it answers.
    pub fn start(&mut self, arguments: &[&str]) {
        let mut server = self.program("postgres");
        server.args(["-D", "data", "-F", "-p", &self.port.to_string(), "-k"]).arg(self.dir.path());
        server.args(arguments);
        self.server = Some(Process::spawn(server));
        until("the database", || self.psql("SELECT 1").status.success().then_some(()));
    }

    /// Stops the server without a checkpoint, as in a crash.
    pub fn crash(&mut self) {
        // This signal ends the server's children, too.
        if let Some(mut server) = self.server.take() {
            server.signal(Signal::QUIT);
            server.ended();
        }
    }

    /// Sends a signal to all processes of the server, such as to freeze them.
    pub fn signal_all(&self, signal: Signal) {
        let Some(server) = &self.server else { return };
        server.signal(signal);
        let children = format!("/proc/{0}/task/{0}/children", server.id());
        for child in fs::read_to_string(children).unwrap().split_whitespace() {
            kill_process(Pid::from_raw(child.parse().unwrap()).unwrap(), signal).ok();
        }
    }

    /// Starts PgBouncer in transaction mode at this address, with few connections.
    pub fn start_pooler(&self, listen: SocketAddr) -> Process {
        let (address, port) = (listen.ip(), listen.port());
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user={USER}\n\
             [pgbouncer]\nlisten_addr = {address}\nlisten_port = {port}\nunix_socket_dir =\n\
             auth_type = any\npool_mode = transaction\ndefault_pool_size = 2\n\
             server_login_retry = 1\n",
            self.port,
        );
        let mut pooler = self.command(needed_path("MANDOLINE_PGBOUNCER"));
        pooler.arg(self.write("pgbouncer.ini", settings));
        let pooler = Process::spawn(pooler);
        pooler.until_logged("process up");
        pooler
    }

    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Runs statements, and returns their rows without a heading.
    pub fn run(&self, sql: &str) -> String {
        let output = self.psql(sql);
        assert_success(&output);
        text(&output.stdout).trim_end().to_owned()
    }

    /// Writes a file that only the server may read, and returns its path.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        give_away(&path);
        path
    }

    /// Returns a command that runs in the server's folder, and as its user.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(program.as_ref());
        command.current_dir(self.dir.path());
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    fn program(&self, name: &str) -> Command {
        self.command(needed_path("MANDOLINE_POSTGRES").join(name))
    }

    fn psql(&self, sql: &str) -> Output {
        let mut psql = self.program("psql");
        psql.args(["-XAtq", "-p", &self.port.to_string(), "-h"]).arg(self.dir.path());
        psql.args(["-c", sql, "postgres", USER]).output().unwrap()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.crash();
    }
}

fn give_away(path: &Path) {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }
}
