//! A client that uses reqwest, and sends each request straight to the owner of its key, without a
//! proxy.
//!
//! Routing wraps reqwest like any other HTTP client, so its pool, timeouts and other settings still
//! work.
//!
//! After `cargo build --workspace --bins --examples`:
//!
//!     target/debug/mandoline dev
//!     target/debug/examples/reqwest_client put apple red
//!     target/debug/examples/reqwest_client get apple pear
//!
//! `curl http://127.0.0.1:8080/kv/apple` gets the same response through the proxy.

use mandoline::Clerk;
use mandoline::http::key::KeyFrom;
use mandoline::http::replay::{BoxError, ReplayBody};
use mandoline::http::route::RouteLayer;
use reqwest::redirect::Policy;
use reqwest::{Body, Client, RequestBuilder, Response};
use tower::util::BoxCloneSyncService;
use tower::{Layer, ServiceExt, service_fn};

const USAGE: &str = "usage: reqwest_client put KEY VALUE | reqwest_client get KEY...   (MANDOLINE_ASSIGNERS: assigners, default 127.0.0.1:7400)";

/// A reqwest client for the tasks of a job.
#[derive(Clone)]
struct Sharded {
    plain: Client,
    routed: BoxCloneSyncService<http::Request<Body>, http::Response<Body>, BoxError>,
}

impl Sharded {
    fn new(plain: Client, clerk: Clerk, key: KeyFrom) -> Self {
        let client = plain.clone();
        let one_task = service_fn(move |request: http::Request<ReplayBody<Body>>| {
            let client = client.clone();
            async move {
                let request = reqwest::Request::try_from(request.map(Body::wrap))?;
                client.execute(request).await.map(http::Response::from)
            }
        });
        let routed = RouteLayer::new(clerk, key).layer(one_task).map_err(BoxError::from);
        Self { plain, routed: BoxCloneSyncService::new(routed) }
    }

    /// Sends a request to the owner of its key. The URL's host does not matter.
    async fn send(&self, request: RequestBuilder) -> Result<Response, BoxError> {
        let request = http::Request::try_from(request.build()?)?;
        Ok(self.routed.clone().oneshot(request).await?.into())
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let assigners =
        std::env::var("MANDOLINE_ASSIGNERS").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["put", key, value] => {
            let kv = connect(&assigners).await?;
            let response = kv.send(kv.plain.put(url(key)).body((*value).to_owned())).await?;
            println!("{key}: {}", describe(response).await?);
        }
        ["get", keys @ ..] if !keys.is_empty() => {
            let kv = connect(&assigners).await?;
            for key in keys {
                println!("{key}: {}", describe(kv.send(kv.plain.get(url(key))).await?).await?);
            }
        }
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

async fn connect(assigners: &str) -> Result<Sharded, BoxError> {
    let clerk = Clerk::builder("kv").sources(assigners.split(',')).start()?;
    clerk.ready().await;
    // If reqwest followed a redirect and could not connect, routing would take the request for
    // unsent, and repeat a write that has taken effect.
    let plain = Client::builder().redirect(Policy::none()).build()?;
    Ok(Sharded::new(plain, clerk, KeyFrom::path(1)))
}

fn url(key: &str) -> String {
    format!("http://kv/kv/{key}")
}

/// Formats the response, with the address of its task.
async fn describe(response: Response) -> Result<String, reqwest::Error> {
    let status = response.status();
    let task = response.remote_addr();
    let task = task.map_or_else(|| "a task".to_owned(), |task| task.to_string());
    Ok(format!("{status} from {task}: {}", response.text().await?.trim()))
}
