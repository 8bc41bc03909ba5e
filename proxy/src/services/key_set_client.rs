//! Fetches the keys of an issuer from its address, periodically.

use std::sync::Arc;
use std::time::Duration;

use mandoline_identity::key_set::{KeySet, KeySetOrigin, UnusableKey};
use mandoline_upstream::http_client::{ServiceUrl, http_get};
use mandoline_upstream::tls::UpstreamTls;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::identity::auth_method::{FETCH_INTERVAL_MIN, KeyFetcher, TokenKeys};

/// The longest time for a fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest key set to read. Those of large issuers have some KiB.
const KEY_SET_MAX_BYTES: usize = 1 << 20;

/// Begins to fetch keys. The task ends when the last `TokenKeys` is dropped.
pub(crate) fn start(url: ServiceUrl, tls: Option<Arc<UpstreamTls>>) -> TokenKeys {
    let (keys, fetcher) = TokenKeys::fetched(FETCH_INTERVAL_MIN);
    tokio::spawn(run(url, tls, fetcher));
    keys
}

async fn run(url: ServiceUrl, tls: Option<Arc<UpstreamTls>>, fetcher: KeyFetcher) {
    let mut has_failed = false;
    let mut unusable: Vec<UnusableKey> = Vec::new();
    loop {
        let fetched = timeout(FETCH_TIMEOUT, fetch(&url, tls.as_deref())).await;
        let keys =
            fetched.unwrap_or_else(|_| Err(format!("it did not answer within {FETCH_TIMEOUT:?}")));
        match &keys {
            Err(error) if !has_failed => {
                // The message may include bytes of the other side.
                warn!(%url, error = %error.escape_debug(), "Cannot fetch the keys that sign tokens; the old ones stay in force");
            }
            Ok(_) if has_failed => info!(%url, "Fetched the keys that sign tokens"),
            _ => {}
        }
        has_failed = keys.is_err();
        if let Ok(keys) = &keys {
            // Each is logged once, and not at each fetch.
            for key in keys.unusable().iter().filter(|key| !unusable.contains(key)) {
                warn!(%url, %key, "A key cannot check tokens, so the proxy ignores it");
            }
            unusable = keys.unusable().to_vec();
        }
        fetcher.publish(keys.ok());
        if !fetcher.wait_until_due().await {
            return;
        }
    }
}

async fn fetch(url: &ServiceUrl, tls: Option<&UpstreamTls>) -> Result<KeySet, String> {
    let body = http_get(url, tls, "application/json", KEY_SET_MAX_BYTES).await?;
    KeySet::parse(&body, KeySetOrigin::Url).map_err(|error| error.to_string())
}
