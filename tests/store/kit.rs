//! Databases for tests, and maps that use them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mandoline::key_engine::{
    DatabaseIdentity, ListedAlarm, ListedRow, OldRows, Row, RowExpiry, Stamp, Store, StoreNews,
    WallTime,
};
use mandoline::keyed::{Error, Keyed, Value};
use mandoline::testing::TestService;
use mandoline::{Generation, JobName, Slice};
use mandoline_store::{Database, TakeOver};
use mandoline_tests::paths::{path_in, repository_path};
use mandoline_tests::ports::free_address;
use mandoline_tests::postgres::{Postgres, USER};
use mandoline_tests::wait::TEST_TIMEOUT;
use tempfile::TempDir;
use tokio::sync::RwLock;
use tokio::time::{sleep, timeout};

/// The incarnation of each test service.
pub(crate) const INCARNATION: u64 = 1;

/// An empty database of either kind.
pub(crate) enum Place {
    File(TempDir),
    Server(Postgres),
}

impl Place {
    pub(crate) fn sqlite() -> Self {
        Self::File(tempfile::tempdir().unwrap())
    }

    pub(crate) fn postgres() -> Self {
        Self::Server(start_postgres())
    }

    pub(crate) fn url(&self) -> String {
        match self {
            Self::File(dir) => format!("sqlite:{}", path_in(dir.path(), "store")),
            Self::Server(server) => url_of(server.port()),
        }
    }

    /// Runs statements behind the back of the store.
    pub(crate) fn run(&self, sql: &str) {
        match self {
            Self::File(dir) => {
                let connection = rusqlite::Connection::open(dir.path().join("store")).unwrap();
                connection.execute_batch(sql).unwrap();
            }
            Self::Server(server) => drop(server.run(sql)),
        }
    }

    /// Returns the number that a query selects.
    pub(crate) fn number(&self, query: &str) -> u32 {
        match self {
            Self::File(dir) => {
                let connection = rusqlite::Connection::open(dir.path().join("store")).unwrap();
                connection.query_row(query, [], |row| row.get(0)).unwrap()
            }
            Self::Server(server) => server.run(query).parse().unwrap(),
        }
    }

    /// Creates the stored tables of this format, with their rows.
    pub(crate) fn load_golden(&self, format: u32) {
        let kind = if matches!(self, Self::File(_)) { "sqlite" } else { "postgres" };
        let dump = repository_path(&format!("crates/store/golden/{format}/{kind}.sql"));
        self.run(&std::fs::read_to_string(dump).unwrap());
    }
}

/// Makes two tests of each function that takes a [`Place`].
macro_rules! with_both_databases {
    ($($case:ident),* $(,)?) => {
        mod sqlite {$(
            #[tokio::test]
            async fn $case() {
                super::$case(&super::Place::sqlite()).await;
            }
        )*}
        mod postgres {$(
            #[tokio::test]
            #[ignore = "needs PostgreSQL"]
            async fn $case() {
                super::$case(&super::Place::postgres()).await;
            }
        )*}
    };
}
pub(crate) use with_both_databases;

pub(crate) fn start_postgres() -> Postgres {
    let mut server = Postgres::create(free_address().port());
    server.start(&[]);
    server
}

pub(crate) fn url_of(port: u16) -> String {
    format!("postgres://{USER}@127.0.0.1:{port}/postgres")
}

/// Sets a database up for the job.
pub(crate) async fn bound(url: &str) -> Database {
    let database = Database::create(url).await.unwrap();
    database.bind(&job(), INCARNATION, TakeOver::No).await.unwrap();
    database
}

pub(crate) fn job() -> JobName {
    "kv".parse().unwrap()
}

pub(crate) const fn stamp(token: u64, count: u64) -> Stamp {
    Stamp { token: Generation { incarnation: INCARNATION, number: token }, count }
}

pub(crate) async fn service() -> TestService {
    TestService::builder(job().as_str()).exclusive().start().await.unwrap()
}

pub(crate) async fn add_task<T: Value>(
    service: &TestService,
    name: &str,
    store: &(impl Store + Clone),
) -> Keyed<T> {
    service.add_keyed_with(name, |it| it.store(store.clone())).await.unwrap()
}

/// A service whose task `old` has all keys.
pub(crate) struct Scene<T> {
    pub(crate) service: TestService,
    pub(crate) link: Link,
    pub(crate) old: Keyed<T>,
    _place: Place,
}

impl<T: Value> Scene<T> {
    pub(crate) async fn start() -> Self {
        let place = Place::sqlite();
        let link = Link::to(&place).await;
        let service = service().await;
        let old = add_task(&service, "old", &link).await;
        service.set_and_freeze([(Slice::FULL, "old")]).await.unwrap();
        Self { service, link, old, _place: place }
    }

