//! Tells all other proxies which groups of responses the tasks have made invalid.

use std::time::Duration;

use mandoline_core::model::task::Address;
use mandoline_core::proxies::purges::Purge;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::warn;

/// The most purges in a call.
const BATCH_MAX: usize = 64;
/// The time between two calls. Each brings a document to all proxies.
const CALL_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for one assigner node.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How often each assigner node is asked.
const ROUNDS: usize = 3;
/// The time between two rounds. An election of a leader takes about as long.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Sends purges to the first assigner node that takes them, until the cache is gone.
pub(super) async fn run(
    mut purges: mpsc::Receiver<Purge>,
    assigners: Vec<Address>,
    connector: Connector,
) {
    let mut batch: Vec<Purge> = Vec::new();
    while purges.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let mut messages: Vec<pb::Purge> = Vec::new();
        for message in batch.drain(..).map(|purge| pb::Purge::from(&purge)) {
            if !messages.contains(&message) {
                messages.push(message);
            }
        }
        let request = pb::PurgeRequest { purges: messages };
        if let Err(why) = send(&request, &assigners, &connector).await {
            warn!(
                why,
                "No assigner took a purge; other proxies keep the responses until they are stale"
            );
        }
        sleep(CALL_INTERVAL).await;
    }
}

async fn send(
    request: &pb::PurgeRequest,
    assigners: &[Address],
    connector: &Connector,
) -> Result<(), String> {
    let mut why = "no assigner is known".to_owned();
    for round in 0..ROUNDS {
        if round > 0 {
            sleep(ROUND_INTERVAL).await;
        }
        for assigner in assigners {
            let call = async {
                let channel =
                    connector.connect(assigner).await.map_err(|error| error.to_string())?;
                let mut admin = AdminClient::with_interceptor(channel, connector.authorize());
                let response = admin.purge(request.clone()).await;
                response.map(drop).map_err(|status| status.message().to_owned())
            };
            match timeout(CALL_TIMEOUT, call).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => why = format!("{assigner}: {error}"),
                Err(_) => why = format!("{assigner}: no answer for {CALL_TIMEOUT:?}"),
            }
        }
    }
    Err(why)
}
