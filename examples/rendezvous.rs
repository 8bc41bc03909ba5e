//! A meeting point: publishers and subscribers of a topic meet in the memory of its owner, through
//! any task.
//!
//! A message takes one hop to the owner and one to each listener, and no database lists the
//! listeners. When a topic moves to another task, its listeners have to reconnect. They miss the
//! messages in between, since no task stores any.
//!
//! After `cargo build --workspace --bins --examples`:
//!
//!     target/debug/mandoline assigner --init --data-dir example-data
//!     echo 'name: topics' | target/debug/mandoline job apply -
//!     target/debug/examples/rendezvous task topics-0 127.0.0.1:9030
//!     target/debug/examples/rendezvous task topics-1 127.0.0.1:9031
//!     target/debug/examples/rendezvous listen lunch 127.0.0.1:9030 127.0.0.1:9031
//!     curl -d soup http://127.0.0.1:9031/topics/lunch

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::ws::close_code::RESTART;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use futures_util::StreamExt;
use mandoline::http::backhaul::BackhaulLayer;
use mandoline::http::key::KeyFrom;
use mandoline::http::ownership::KeyGuard;
use mandoline::slicelet::Guard;
use mandoline::{Clerk, Slicelet};
use tokio::net::TcpListener;
use tokio::sync::broadcast;
use tokio_tungstenite::connect_async;
use tokio_tungstenite::tungstenite::Message as ClientMessage;

const USAGE: &str = "usage: rendezvous task NAME ADDRESS | rendezvous listen TOPIC ADDRESS...   (MANDOLINE_ASSIGNERS: assigners, default 127.0.0.1:7400)";

/// How many messages may wait for a slow listener.
const BACKLOG_MAX: usize = 64;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let assigners =
        std::env::var("MANDOLINE_ASSIGNERS").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let assigners: Vec<&str> = assigners.split(',').collect();
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["task", name, address] => task(name, address, &assigners).await,
        ["listen", topic, addresses @ ..] if !addresses.is_empty() => {
            listen(topic, addresses).await;
            Ok(())
        }
        _ => Err(USAGE.into()),
    }
}

/// Serves the topics of this task, and forwards requests for others to their owners.
async fn task(name: &str, address: &str, assigners: &[&str]) -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?.to_string();
    let slicelet = Slicelet::builder("topics", name, &address).assigners(assigners);
    let slicelet = Arc::new(slicelet.start()?);
    let clerk = Clerk::builder("topics").sources(assigners).start()?;
    let backhaul = BackhaulLayer::new(name, Arc::clone(&slicelet), clerk, KeyFrom::path(1));
    let topics = get(join).post(publish).with_state(Topics::default());
    let app = Router::new().route("/topics/{topic}", topics).layer(backhaul);
    let serving = tokio::spawn(async { axum::serve(listener, app).await });
    slicelet.ready().await?;
    println!("{name} serves at {address}");

    // On SIGTERM or Ctrl-C, the task hands its slices over, and their listeners reconnect.
    slicelet.shutdown_on_signal().await?;
    serving.abort();
    Ok(())
}

/// The topics that have listeners.
#[derive(Clone, Default)]
struct Topics(Arc<Mutex<HashMap<String, broadcast::Sender<String>>>>);

/// Sends a message to all listeners of a topic, and returns their number to the publisher.
async fn publish(
    State(Topics(topics)): State<Topics>,
    Path(topic): Path<String>,
    message: String,
) -> String {
    let topics = topics.lock().expect("nobody panics in here");
    let listeners = topics.get(&topic).map_or(0, |sender| sender.send(message).unwrap_or(0));
    format!("heard by {listeners}\n")
}

async fn join(
    State(Topics(topics)): State<Topics>,
    Extension(KeyGuard(guard)): Extension<KeyGuard>,
    Path(topic): Path<String>,
    upgrade: WebSocketUpgrade,
) -> Response {
    let mut topics = topics.lock().expect("nobody panics in here");
    topics.retain(|_, sender| sender.receiver_count() > 0); // drops topics without listeners
    let sender = topics.entry(topic).or_insert_with(|| broadcast::channel(BACKLOG_MAX).0);
    let inbox = sender.subscribe();
    upgrade.on_upgrade(move |socket| forward(socket, inbox, guard))
}

/// Sends messages to one listener until the topic leaves this task.
async fn forward(mut socket: WebSocket, mut inbox: broadcast::Receiver<String>, guard: Arc<Guard>) {
    loop {
        let sent = tokio::select! {
            () = guard.leaving() => break,
            message = inbox.recv() => match message {
                Ok(message) => socket.send(Message::Text(message.into())).await,
                Err(_) => break, // the listener was too slow
            },
            frame = socket.recv() => match frame {
                Some(Ok(_)) => continue, // such as a ping; the socket answers it
                _ => return,
            },
        };
        if sent.is_err() {
            return;
        }
    }
    let close = CloseFrame { code: RESTART, reason: "reconnect".into() };
    // The listener may have disconnected.
    drop(socket.send(Message::Close(Some(close))).await);
}

/// Prints the messages of a topic. When the task closes the connection, it connects to the next
/// one.
async fn listen(topic: &str, addresses: &[&str]) {
    for address in addresses.iter().cycle() {
        let Ok((mut socket, _)) = connect_async(format!("ws://{address}/topics/{topic}")).await
        else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };
        println!("listening to {topic} by {address}");
        while let Some(Ok(frame)) = socket.next().await {
            match frame {
                ClientMessage::Text(message) => println!("{topic}: {message}"),
                ClientMessage::Close(Some(why)) => println!("{topic}: {}", why.reason),
                _ => {}
            }
        }
    }
}
