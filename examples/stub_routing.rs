//! A gRPC service whose clients send each call to the owner of its key: a generated stub over a
//! routing channel.
//!
//! `tonic-prost-build` generates the stub from `kv.proto`, without any knowledge of shards. A layer
//! in the servers checks that they own the key.
//!
//! After `cargo build --workspace --bins --examples`:
//!
//!     target/debug/mandoline assigner --init --data-dir example-data
//!     echo 'name: stubs' | target/debug/mandoline job apply -
//!     target/debug/examples/stub_routing serve stubs-0 127.0.0.1:9040
//!     target/debug/examples/stub_routing serve stubs-1 127.0.0.1:9041
//!     target/debug/examples/stub_routing put colour red
//!     target/debug/examples/stub_routing get colour

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Arc, Mutex};

use mandoline::http::key::KeyFrom;
use mandoline::http::ownership::OwnershipLayer;
use mandoline::{Clerk, Slicelet};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::metadata::errors::InvalidMetadataValue;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use kv::kv_client::KvClient;
use kv::kv_server::{Kv, KvServer};
use kv::{GetReply, GetRequest, PutReply, PutRequest};

// Generated code.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, clippy::use_self)]
mod kv {
    tonic::include_proto!("kv");
}

const USAGE: &str = "usage: stub_routing serve NAME ADDRESS | stub_routing put KEY VALUE | stub_routing get KEY...   (MANDOLINE_ASSIGNERS: assigners, default 127.0.0.1:7400)";

/// The metadata field of the key, for clients and servers.
const SHARD_KEY: &str = "x-shard-key";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let assigners =
        std::env::var("MANDOLINE_ASSIGNERS").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let assigners: Vec<&str> = assigners.split(',').collect();
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["serve", name, address] => serve(name, address, &assigners).await,
        ["put", key, value] => put(key, value, &assigners).await,
        ["get", keys @ ..] if !keys.is_empty() => get(keys, &assigners).await,
        _ => Err(USAGE.into()),
    }
}

/// Serves the keys of this task.
async fn serve(name: &str, address: &str, assigners: &[&str]) -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?.to_string();
    let slicelet = Slicelet::builder("stubs", name, &address).assigners(assigners);
    let slicelet = Arc::new(slicelet.start()?);
    let shard = Shard { name: name.to_owned(), values: Mutex::default() };
    let server = Server::builder()
        .layer(OwnershipLayer::new(Arc::clone(&slicelet), KeyFrom::metadata(SHARD_KEY)))
        .add_service(KvServer::new(shard));
    let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    slicelet.ready().await?;
    println!("{name} serves at {address}");

    // On SIGTERM or Ctrl-C, the task serves until other tasks have its slices.
    slicelet.shutdown_on_signal().await?;
    serving.abort();
    Ok(())
}

/// The values of one task.
struct Shard {
    name: String,
    values: Mutex<HashMap<String, String>>,
}

#[tonic::async_trait]
impl Kv for Shard {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetReply>, Status> {
        let values = self.values.lock().expect("nobody panics in here");
        let value = values.get(&request.into_inner().key).cloned();
        Ok(Response::new(GetReply { value, served_by: self.name.clone() }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutReply>, Status> {
        let PutRequest { key, value } = request.into_inner();
        self.values.lock().expect("nobody panics in here").insert(key, value);
        Ok(Response::new(PutReply { served_by: self.name.clone() }))
    }
}

/// Returns the stub, over a channel to all tasks instead of one server.
async fn stub(
    assigners: &[&str],
) -> Result<KvClient<mandoline::http::channel::Channel>, Box<dyn Error>> {
    let clerk = Clerk::builder("stubs").sources(assigners).start()?;
    clerk.ready().await;
    Ok(KvClient::new(clerk.channel(KeyFrom::metadata(SHARD_KEY))))
}

/// Returns a call with its routing key in the metadata.
fn keyed<T>(key: &str, message: T) -> Result<Request<T>, InvalidMetadataValue> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(SHARD_KEY, key.parse()?);
    Ok(request)
}

async fn put(key: &str, value: &str, assigners: &[&str]) -> Result<(), Box<dyn Error>> {
    let message = PutRequest { key: key.to_owned(), value: value.to_owned() };
    let reply = stub(assigners).await?.put(keyed(key, message)?).await?.into_inner();
    println!("{} keeps {key}", reply.served_by);
    Ok(())
}

async fn get(keys: &[&str], assigners: &[&str]) -> Result<(), Box<dyn Error>> {
    let mut stub = stub(assigners).await?;
    for key in keys {
        let message = GetRequest { key: (*key).to_owned() };
        let GetReply { value, served_by } = stub.get(keyed(key, message)?).await?.into_inner();
        println!("{served_by} has {key}: {}", value.as_deref().unwrap_or("nothing"));
    }
    Ok(())
}