    /// Kills a task, and returns the next owner of all keys.
    pub(crate) async fn replace<U: Value>(&self, victim: &str, next: &str) -> Keyed<U> {
        self.service.kill(victim).await.unwrap();
        let map = add_task(&self.service, next, &self.link).await;
        self.service.set_and_freeze([(Slice::FULL, next)]).await.unwrap();
        map
    }
}

pub(crate) async fn set<T: Value>(map: &Keyed<T>, key: &str, value: T) -> Result<(), Error> {
    map.entry(key).await?.update(|it| *it = value).await
}

pub(crate) async fn get<T: Value + Clone>(map: &Keyed<T>, key: &str) -> Result<T, Error> {
    map.entry(key).await?.read(T::clone).await
}

/// Waits in real time, in which the store works.
pub(crate) async fn until(what: &str, mut is_met: impl AsyncFnMut() -> bool) {
    let polls = async {
        while !is_met().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, polls).await.unwrap_or_else(|_| panic!("gave up waiting for {what}"));
}

/// A real database, behind a link that counts its statements and can delay or break them.
#[derive(Clone)]
pub(crate) struct Link {
    database: Database,
    pub(crate) state: Arc<LinkState>,
}

#[derive(Default)]
pub(crate) struct LinkState {
    claims: AtomicU64,
    saves: AtomicU64,
    /// Saves wait while a test holds this.
    pub(crate) save_lock: RwLock<()>,
    is_broken: AtomicBool,
}

impl Link {
    pub(crate) async fn to(place: &Place) -> Self {
        Self { database: bound(&place.url()).await, state: Arc::default() }
    }

    /// Returns the claims and the saves that have begun so far.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.state.claims.load(Ordering::SeqCst), self.state.saves.load(Ordering::SeqCst))
    }

    pub(crate) fn set_broken(&self, is_broken: bool) {
        self.state.is_broken.store(is_broken, Ordering::SeqCst);
    }

    fn database(&self) -> Result<&Database, String> {
        let is_broken = self.state.is_broken.load(Ordering::SeqCst);
        if is_broken { Err("the link is broken".to_owned()) } else { Ok(&self.database) }
    }
}

#[tonic::async_trait]
impl Store for Link {
    fn id(&self) -> &str {
        self.database.id()
    }

    fn is_local(&self) -> bool {
        self.database.is_local()
    }

    fn takes_alarms(&self) -> bool {
        self.database.takes_alarms()
    }

    fn expect_database(&self, recorded: DatabaseIdentity) {
        self.database.expect_database(recorded);
    }

    fn unrecorded_database(&self) -> Option<DatabaseIdentity> {
        self.database.unrecorded_database()
    }

    async fn probe(&self, job: &JobName) -> Result<(), String> {
        self.database()?.probe(job).await
    }

    async fn claim(&self, job: &JobName, key: &[u8], stamp: Stamp) -> Result<Option<Row>, String> {
        self.state.claims.fetch_add(1, Ordering::SeqCst);
        self.database()?.claim(job, key, stamp).await
    }

    async fn save(&self, job: &JobName, key: &[u8], row: Row) -> Result<bool, String> {
        self.state.saves.fetch_add(1, Ordering::SeqCst);
        let _turn = self.state.save_lock.read().await;
        self.database()?.save(job, key, row).await
    }

    async fn version(&self, job: &JobName, key: &[u8]) -> Result<Stamp, String> {
        self.database()?.version(job, key).await
    }

    async fn alarms_after(
        &self,
        job: &JobName,
        after: &ListedAlarm,
    ) -> Result<Vec<ListedAlarm>, String> {
        self.database()?.alarms_after(job, after).await
    }

    async fn old_rows(
        &self,
        job: &JobName,
        first: &[u8],
        cutoff: WallTime,
    ) -> Result<OldRows, String> {
        self.database()?.old_rows(job, first, cutoff).await
    }

    async fn expire(&self, job: &JobName, rows: &[RowExpiry]) -> Result<u64, String> {
        self.database()?.expire(job, rows).await
    }

    async fn rows_from(&self, job: &JobName, first: &[u8]) -> Result<Vec<ListedRow>, String> {
        self.database()?.rows_from(job, first).await
    }

    async fn poll(&self, job: &JobName) -> Result<StoreNews, String> {
        self.database()?.poll(job).await
    }

    async fn delete_empty_rows(&self, job: &JobName) -> Result<bool, String> {
        self.database()?.delete_empty_rows(job).await
    }

    async fn carry_out(
        &self,
        job: &JobName,
        key: &[u8],
        stamp: Stamp,
        alarm: Option<WallTime>,
    ) -> Result<(), String> {
        self.database()?.carry_out(job, key, stamp, alarm).await
    }
}
