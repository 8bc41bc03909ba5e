//! Keys translated through a table in a real PostgreSQL server, which reports changes itself.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use mandoline_upstream::tls::{UpstreamTls, UpstreamTlsFiles};
use mandoline_upstream::transport::Endpoint;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, MutexGuard};

use super::client_tls::pem;
use super::harness::{Backend, Fixture, key_at, within};
use super::keys::{halves, owner};
use crate::lookup::{Lookup, LookupError, LookupLimits};
use crate::tables::LookupTable;
use crate::tables::postgres::PostgresTable;
use crate::tables::secret::Secret;

/// Longer than any test, so that changes are never noticed by expiry.
const LONG: Duration = Duration::from_secs(600);
/// The time for a server to start on a busy machine.
const START_WITHIN: Duration = Duration::from_secs(60);
/// Runs one server at a time, because each has a dozen processes.
static TURN: Mutex<()> = Mutex::const_new(());

/// A PostgreSQL server with its own data directory and Unix socket. Dropping it stops the server.
struct Server {
    programs: PathBuf,
    folder: tempfile::TempDir,
    /// The TCP port, which also names the Unix socket. The settings are further options.
    port: u16,
    settings: Vec<String>,
    child: Option<Child>,
    _turn: MutexGuard<'static, ()>,
}

impl Server {
    /// Starts a server with a table of shops.
    async fn start() -> Self {
        Self::start_with(5432, &["listen_addresses="]).await
    }

    /// Does the same with further server settings.
    async fn start_with(port: u16, settings: &[&str]) -> Self {
        let programs = std::env::var_os("MANDOLINE_POSTGRES")
            .expect("MANDOLINE_POSTGRES names the folder of PostgreSQL's programs");
        let turn = TURN.lock().await;
        let folder = tempfile::tempdir().unwrap();
        let settings = settings.iter().map(|setting| (*setting).to_owned()).collect();
        let mut server =
            Self { programs: programs.into(), folder, port, settings, child: None, _turn: turn };
        if let Some((user, group)) = someone_else() {
            chown(server.folder.path(), Some(user), Some(group)).unwrap();
        }
        let password = server.keep("password", b"open sesame");
        server.keep("chain", &fs::read(pem("first.pem")).unwrap());
        server.keep("key", &fs::read(pem("first.key")).unwrap());
        let output = server
            .program("initdb")
            .args(["--no-sync", "--no-locale", "--encoding=UTF8", "--username=proxy"])
            .args(["--auth=scram-sha-256", "--pwfile"])
            .arg(&password)
            .arg(server.data())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        server.serve().await;
        server.run(
            "create table shops (domain text, shard text); \
             create table numbers (number integer, shard integer); \
             create function tell() returns trigger language plpgsql as $$ begin \
             if tg_op = 'TRUNCATE' then perform pg_notify('Shops \"changed\"', ''); return null; end if; \
             if tg_op <> 'INSERT' then perform pg_notify('Shops \"changed\"', old.domain); end if; \
             if tg_op <> 'DELETE' then perform pg_notify('Shops \"changed\"', new.domain); end if; \
             return null; end $$; \
             create trigger tell after insert or update or delete on shops for each row execute function tell(); \
             create trigger tell_all after truncate on shops for each statement execute function tell(); \
             insert into shops values ('a.org', '7'), ('b.org', 'eu-1'), ('two', '1'), ('two', '2'), \
             ('empty', ''), ('null', null); \
             insert into numbers values (1, 10), (2, 20);",
        );
        server
    }

