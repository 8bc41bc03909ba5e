//! Shopping carts in memory, which move between tasks with their keys. Clients may send any user's
//! request to any task, because the backhaul layer forwards it to the cart's owner.
//!
//! After `cargo build --workspace --bins --examples`:
//!
//!     target/debug/mandoline dev --linked --key path:1 --shuffle -- target/debug/examples/backhaul
//!     curl -d apples http://127.0.0.1:8080/carts/ann
//!     curl http://127.0.0.1:8080/carts/ann

use axum::{Router, routing::get};
use mandoline::http::key::KeyFrom;
use mandoline::keyed::{Entry, Error, Keyed};

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Cart {
    items: Vec<String>,
}

async fn add(cart: Entry<Cart>, item: String) -> Result<(), Error> {
    cart.update(|cart| cart.items.push(item)).await
}

async fn show(cart: Entry<Cart>) -> Result<String, Error> {
    cart.read(|cart| cart.items.join(", ") + "\n").await
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let carts = Keyed::<Cart>::from_env("carts")?.start()?;
    let listener = tokio::net::TcpListener::bind(carts.address()).await?;
    let app = Router::new().route("/carts/{user}", get(show).post(add));
    let app = app.layer(carts.backhaul(KeyFrom::path(1)));
    axum::serve(listener, app).with_graceful_shutdown(carts.drained_on_signal()).await?;
    Ok(carts.drain().await?) // fails if the shutdown has lost carts
}
