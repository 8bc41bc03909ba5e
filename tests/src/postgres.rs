//! A PostgreSQL server with a folder of its own.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use rustix::process::{Signal, geteuid};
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