    /// Writes a file that only the server may read.
    fn keep(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.folder.path().join(name);
        fs::write(&path, bytes).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        if let Some((user, group)) = someone_else() {
            chown(&path, Some(user), Some(group)).unwrap();
        }
        path
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Returns a command for a PostgreSQL program, as a user other than root.
    fn program(&self, name: &str) -> Command {
        let mut command = Command::new(self.programs.join(name));
        command.current_dir(self.folder.path()).stdin(Stdio::null());
        if let Some((user, group)) = someone_else() {
            command.uid(user).gid(group);
        }
        command
    }

    async fn serve(&mut self) {
        let child = self
            .program("postgres")
            .arg("-D")
            .arg(self.data())
            .arg("-k")
            .arg(self.folder.path())
            .args(["-p", &self.port.to_string(), "-c", "fsync=off"])
            .args(self.settings.iter().flat_map(|setting| ["-c", setting]))
            .stdout(Stdio::null())
            .stderr(fs::File::create(self.folder.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        self.child = Some(child);
        // The server listens before it accepts logins.
        let mut again = tokio::time::interval(Duration::from_millis(20));
        let letting_in = async {
            while !self.sql("select 1").status.success() {
                again.tick().await;
            }
        };
        tokio::time::timeout(START_WITHIN, letting_in).await.expect("PostgreSQL lets us in");
    }

    /// Stops the server at once, even with open connections.
    fn stop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        let pid = rustix::process::Pid::from_child(&child);
        // This is PostgreSQL's "immediate" mode, which also ends the processes behind connections.
        let _: Result<(), _> = rustix::process::kill_process(pid, rustix::process::Signal::QUIT);
        drop(child.wait());
    }

    fn socket(&self) -> PathBuf {
        self.folder.path().join(format!(".s.PGSQL.{}", self.port))
    }

    fn sql(&self, statements: &str) -> std::process::Output {
        self.program("psql")
            .env("PGPASSWORD", "open sesame")
            .args(["-X", "-q", "-v", "ON_ERROR_STOP=1", "-U", "proxy", "-d", "postgres", "-h"])
            .arg(self.folder.path())
            .args(["-p", &self.port.to_string(), "-c", statements])
            .output()
            .unwrap()
    }

    fn run(&self, statements: &str) {
        let output = self.sql(statements);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    fn table(&self, query: &str) -> PostgresTable {
        PostgresTable {
            endpoint: Endpoint::Unix(self.socket().into()),
            tls: None,
            user: "proxy".to_owned(),
            password: Some(Secret("open sesame".to_owned())),
            database: "postgres".to_owned(),
            query: query.to_owned(),
            listen: None,
        }
    }

    fn shops(&self) -> PostgresTable {
        let listen = Some("Shops \"changed\"".to_owned());
        PostgresTable { listen, ..self.table("select shard from shops where domain = $1") }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns a user for PostgreSQL if the tests run as root: its own user, or else nobody.
fn someone_else() -> Option<(u32, u32)> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let users = fs::read_to_string("/etc/passwd").unwrap();
    let ids = |name: &str| {
        let line = users.lines().find(|line| line.split(':').next() == Some(name))?;
        let mut parts = line.split(':').skip(2).map(|id| id.parse().unwrap());
        Some((parts.next()?, parts.next()?))
    };
    Some(ids("postgres").or_else(|| ids("nobody")).expect("there is a user that is not root"))
}

fn start(table: PostgresTable, limits: LookupLimits) -> Lookup {
    LookupTable::Postgres(Box::new(table)).start("shops", limits).unwrap()
}

fn generous_limits() -> LookupLimits {
    LookupLimits {
        within: Duration::from_secs(10),
        ttl: LONG,
        negative_ttl: LONG,
        ..LookupLimits::default()
    }
}

/// Repeats a lookup until it has this answer.
async fn becomes(lookup: &Lookup, key: &str, answer: Result<&str, LookupError>) {
    let answer = answer.map(str::as_bytes);
    within(&format!("{key} to be {answer:?}"), async {
        while lookup.find(key.as_bytes()).await.as_deref() != answer.as_ref().map(|answer| *answer)
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn rows_of_a_real_server_are_found_and_it_says_what_changes() {
    let mut server = Server::start().await;
    let lookup = start(server.shops(), generous_limits());
    for (key, wanted) in [
        (&b"a.org"[..], Ok(&b"7"[..])),
        (b"b.org", Ok(b"eu-1")),
        (b"none", Err(LookupError::NotFound)),
        (b"null", Err(LookupError::NotFound)),
        (b"two", Err(LookupError::TwoAnswers)),
        (b"empty", Err(LookupError::BadLength(0))),
        (b"' or true --", Err(LookupError::NotFound)),
        // The key is invalid in the server's encoding, so no row has it.
        (b"\xff\xfe", Err(LookupError::NotFound)),
        (b"a\0b", Err(LookupError::NotFound)),
    ] {
        assert_eq!(lookup.find(key).await.as_deref(), wanted.as_ref().map(|answer| *answer));
    }
    // Changes, new rows and deleted rows are noticed long before answers expire.
    within("the server to be listened to", async {
        while lookup.stats().flushes == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    becomes(&lookup, "a.org", Ok("7")).await;
    becomes(&lookup, "b.org", Ok("eu-1")).await;
    becomes(&lookup, "none", Err(LookupError::NotFound)).await;
    let queries = lookup.stats().queries;
    server.run("update shops set shard = '8' where domain = 'a.org'; insert into shops values ('none', 'x')");
    becomes(&lookup, "a.org", Ok("8")).await;
    becomes(&lookup, "none", Ok("x")).await;
    server.run("delete from shops where domain = 'none'");
    becomes(&lookup, "none", Err(LookupError::NotFound)).await;
    // Only the changed keys were queried again.
    assert_eq!(lookup.find(b"b.org").await.as_deref(), Ok(&b"eu-1"[..]));
    let stats = lookup.stats();
    assert_eq!((stats.queries - queries, stats.flushes), (3, 1));
    server.run("notify \"Shops \"\"changed\"\"\"");
    within("everything to be forgotten", async {
        while lookup.stats().flushes == 1 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;

    // While the server is down, cached answers are used. Changes from that time are noticed
    // afterwards.
    becomes(&lookup, "a.org", Ok("8")).await;
    server.stop();
    assert_eq!(lookup.find(b"a.org").await.as_deref(), Ok(&b"8"[..]));
    assert!(matches!(lookup.find(b"unheard").await, Err(LookupError::Unavailable(_))));
    server.serve().await;
    server.run("alter table shops disable trigger tell; update shops set shard = '9' where domain = 'a.org'");
    becomes(&lookup, "a.org", Ok("9")).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_query_that_hangs_ends_there_too_and_keeps_nobody_waiting() {
    let server = Server::start().await;
    let query =
        "select case when $1 = 'hang' then (select 'x' from pg_sleep(600)) else 'at once' end";
    let limits = LookupLimits { within: Duration::from_millis(500), ..generous_limits() };
    let lookup = start(server.table(query), limits);
    // The first connection takes a while on a busy machine.
    becomes(&lookup, "a", Ok("at once")).await;
    let (hanging, other) = tokio::join!(lookup.find(b"hang"), becomes(&lookup, "b", Ok("at once")));
    assert_eq!((hanging, other), (Err(LookupError::TimedOut), ()));
    within("the server to be rid of the query", async {
        let running = "do $$ begin assert not exists (select from pg_stat_activity \
                       where state = 'active' and application_name = 'mandoline-proxy'); end $$";
        let mut again = tokio::time::interval(Duration::from_millis(20));
        while !server.sql(running).status.success() {
            again.tick().await;
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_login_or_a_query_that_cannot_work_says_why() {
    let server = Server::start().await;
    let shops = server.shops();
    for (table, why) in [
        (
            PostgresTable { password: Some(Secret("open barley".to_owned())), ..shops.clone() },
            "password authentication failed",
        ),
        (PostgresTable { password: None, ..shops.clone() }, "set password_file"),
        (PostgresTable { database: "nowhere".to_owned(), ..shops.clone() }, "does not exist"),
        (PostgresTable { query: "selekt 1".to_owned(), ..shops.clone() }, "syntax error"),
        (PostgresTable { query: "select 'x'".to_owned(), ..shops.clone() }, "parameter"),
        (
            PostgresTable {
                query: "delete from shops where domain = $1".to_owned(),
                ..shops.clone()
            },
            "read-only transaction",
        ),
        (PostgresTable { endpoint: "127.0.0.1:1".parse().unwrap(), ..shops }, "127.0.0.1:1"),
    ] {
        let Err(LookupError::Unavailable(message)) =
            start(table, generous_limits()).find(b"a.org").await
        else {
            panic!("{why}: it was answered");
        };
        assert!(message.contains(why), "{why}: {message}");
    }
    // A numeric column has no row for a key that is not a number.
    let numbers = server.table("select shard from numbers where number = $1");
    let lookup = start(numbers, generous_limits());
    assert_eq!(lookup.find(b"2").await.as_deref(), Ok(&b"20"[..]));
    for none in [&b"3"[..], b"two", b"99999999999999999999"] {
        assert_eq!(lookup.find(none).await, Err(LookupError::NotFound));
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_key_that_changes_its_name_and_a_table_that_is_emptied_are_heard_of() {
    let server = Server::start().await;
    let lookup = start(server.shops(), generous_limits());
    within("the server to be listened to", async {
        while lookup.stats().flushes == 0 {
            lookup.find(b"a.org").await.unwrap();
        }
    })
    .await;
    becomes(&lookup, "a.org", Ok("7")).await;
    becomes(&lookup, "c.org", Err(LookupError::NotFound)).await;
    server.run("update shops set domain = 'c.org' where domain = 'a.org'");
    becomes(&lookup, "a.org", Err(LookupError::NotFound)).await;
    becomes(&lookup, "c.org", Ok("7")).await;
    becomes(&lookup, "b.org", Ok("eu-1")).await;
    server.run("truncate shops");
    becomes(&lookup, "b.org", Err(LookupError::NotFound)).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_table_may_change_its_types_while_it_is_asked() {
    let server = Server::start().await;
    // Nothing is cached, so each lookup reaches the server.
    let limits =
        LookupLimits { ttl: Duration::ZERO, negative_ttl: Duration::ZERO, ..generous_limits() };
    let lookup = start(server.table("select shard from numbers where number = $1"), limits);
    let asks = async |key: &[u8], wanted: &[u8]| {
        assert_eq!(lookup.find(key).await.as_deref(), Ok(wanted));
    };
    asks(b"2", b"20").await;
    server.run("alter table numbers alter column shard type varchar(20)");
    asks(b"2", b"20").await;
    server.run(
        "alter table numbers alter column number type text; insert into numbers values ('x', 'y')",
    );
    asks(b"x", b"y").await;
    server.run("alter table numbers alter column shard type numeric using 1.50");
    asks(b"2", b"1.50").await;
    server.run("drop table numbers; create table numbers (number text, shard bool)");
    server.run("insert into numbers values ('2', true), ('3', null)");
    asks(b"2", b"t").await;
    assert_eq!(lookup.find(b"3").await, Err(LookupError::NotFound));
    // All queries use the first connection.
    server.run(
        "do $$ begin assert 1 = (select count(*) from pg_stat_activity where application_name = 'mandoline-proxy'); end $$",
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_password_is_shown_as_the_server_has_prepared_it() {
    let server = Server::start().await;
    // The Roman numeral nine as a single character, a no-break space and a soft hyphen. SASLprep
    // turns this into "IX a" (RFC 4013).
    let password = "\u{2168}\u{a0}\u{ad}a";
    server.run(&format!(
        "create role other login password '{password}'; grant select on shops to other"
    ));
    let table = PostgresTable {
        user: "other".to_owned(),
        password: Some(Secret(password.to_owned())),
        ..server.shops()
    };
    assert_eq!(start(table, generous_limits()).find(b"a.org").await.as_deref(), Ok(&b"7"[..]));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_shard_is_looked_up_in_postgresql() {
    let server = Server::start().await;
    let (owners, _tasks) = halves().await;
    let lookup = start(server.shops(), generous_limits());
    let fixture = Fixture::with(owners, |config| {
        key_at(config, "host");
        config.translate(lookup);
    });
    let ask = "GET / HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n\r\n";
    let served_by = async || {
        let answer = fixture.talk(ask).await;
        assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
        answer.split("\r\n\r\n").nth(1).unwrap().split(' ').next().unwrap().to_owned()
    };
    assert_eq!(served_by().await, owner(b"7"));
    let other = (0..).map(|n| n.to_string()).find(|n| owner(n.as_bytes()) != owner(b"7")).unwrap();
    server.run(&format!("update shops set shard = '{other}' where domain = 'a.org'"));
    within("requests to go to the other shard", async {
        while served_by().await != owner(other.as_bytes()) {}
    })
    .await;
}

/// An impostor that asks for a SCRAM password. After this many messages it accepts the client
/// without having proved that it knows the password.
async fn impostor(after: usize) -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let message = |tag: u8, body: &[u8]| {
        let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
        [&[tag][..], &length, body].concat()
    };
    let asks = message(b'R', b"\0\0\0\x0aSCRAM-SHA-256\0\0");
    let lets_in = [message(b'R', &[0; 4]), message(b'Z', b"I")].concat();
    drop(tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_message(&mut stream).await;
        stream.write_all(&asks).await.unwrap();
        let client_first = read_message(&mut stream).await;
        if after == 2 {
            let nonce = client_first.split_once("r=").unwrap().1;
            let challenge = format!("\0\0\0\x0br={nonce}more,s=QSXCR+Q6sek8bf92,i=1");
            stream.write_all(&message(b'R', challenge.as_bytes())).await.unwrap();
            read_message(&mut stream).await;
        }
        stream.write_all(&lets_in).await.unwrap();
        // Wait until the client disconnects.
        drop(stream.read_to_end(&mut Vec::new()).await);
    }));
    address.to_string().parse().unwrap()
}

/// Reads the next message, which is short enough to arrive in one piece.
async fn read_message(stream: &mut TcpStream) -> String {
    let mut buffer = [0; 1 << 12];
    let length = stream.read(&mut buffer).await.unwrap();
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

#[tokio::test]
async fn a_server_that_does_not_show_that_it_knows_the_password_is_not_believed() {
    for after in [1, 2] {
        let table = PostgresTable {
            endpoint: impostor(after).await,
            tls: None,
            user: "proxy".to_owned(),
            password: Some(Secret("open sesame".to_owned())),
            database: "postgres".to_owned(),
            query: "select $1".to_owned(),
            listen: None,
        };
        let Err(LookupError::Unavailable(message)) =
            start(table, generous_limits()).find(b"a.org").await
        else {
            panic!("it was believed after {after}");
        };
        assert!(message.contains("unexpected message from server"), "{message}");
    }
}

/// Returns TLS settings for a server with this name and authority.
fn tls(name: &str, authority: &str) -> Option<Arc<UpstreamTls>> {
    let authorities = pem(authority);
    let name = Some(name.to_owned());
    Some(Arc::new(
        UpstreamTls::load(UpstreamTlsFiles { authorities, identity: None, name }).unwrap(),
    ))
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_server_is_spoken_to_by_tls_if_it_can_and_is_the_right_one() {
    let address = Backend::unused_address().await;
    let settings =
        ["ssl=on", "ssl_cert_file=../chain", "ssl_key_file=../key", "listen_addresses=127.0.0.1"];
    let server = Server::start_with(address.port(), &settings).await;
    let query = "select version from pg_stat_ssl where pid = pg_backend_pid() and $1 <> ''";
    let by = |tls| {
        let endpoint = address.to_string().parse().unwrap();
        start(PostgresTable { endpoint, tls, ..server.table(query) }, generous_limits())
    };
    let lookup = by(tls("first.example", "authority.pem"));
    assert_eq!(lookup.find(b"x").await.as_deref(), Ok(&b"TLSv1.3"[..]));
    assert_eq!(by(None).find(b"x").await, Err(LookupError::NotFound));
    for bad in [tls("second.example", "authority.pem"), tls("first.example", "impostor.pem")] {
        let Err(LookupError::Unavailable(message)) = by(bad).find(b"x").await else {
            panic!("it was believed")
        };
        assert!(message.contains("TLS handshake"), "{message}");
    }
    // The server offers no TLS on its Unix socket, so the connection must fail.
    let plain = PostgresTable { tls: tls("first.example", "authority.pem"), ..server.table(query) };
    let Err(LookupError::Unavailable(message)) = start(plain, generous_limits()).find(b"x").await
    else {
        panic!("it was answered in clear text");
    };
    assert!(message.contains("server does not support TLS"), "{message}");
}
