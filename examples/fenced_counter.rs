//! Counters in PostgreSQL, each with one owner. The owner reads a counter and writes the next
//! value, without a transaction. A fence in the database refuses the late write of a former owner.
//!
//! Create the fence of `docs/fencing.md` in a database, and `CREATE TABLE item (key text PRIMARY
//! KEY, value bigint)`. After `cargo build --workspace --bins --examples`:
//!
//!     target/debug/mandoline assigner --init --data-dir example-data
//!     echo '{name: counters, consistency: exclusive}' | target/debug/mandoline job apply -
//!     target/debug/examples/fenced_counter counters-0 127.0.0.1:9070 'host=127.0.0.1 user=postgres'
//!     target/debug/mandoline proxy --job counters --listen 127.0.0.1:9071
//!     curl -X POST http://127.0.0.1:9071/counters/visits

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Arc, Mutex};

use axum::extract::{Path, State};
use axum::http::{Method, StatusCode};
use axum::routing::get;
use axum::{Extension, Router};
use mandoline::http::key::KeyFrom;
use mandoline::http::ownership::{KeyGuard, OwnershipLayer};
use mandoline::slicelet::Guard;
use mandoline::{Generation, SliceKey, Slicelet};
use tokio::net::TcpListener;
use tokio_postgres::{Client, NoTls};

const USAGE: &str = "usage: fenced_counter NAME ADDRESS DATABASE   (MANDOLINE_ASSIGNERS: assigners, default 127.0.0.1:7400)";

const WRITE: &str = "INSERT INTO item (key, value)
SELECT $1, $2
WHERE $4 >= (SELECT token FROM fence WHERE first <= $3 AND last >= $3 ORDER BY first DESC LIMIT 1 FOR SHARE)
ON CONFLICT (key) DO UPDATE SET value = excluded.value";

type Failure = Box<dyn Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let assigners =
        std::env::var("MANDOLINE_ASSIGNERS").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, address, database] = &args[..] else { return Err(USAGE.into()) };
    let (database, connection) = tokio_postgres::connect(database, NoTls).await?;
    let listener = TcpListener::bind(address).await?;
    let slicelet = Slicelet::builder("counters", name, address).assigners(assigners.split(','));
    let slicelet = Arc::new(slicelet.start()?);
    let ownership = OwnershipLayer::new(Arc::clone(&slicelet), KeyFrom::path(1));
    let counters = Arc::new(Counters { database, fenced: Mutex::default() });
    let app = Router::new().route("/counters/{key}", get(count).post(count));
    println!("{name} serves at {address}");
    tokio::select! {
        served = axum::serve(listener, app.with_state(counters).layer(ownership)) => served?,
        // A supervisor starts the task again.
        ended = connection => ended?,
        drained = slicelet.shutdown_on_signal() => drop(drained?),
    }
    Ok(())
}

/// Returns the counter. A POST increments it first. After a 500, the client does not know whether
/// the increment took effect.
async fn count(
    State(counters): State<Arc<Counters>>,
    Extension(KeyGuard(guard)): Extension<KeyGuard>,
    method: Method,
    Path(key): Path<String>,
) -> Result<String, (StatusCode, String)> {
    // If the caller disconnects, the work still completes, and holds the guard until then.
    let work = async move { counters.add(&guard, &key, (method == Method::POST).into()).await };
    let counted = tokio::spawn(work).await.expect("the work does not panic");
    counted
        .map(|value| format!("{value}\n"))
        .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

struct Counters {
    database: Client,
    /// For each key, the token to which this task has advanced the fence. Its lock lets one request
    /// count at a time.
    fenced: Mutex<HashMap<String, Arc<tokio::sync::Mutex<Generation>>>>,
}

impl Counters {
    async fn add(&self, guard: &Guard, key: &str, amount: i64) -> Result<i64, Failure> {
        let fenced = Arc::clone(
            self.fenced.lock().expect("nobody panics in here").entry(key.to_owned()).or_default(),
        );
        let mut fenced = fenced.lock().await;
        let key_hash = SliceKey::of(key.as_bytes());
        let token = guard.fencing_token();
        if *fenced != token {
            self.advance(key_hash, token).await?;
            *fenced = token;
        }
        let row = self.database.query_opt("SELECT value FROM item WHERE key = $1", &[&key]).await?;
        let value = row.map_or(0, |row| row.get::<_, i64>(0)) + amount;
        if amount == 0 {
            return Ok(value);
        }
        let key_hash = &key_hash.0.to_be_bytes()[..];
        let token = &token.to_be_bytes()[..];
        // The first attempt may fail because a neighbouring key's fence advances at the same time.
        for _ in 0..2 {
            if self.database.execute(WRITE, &[&key, &value, &key_hash, &token]).await? == 1 {
                return Ok(value);
            }
        }
        Err("another task owns this counter by now".into())
    }

    /// Advances the fence for one key, before the first read. With many keys, advance whole slices
    /// in `on_added`.
    async fn advance(&self, key_hash: SliceKey, token: Generation) -> Result<(), Failure> {
        let bytes = |key_hash: SliceKey| key_hash.0.to_be_bytes().to_vec();
        let before = key_hash.previous().map(bytes);
        let after = key_hash.next().map(bytes);
        let key_hash = bytes(key_hash);
        let token = &token.to_be_bytes()[..];
        let advance = "SELECT fence_advance($1, $1, $2, $3, $4)";
        self.database.execute(advance, &[&key_hash, &before, &after, &token]).await?;
        Ok(())
    }
}
