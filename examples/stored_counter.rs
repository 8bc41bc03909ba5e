//! Counters in a plain variable, which outlast any crash because the map has a store.
//!
//! After `cargo build --workspace --bins --examples`:
//!
//!     target/debug/mandoline dev --linked --key path:0 -- target/debug/examples/stored_counter
//!     curl -X POST http://127.0.0.1:8080/ann

use axum::{Router, routing::get};
use mandoline::http::key::KeyFrom;
use mandoline::keyed::{Entry, Error, Keyed};

async fn count(counter: Entry<u64>) -> Result<String, Error> {
    let add_one = |count: &mut u64| {
        *count += 1;
        format!("{count}\n")
    };
    counter.update(add_one).await // returns once the new count is saved
}

async fn show(counter: Entry<u64>) -> Result<String, Error> {
    counter.read(|count| format!("{count}\n")).await
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let counters = Keyed::<u64>::from_env("counters")?.start()?;
    let listener = tokio::net::TcpListener::bind(counters.address()).await?;
    let app = Router::new().route("/{name}", get(show).post(count));
    let app = app.layer(counters.backhaul(KeyFrom::path(0)));
    axum::serve(listener, app).with_graceful_shutdown(counters.drained_on_signal()).await?;
    Ok(counters.drain().await?)
}
