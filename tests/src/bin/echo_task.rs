//! Runs the echo application as a task of job `kv`, and drains it after a signal:
//! `echo-task NAME ADDRESS ASSIGNER,..`.

use std::sync::Arc;

use anyhow::{anyhow, bail};
use mandoline::http::key::KeyFrom;
use mandoline::{Clerk, Slicelet};
use mandoline_cli_support::shutdown_signal;
use mandoline_tests::echo::{EchoApp, KEY_HEADER, serve};
use tokio::net::TcpListener;

/// The product's allocator, because a test has a limit on the memory of this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, address, assigners] = &args[..] else {
        bail!("usage: echo-task NAME ADDRESS ASSIGNER,..");
    };
    let stop = shutdown_signal::on_signal().map_err(|error| anyhow!("{error}"))?;
    let listener = TcpListener::bind(address).await?;
    let slicelet = Slicelet::builder("kv", name, address).assigners(assigners.split(','));
    let slicelet = Arc::new(slicelet.start()?);
    let clerk = Clerk::builder("kv").sources(assigners.split(',')).start()?;

    let service = EchoApp::new(name).forwarding(&slicelet, clerk, KeyFrom::header(KEY_HEADER));
    let serving = tokio::spawn(serve(listener, service));
    stop.cancelled().await;
    slicelet.shutdown().await;
    serving.abort();
    Ok(())
}
