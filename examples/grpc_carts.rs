//! The carts of `backhaul.rs` as a gRPC service. Each call names its cart in the metadata field
//! `user`.
//!
//! After `cargo build --workspace --bins --examples`:
//!
//!     target/debug/mandoline dev --linked --key metadata:user -- target/debug/examples/grpc_carts
//!
//! Then call the service of `carts.proto` at 127.0.0.1:8080, with any gRPC client.

use mandoline::http::key::KeyFrom;
use mandoline::keyed::{Entry, Keyed};
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use pb::carts_server::{Carts, CartsServer};
use pb::{AddReply, AddRequest, ShowReply, ShowRequest};

// Generated code.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, clippy::use_self)]
mod pb {
    tonic::include_proto!("carts");
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Cart {
    items: Vec<String>,
}

struct CartService;

#[tonic::async_trait]
impl Carts for CartService {
    async fn add(&self, request: Request<AddRequest>) -> Result<Response<AddReply>, Status> {
        let cart = Entry::<Cart>::of(&request)?;
        cart.update(|cart| cart.items.push(request.into_inner().item)).await?;
        Ok(Response::new(AddReply {}))
    }

    async fn show(&self, request: Request<ShowRequest>) -> Result<Response<ShowReply>, Status> {
        let cart = Entry::<Cart>::of(&request)?;
        let items = cart.read(|cart| cart.items.clone()).await?;
        Ok(Response::new(ShowReply { items }))
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let carts = Keyed::<Cart>::from_env("grpc-carts")?.start()?;
    let listener = TcpListener::bind(carts.address()).await?;
    let connections = TcpIncoming::from(listener).with_nodelay(Some(true));
    Server::builder()
        .layer(carts.backhaul(KeyFrom::metadata("user")))
        .add_service(CartsServer::new(CartService))
        .serve_with_incoming_shutdown(connections, carts.drained_on_signal())
        .await?;
    Ok(carts.drain().await?) // fails if the shutdown has lost carts
}
