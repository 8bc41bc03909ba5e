//! A rate limiter. Each user's bucket of tokens has one owner, and a row in a database.
//!
//! The job is exclusive, so only one task hands out a user's tokens. It writes each grant down
//! first, so the next owner continues from there. The row knows its newest owner, and so the
//! database rejects late writes (docs/fencing.md).
//!
//! After `cargo build --workspace --bins --examples`:
//!
//!     target/debug/mandoline assigner --init --data-dir example-data
//!     printf 'name: limits\nconsistency: exclusive\n' | target/debug/mandoline job apply -
//!     target/debug/examples/rate_limiter limits-0 127.0.0.1:9020 buckets.db
//!     target/debug/examples/rate_limiter limits-1 127.0.0.1:9021 buckets.db
//!     curl -i -X POST http://127.0.0.1:9020/take/ann
//!
//! Ask either task a dozen times. A new cluster needs a new database file.

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Extension, Router};
use mandoline::http::backhaul::BackhaulLayer;
use mandoline::http::key::KeyFrom;
use mandoline::http::ownership::KeyGuard;
use mandoline::{Clerk, Slicelet};
use rusqlite::{Connection, OptionalExtension, params};
use tokio::net::TcpListener;

const USAGE: &str = "usage: rate_limiter NAME ADDRESS DATABASE   (MANDOLINE_ASSIGNERS: assigners, default 127.0.0.1:7400)";

/// The size of a bucket, and the tokens that it gains each second.
const BURST: f64 = 10.0;
const PER_SECOND: f64 = 0.5;

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS bucket
    (user TEXT PRIMARY KEY, tokens REAL NOT NULL, at REAL NOT NULL, owner BLOB NOT NULL) STRICT";
/// Takes a bucket over and reads it. From then on, the previous owner's writes are rejected.
const TAKE_OVER: &str = "INSERT INTO bucket VALUES (?1, ?2, ?3, ?4)
    ON CONFLICT (user) DO UPDATE SET owner = excluded.owner WHERE owner <= excluded.owner
    RETURNING tokens, at";
const WRITE: &str = "UPDATE bucket SET tokens = ?2, at = ?3 WHERE user = ?1 AND owner = ?4";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let assigners =
        std::env::var("MANDOLINE_ASSIGNERS").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let assigners: Vec<&str> = assigners.split(',').collect();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, address, database] = args.as_slice() else { return Err(USAGE.into()) };
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?.to_string();
    let limiter = Arc::new(Mutex::new(Limiter::open(database)?));

    let slicelet = Slicelet::builder("limits", name, &address).assigners(&assigners);
    let slicelet = Arc::new(slicelet.start()?);
    let clerk = Clerk::builder("limits").sources(&assigners).start()?;
    let backhaul = BackhaulLayer::new(name, Arc::clone(&slicelet), clerk, KeyFrom::path(1));
    let app = Router::new().route("/take/{user}", post(take)).with_state(limiter).layer(backhaul);
    let serving = tokio::spawn(async { axum::serve(listener, app).await });
    slicelet.ready().await?;
    println!("{name} serves at {address}");

    // On SIGTERM or Ctrl-C, the task hands its slices over, and requests wait for the next owner.
    slicelet.shutdown_on_signal().await?;
    serving.abort();
    Ok(())
}

async fn take(
    State(limiter): State<Arc<Mutex<Limiter>>>,
    Extension(KeyGuard(guard)): Extension<KeyGuard>,
    Path(user): Path<String>,
) -> (StatusCode, String) {
    let owner = guard.fencing_token().to_be_bytes();
    let granted = tokio::task::block_in_place(|| {
        limiter.lock().expect("nobody panics in here").take(&user, owner)
    });
    match granted {
        // If the lease has ended, another task may own the bucket, so this one must not answer.
        Ok(_) if !guard.still_owned() => unavailable("the lease has ended"),
        Ok(true) => (StatusCode::OK, format!("a token for {user}\n")),
        Ok(false) => (StatusCode::TOO_MANY_REQUESTS, format!("{user} has no token left\n")),
        Err(error) => unavailable(&error.to_string()),
    }
}

fn unavailable(why: &str) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("try again: {why}\n"))
}

/// This task's buckets, as on disk. The example never removes them, though full ones could go.
struct Limiter {
    database: Connection,
    buckets: HashMap<String, Bucket>,
}

#[derive(Clone, Copy)]
struct Bucket {
    tokens: f64,
    at: f64,
    owner: [u8; 16],
}

impl Limiter {
    fn open(path: &str) -> Result<Self, rusqlite::Error> {
        let database = Connection::open(path)?;
        database.pragma_update(None, "journal_mode", "wal")?;
        database.execute(SCHEMA, [])?;
        Ok(Self { database, buckets: HashMap::new() })
    }

    /// Takes a token if there is one. Otherwise it writes nothing, so a flood costs no disk access.
    fn take(&mut self, user: &str, owner: [u8; 16]) -> Result<bool, Box<dyn Error>> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs_f64();
        let cached = self.buckets.get(user).filter(|bucket| bucket.owner == owner).copied();
        let Bucket { tokens, at, .. } = match cached {
            Some(bucket) => bucket,
            None => self.take_over(user, owner, now)?,
        };
        let tokens = (tokens + (now - at).max(0.0) * PER_SECOND).min(BURST);
        if tokens < 1.0 {
            return Ok(false);
        }
        let bucket = Bucket { tokens: tokens - 1.0, at: now, owner };
        if self.database.execute(WRITE, params![user, bucket.tokens, now, owner])? == 0 {
            return Err("another task owns the bucket".into());
        }
        self.buckets.insert(user.to_owned(), bucket);
        Ok(true)
    }

    fn take_over(
        &mut self,
        user: &str,
        owner: [u8; 16],
        now: f64,
    ) -> Result<Bucket, Box<dyn Error>> {
        let read = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?));
        let read = self.database.query_row(TAKE_OVER, params![user, BURST, now, owner], read);
        let (tokens, at) = read.optional()?.ok_or("another task owns the bucket")?;
        let bucket = Bucket { tokens, at, owner };
        self.buckets.insert(user.to_owned(), bucket);
        Ok(bucket)
    }
}
