//! Auctions that close by themselves, and wallets that pay for them. See `docs/auction.md`.

mod model;
mod service;

use mandoline::keyed::Keyed;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let auctions = service::configure(Keyed::from_env("auction")?).start()?;
    let stop = auctions.drained_on_signal();
    let listener = tokio::net::TcpListener::bind(auctions.address()).await?;
    axum::serve(listener, service::router(&auctions)?).with_graceful_shutdown(stop).await?;
    Ok(auctions.drain().await?)
}
