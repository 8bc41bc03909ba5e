//! Compares `Keyed<T>` with a stateless server that has the same logic and the same PostgreSQL:
//!
//!     MANDOLINE_STORE=postgres://.. cargo bench -p mandoline-store --bench stateless
//!
//! Use an empty database. Both servers use axum, and run in this process beside their HTTP clients.
//! The map's tasks run in a test service, and clients call each key's owner directly.
//!
//! The variables `TASKS`, `KEYS` and `STATE_BYTES` change the load. With `POOLER`, the map uses
//! that URL of the same database, while the stateless server goes on connecting directly.
//!
//! The CPU time is that of the whole machine, less that of the clients' thread. So the database has
//! to be on this machine, which has to run Linux and be idle otherwise.
//!
//! The stateless server has eight connections, and prepares its statements. Its
//! write is a read and a conditional update, which is cheapest for a key with one writer. If
//! another writer came in between, it repeats both in a transaction that locks the row.

mod cpu;

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{Method, Request};
use axum::routing::get;
use deadpool_postgres::{GenericClient, Manager, Pool};
use futures_util::future::try_join_all;
use http_body_util::{BodyExt as _, Empty};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mandoline::http::key::KeyFrom;
use mandoline::keyed::Entry;
use mandoline::testing::TestService;
use mandoline::{Slice, SliceKey};
use mandoline_store::{Database, TakeOver, url_from_env};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;
use tokio_postgres::NoTls;

use crate::cpu::{Outcome, machine_seconds, number_in};

/// A key's state, which has `STATE_BYTES` after its first write.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Profile {
    visits: u64,
    notes: String,
}

struct Load {
    name: &'static str,
    clients: u64,
    has_one_key: bool,
    /// Each client writes in one of this many requests.
    write_every: u64,
}

static TASKS: LazyLock<u64> = LazyLock::new(|| setting("TASKS", 1));
static KEYS: LazyLock<u64> = LazyLock::new(|| setting("KEYS", 1_000));
static STATE_BYTES: LazyLock<u64> = LazyLock::new(|| setting("STATE_BYTES", 1_024));
const LOADS: [Load; 5] = [
    // This shows what HTTP alone costs, and so the limit of the next ratio.
    Load { name: "only reads", clients: 32, has_one_key: false, write_every: u64::MAX },
    Load { name: "95 % reads", clients: 32, has_one_key: false, write_every: 20 },
    Load { name: "32 writers, one key", clients: 32, has_one_key: true, write_every: 1 },
    Load { name: "32 writers, all keys", clients: 32, has_one_key: false, write_every: 1 },
    Load { name: "a lone writer", clients: 1, has_one_key: false, write_every: 1 },
];
/// The servers take turns this often, so that a noisy moment hits both.
const TURNS: u32 = 5;

/// What a server has done in its turns.
#[derive(Clone, Copy, Default)]
struct Sums {
    requests: f64,
    seconds: f64,
    cpu_seconds: f64,
}

fn main() -> Outcome {
    let url = url_from_env()?;
    let runtime = Runtime::new()?;
    let service = runtime.block_on(TestService::builder("bench").exclusive().start())?;
    let keyed_url = std::env::var("POOLER").unwrap_or_else(|_| url.clone());
    let keyed = runtime.block_on(keyed(&service, &keyed_url))?;
    let stateless = runtime.block_on(async { serve(stateless(&url).await?).await })?;
    let servers = [keyed, vec![stateless; *KEYS as usize]];
    Builder::new_current_thread().enable_all().build()?.block_on(compare(&servers))
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("each setting is a number"))
}

/// `servers` has the address for each key, first with `Keyed<T>` and then without.
async fn compare(servers: &[Vec<SocketAddr>; 2]) -> Outcome {
    let is_test = std::env::args().any(|argument| argument == "--test");
    let turn = Duration::from_millis(if is_test { 20 } else { 1_000 });
    let client = Client::builder(TokioExecutor::new()).build_http();
    let ask = async |index: usize, method: Method, key: u64| -> Outcome {
        let server = servers[index][key as usize];
        let request = Request::builder().method(method).uri(format!("http://{server}/{key}"));
        let response = client.request(request.body(Empty::<Bytes>::new())?).await?;
        assert_eq!(response.status(), 200);
        Ok(response.collect().await.map(drop)?)
    };
    for key in 0..*KEYS {
        try_join_all([0, 1].map(|index| ask(index, Method::POST, key))).await?;
    }

    println!("{:24} {:>28} {:>28}", "", "requests a second", "CPU microseconds for each");
    println!("{:24}{}", "", "      Keyed  stateless  ratio".repeat(2));
    for load in LOADS {
        let keys = if load.has_one_key { 1 } else { *KEYS };
        let mut sums = [Sums::default(); 2];
        for index in (0..2).cycle().take(2 * TURNS as usize) {
            let cpu_before = cpu_seconds_of_others()?;
            let began = Instant::now();
            let run_client = async |number: u64| -> Outcome<u64> {
                let mut count = 0;
                while began.elapsed() < turn {
                    let is_write = (count + number).is_multiple_of(load.write_every);
                    let method = if is_write { Method::POST } else { Method::GET };
                    // Both factors are prime, so each client visits all keys, out of step.
                    ask(index, method, (count * 7 + number * 31) % keys).await?;
                    count += 1;
                }
                Ok(count)
            };
            let count: u64 = try_join_all((0..load.clients).map(run_client)).await?.iter().sum();
            sums[index].requests += count as f64;
            sums[index].seconds += began.elapsed().as_secs_f64();
            sums[index].cpu_seconds += cpu_seconds_of_others()? - cpu_before;
        }
        let [keyed, stateless] = sums.map(|it| it.requests / it.seconds);
        print!("{:24} {keyed:10.0} {stateless:10.0} {:6.2}", load.name, keyed / stateless);
        let [keyed, stateless] = sums.map(|it| 1e6 * it.cpu_seconds / it.requests);
        println!(" {keyed:10.1} {stateless:10.1} {:6.2}", stateless / keyed);
    }
    Ok(())
}

