//! Slots of limits that proxies lend each other, over real connections.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mandoline::slicelet::Slicelet;
use mandoline_core::model::task::SessionId;
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb::limits_server::{Limits, LimitsServer};
use mandoline_shield::slot_table::SlotState;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;

use super::harness::{Backend, build_assignment, until};
use crate::limits::tables::{Borrowed, LimitTables, OwnerQuestion, Wanted};
use crate::services::limit_exchange::{LimitLender, share};

const ID: u64 = 7;

/// Starts a proxy beside another one at an address, which owns all clients.
fn beside(owner: SocketAddr) -> Arc<LimitTables> {
    as_task(1, owner)
}

fn as_task(session: u64, owner: SocketAddr) -> Arc<LimitTables> {
    let mut assignment = build_assignment(1, &[(0, 2, owner)]);
    assignment.tasks.extend(build_assignment(1, &[(0, 1, owner)]).tasks);
    let tables = Arc::new(LimitTables::default());
    let slicelet = Slicelet::frozen(SessionId(session), Arc::new(assignment));
    share(&tables, slicelet, Connector::default());
    tables
}

/// Starts a server for other proxies.
async fn serve(lender: impl Limits) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::builder().add_service(LimitsServer::new(lender));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

/// Starts two proxies. The second one owns all clients.
async fn two_proxies() -> [Arc<LimitTables>; 2] {
    let listener = Backend::unused_address().await;
    let owner = as_task(2, listener);
    let address = serve(LimitLender(Arc::clone(&owner))).await;
    [beside(address), owner]
}

/// Sends a request under a limit. Returns whether it may pass.
async fn pass(proxy: &LimitTables, max_slots: u32) -> bool {
    match proxy.take_slot(ID, max_slots, proxy.now()) {
        SlotState::Taken => true,
        SlotState::Refused => false,
        SlotState::Unknown => {
            let wants = Wanted::Slot { max_slots, is_dry_run: false };
            let question = OwnerQuestion { client: [7; 16], id: ID, wants };
            let borrowed = proxy.borrow(&question, proxy.peers().unwrap()).await;
            matches!(borrowed, Borrowed::Slot(true))
        }
    }
}

#[tokio::test]
async fn a_slot_that_one_proxy_uses_is_free_for_others_after_the_request() {
    let [near, owner] = two_proxies().await;
    for (first, second) in [(&near, &owner), (&owner, &near)] {
        assert!(pass(first, 1).await);
        assert!(!pass(first, 1).await && !pass(second, 1).await);
        first.give_back_slot(ID);
        assert!(pass(second, 1).await);
        second.give_back_slot(ID);
    }
    until("both to have forgotten the client", || near.slots.is_empty() && owner.slots.is_empty())
        .await;
}

#[tokio::test]
async fn a_client_that_leaves_while_its_proxy_asks_keeps_no_slot() {
    let [near, owner] = two_proxies().await;
    {
        let mut asking = pin!(pass(&near, 1));
        // The request to the other proxy is in flight.
        assert!(timeout(Duration::ZERO, &mut asking).await.is_err());
    }
    assert!(pass(&owner, 1).await);
}

#[tokio::test]
async fn without_the_owner_a_proxy_has_its_fair_share() {
    let proxy = beside(Backend::unused_address().await);
    assert!(pass(&proxy, 4).await && pass(&proxy, 4).await);
    assert!(!pass(&proxy, 4).await);
    proxy.give_back_slot(ID);
    assert!(pass(&proxy, 4).await);
}
