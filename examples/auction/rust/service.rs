//! The routes, the alarm of an auction, and the calls from auctions to wallets.
#![expect(clippy::result_large_err, reason = "the error of axum's handlers is a whole response")]

use std::time::{Duration, UNIX_EPOCH};

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Result};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::{StreamExt as _, TryStreamExt as _};
use mandoline::http::key::KeyFrom;
use mandoline::keyed::{Builder, Entry, Error, Keyed, Kind, ListedKey, Value};
use serde::Deserialize;

use crate::model::{Auction, Bid, Hold, Outcome, View, Wallet, WalletCall};

const REMEMBER_FOR: Duration = Duration::from_mins(10);
const HOLD_MARGIN_MILLIS: u64 = 24 * 3_600_000;

pub(crate) fn configure(auctions: Builder<Auction>) -> Builder<Auction> {
    let wallets = Kind::new("wallet").remember_requests(REMEMBER_FOR).on_call(answer_auction);
    auctions
        .alarm(|it| Some(UNIX_EPOCH + Duration::from_millis(it.next_alarm()?)), wake)
        .on_call(async |auction: Entry<Auction>, ()| auction.read(|it| it.view.clone()).await)
        .remember_requests(REMEMBER_FOR)
        // An open auction has an alarm, so only finished ones expire.
        .expire_after(Duration::from_hours(1))
        .kind(wallets)
}

pub(crate) fn router(auctions: &Keyed<Auction>) -> Result<Router, Error> {
    let wallet_routes = Router::new()
        .route("/wallets/{name}", get(show_wallet))
        .route("/wallets/{name}/deposits", post(deposit))
        .layer(auctions.kind::<Wallet>()?.backhaul(KeyFrom::path(1)));
    Ok(Router::new()
        .route("/auctions/{id}", get(show).put(create))
        .route("/auctions/{id}/bids", post(bid))
        .route("/auctions/{id}/watch", get(watch))
        .layer(auctions.backhaul(KeyFrom::path(1)))
        .merge(wallet_routes)
        .route("/lists/open", get(list_open).with_state(auctions.clone())))
}

#[derive(Deserialize)]
struct NewAuction {
    ends: u64,
}

async fn create(auction: Entry<Auction>, Json(new): Json<NewAuction>) -> Result<Json<View>, Error> {
    auction.try_update(|it| Ok(Json(it.get_or_insert(Auction::new(new.ends)).view.clone()))).await
}

async fn show(auction: Entry<Auction>) -> Result<Json<View>> {
    Ok(Json(auction.get().await?.ok_or(StatusCode::NOT_FOUND)?.view))
}

async fn watch(auction: Entry<Auction>) -> Result<impl IntoResponse> {
    auction.get().await?.ok_or(StatusCode::NOT_FOUND)?;
    let views = auction.watch(|it| Event::default().json_data(&it.view));
    Ok(Sse::new(views).keep_alive(KeepAlive::default()))
}

/// Both steps have the request's id, so a repeated request skips those that are done.
async fn bid(auction: Entry<Auction>, Json(bid): Json<Bid>) -> Result<Json<Outcome>> {
    let id = auction.request_id().ok_or((StatusCode::BAD_REQUEST, "send an Idempotency-Key"))?;
    let id = format!("{}/{id}", auction.key());
    let ends = auction.get().await?.ok_or(StatusCode::NOT_FOUND)?.view.ends;

    let hold = Hold { amount: bid.amount, until: ends.saturating_add(HOLD_MARGIN_MILLIS) };
    // An id may come again once it is forgotten, and must not touch the hold of another bid then.
    let name = format!("{id}/{}/{}", bid.bidder, bid.amount);
    let call = WalletCall::Hold(name.clone(), hold);
    let is_held = auction.kind::<Wallet>()?.call_once(&bid.bidder, &id, &call).await?;

    let place = |it: &mut Option<Auction>| -> Result<Outcome> {
        Ok(it.as_mut().ok_or(StatusCode::NOT_FOUND)?.place(
            bid.clone(),
            name,
            is_held,
            now(&auction),
        ))
    };
    auction.once(&bid, place).await.map(Json)
}

async fn wake(auction: Entry<Auction>) -> Result<(), Error> {
    auction.update(|it| it.close_if_due(now(&auction))).await?;
    for settlement in auction.read(|it| it.outbox.clone()).await? {
        let call = WalletCall::Settle(settlement.clone());
        auction.kind::<Wallet>()?.call::<_, bool>(&settlement.bidder, &call).await?;
        auction.update(|it| it.outbox.retain(|other| *other != settlement)).await?;
    }
    Ok(())
}

async fn list_open(State(auctions): State<Keyed<Auction>>) -> Result<Json<Vec<String>>, Error> {
    let auctions = &auctions;
    let if_open = |ListedKey { key, alarm, .. }| async move {
        let is_open =
            alarm.is_some() && auctions.call::<_, View>(&key, &()).await?.closed_at.is_none();
        Ok(is_open.then_some(key))
    };
    auctions.keys("").try_filter_map(if_open).boxed().try_collect().await.map(Json)
}

#[derive(Deserialize)]
struct Deposit {
    amount: u64,
}

async fn deposit(
    wallet: Entry<Wallet>,
    Json(Deposit { amount }): Json<Deposit>,
) -> Result<Json<u64>> {
    let add = |it: &mut Option<Wallet>| -> Result<u64> {
        let it = it.get_or_insert_default();
        it.balance = it.balance.checked_add(amount).ok_or(StatusCode::CONFLICT)?;
        Ok(it.balance)
    };
    wallet.once(&amount, add).await.map(Json)
}

async fn show_wallet(wallet: Entry<Wallet>) -> Result<Json<Wallet>, Error> {
    wallet.read(Wallet::clone).await.map(Json)
}

async fn answer_auction(wallet: Entry<Wallet>, call: WalletCall) -> Result<bool, Error> {
    wallet.once(&call, |it| Ok(it.as_mut().is_some_and(|it| it.apply(&call, now(&wallet))))).await
}

fn now(entry: &Entry<impl Value>) -> u64 {
    entry.now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