/// Returns the CPU time of all threads of this machine but the caller's.
fn cpu_seconds_of_others() -> Outcome<f64> {
    Ok(machine_seconds()? - number_in("/proc/thread-self/schedstat", 0)? / 1e9)
}

impl Profile {
    fn visit(&mut self) -> String {
        self.visits += 1;
        self.notes = " ".repeat(*STATE_BYTES as usize);
        self.show()
    }

    fn show(&self) -> String {
        self.visits.to_string()
    }
}

async fn serve(app: Router) -> Outcome<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(axum::serve(listener, app).into_future());
    Ok(address)
}

/// Starts the map's tasks with equal shares of the hashes, and returns the owner of each key.
async fn keyed(service: &TestService, url: &str) -> Outcome<Vec<SocketAddr>> {
    let show = async |entry: Entry<Profile>| entry.read(Profile::show).await;
    let visit = async |entry: Entry<Profile>| entry.update(Profile::visit).await;
    let mut tasks = Vec::new();
    for number in 0..*TASKS {
        let name = format!("task-{number}");
        let database = Database::create(url).await?;
        let map = service.add_keyed_with::<Profile>(&name, |it| it.store(database.clone())).await?;
        let incarnation = map.slicelet().generation().incarnation;
        database.bind(&"bench".parse()?, incarnation, TakeOver::No).await?;

        let edge = |number: u64| (u128::from(number) << 64) / u128::from(*TASKS);
        let slice =
            Slice::new(SliceKey(edge(number) as u64), SliceKey((edge(number + 1) - 1) as u64));
        let app = Router::new().route("/{key}", get(show).post(visit));
        let address = serve(app.layer(map.ownership(KeyFrom::path(0)))).await?;
        tasks.push((slice.expect("the edges rise"), name, address));
    }
    service.set_and_freeze(tasks.iter().map(|(slice, name, _)| (*slice, name.as_str()))).await?;

    let owner = |key: u64| {
        let hash = SliceKey::of(key.to_string().as_bytes());
        tasks.iter().find(|(slice, ..)| slice.contains(hash)).map(|(.., address)| *address)
    };
    Ok((0..*KEYS).filter_map(owner).collect())
}

async fn stateless(url: &str) -> Outcome<Router> {
    let pool = Pool::builder(Manager::new(url.parse()?, NoTls)).max_size(8).build()?;
    let table = format!(
        "CREATE TABLE profiles (key text PRIMARY KEY, version bigint DEFAULT 0, state bytea);
         INSERT INTO profiles (key) SELECT generate_series(0, {})",
        *KEYS
    );
    pool.get().await?.batch_execute(&table).await?;

    let show = async |State(pool): State<Pool>, Path(key): Path<String>| {
        let shown = async { Ok(select(&pool.get().await?, &key, SELECT).await?.1.show()) };
        or_panic(shown.await)
    };
    let visit = async |State(pool): State<Pool>, Path(key): Path<String>| {
        or_panic(visit(&pool, &key).await)
    };
    Ok(Router::new().route("/{key}", get(show).post(visit)).with_state(pool))
}

const SELECT: &str = "SELECT version, state FROM profiles WHERE key = $1";
const LOCK: &str = "SELECT version, state FROM profiles WHERE key = $1 FOR UPDATE";
const UPDATE: &str =
    "UPDATE profiles SET version = $2 + 1::bigint, state = $3 WHERE key = $1 AND version = $2";

async fn visit(pool: &Pool, key: &str) -> Outcome<String> {
    let mut connection = pool.get().await?;
    if let Some(shown) = try_visit(&connection, key, SELECT).await? {
        return Ok(shown);
    }
    let transaction = connection.transaction().await?;
    let shown = try_visit(&transaction, key, LOCK).await?.expect("the row is locked");
    transaction.commit().await?;
    Ok(shown)
}

async fn try_visit(
    connection: &impl GenericClient,
    key: &str,
    query: &str,
) -> Outcome<Option<String>> {
    let (version, mut profile) = select(connection, key, query).await?;
    let shown = profile.visit();
    let mut state = Vec::new();
    ciborium::into_writer(&profile, &mut state)?;
    let update = connection.prepare_cached(UPDATE).await?;
    Ok((connection.execute(&update, &[&key, &version, &state]).await? == 1).then_some(shown))
}

async fn select(
    connection: &impl GenericClient,
    key: &str,
    query: &str,
) -> Outcome<(i64, Profile)> {
    let row = connection.query_one(&connection.prepare_cached(query).await?, &[&key]).await?;
    let profile = row.get::<_, Option<&[u8]>>(1).map(ciborium::from_reader).transpose()?;
    Ok((row.get(0), profile.unwrap_or_default()))
}

fn or_panic(outcome: Outcome<String>) -> String {
    outcome.expect("the database works")
}
