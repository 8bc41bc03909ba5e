//! A service whose clients want more requests at a time than they may have.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::bench::raw_client::RawClient;

/// The requests that a client may have in flight.
pub(super) const IN_FLIGHT_MAX: u32 = 10;
/// The requests that each client tries to have in flight.
const CONNECTIONS_PER_CLIENT: usize = 30;
const CLIENTS: usize = 5;
/// How long the service takes for a request.
const SERVICE_TIME: Duration = Duration::from_millis(100);
/// A refused client tries again after this time.
const RETRY: Duration = Duration::from_millis(50);
/// A client whose proxy is gone tries again after this time.
const RECONNECT: Duration = Duration::from_secs(1);

/// The requests that the service has seen.
#[derive(Debug, Default)]
pub(super) struct SlowService {
    in_flight: [AtomicU32; CLIENTS],
    served: AtomicU64,
    over_limit: AtomicU64,
}

/// The requests in flight during a part of the run.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    /// The mean, as a share of the limit.
    pub(super) mean: f64,
    /// The share of requests that were admitted although their client was at its limit.
    pub(super) over_limit: f64,
}

impl InFlight {
    pub(super) fn json(self) -> Value {
        json!({"mean": self.mean, "beyond": self.over_limit})
    }
}

impl SlowService {
    /// Starts the service. It ends with the runtime.
    pub(super) async fn start() -> anyhow::Result<(Arc<Self>, SocketAddr)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let service = Arc::new(Self::default());
        let address = listener.local_addr()?;
        let shared = Arc::clone(&service);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&shared).serve(stream));
            }
        });
        Ok((service, address))
    }

    /// Answers the requests of a connection. They have no body, and the last part of their path is
    /// the client's number.
    async fn serve(self: Arc<Self>, mut stream: TcpStream) {
        let mut buffer = Vec::new();
        while stream.read_buf(&mut buffer).await.is_ok_and(|length| length > 0) {
            if !buffer.ends_with(b"\r\n\r\n") {
                continue;
            }
            let target = buffer.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
            let client = target.last().map_or(0, |digit| usize::from(digit - b'0'));
            buffer.clear();
            let in_flight = &self.in_flight[client];
            let is_over_limit = in_flight.fetch_add(1, Relaxed) >= IN_FLIGHT_MAX;
            self.over_limit.fetch_add(is_over_limit.into(), Relaxed);
            sleep(SERVICE_TIME).await;
            in_flight.fetch_sub(1, Relaxed);
            self.served.fetch_add(1, Relaxed);
            if stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.is_err() {
                return;
            }
        }
    }

    /// Forgets the requests so far.
    pub(super) fn reset(&self) {
        self.served.store(0, Relaxed);
        self.over_limit.store(0, Relaxed);
    }

    /// Returns the requests in flight since the last call.
    pub(super) fn take(&self, elapsed: Duration) -> InFlight {
        let served = self.served.swap(0, Relaxed) as f64;
        let allowed = elapsed.as_secs_f64() * CLIENTS as f64 * f64::from(IN_FLIGHT_MAX);
        let over_limit = self.over_limit.swap(0, Relaxed) as f64 / served.max(1.0);
        InFlight { mean: served * SERVICE_TIME.as_secs_f64() / allowed, over_limit }
    }
}

/// Sends requests all the time, through all proxies.
pub(super) fn start_load(proxies: &[SocketAddr]) -> JoinSet<()> {
    let mut load = JoinSet::new();
    for client in 0..CLIENTS {
        for address in proxies.iter().cycle().take(CONNECTIONS_PER_CLIENT) {
            let mut caller = RawClient::new(*address);
            load.spawn(async move {
                let key = format!("slow/{client}");
                loop {
                    match caller.send("GET", &key, &[]).await {
                        Ok(response) if response.status == 429 => sleep(RETRY).await,
                        Ok(_) => {}
                        Err(_) => sleep(RECONNECT).await,
                    }
                }
            });
        }
    }
    load
}
