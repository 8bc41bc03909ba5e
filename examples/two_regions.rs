//! A web application in two regions. Each user's profile lives in one of them, and clients use the
//! nearest task of either.
//!
//! A task serves its own keys and forwards other requests: straight to the owner in its own region,
//! or to a gateway of the other region. Any task there is a gateway. It looks the owner up itself,
//! so a task needs to know the owners in its own region only.
//!
//! After `cargo build --workspace --bins --examples`:
//!
//!     target/debug/mandoline assigner --init --data-dir example-data
//!     printf 'name: profiles\nbalance_every: 1s\nhomes: [{group: eu, region: eu}, {group: us, region: us}]\n' | target/debug/mandoline job apply -
//!     target/debug/examples/two_regions eu eu-0 127.0.0.1:9050 us=127.0.0.1:9052 us=127.0.0.1:9053
//!     target/debug/examples/two_regions eu eu-1 127.0.0.1:9051 us=127.0.0.1:9052 us=127.0.0.1:9053
//!     target/debug/examples/two_regions us us-0 127.0.0.1:9052 eu=127.0.0.1:9050 eu=127.0.0.1:9051
//!     target/debug/examples/two_regions us us-1 127.0.0.1:9053 eu=127.0.0.1:9050 eu=127.0.0.1:9051
//!     curl -i -X PUT -d sailor http://127.0.0.1:9050/profiles/us/ann
//!     curl -i http://127.0.0.1:9051/profiles/us/ann
//!
//! The response names its task, and the tasks that forwarded the request. A task that reaches no
//! gateway of `us` answers 503 for users there, and still serves its own.

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::routing::get;
use mandoline::gateways::{Gateway, Gateways};
use mandoline::http::backhaul::BackhaulLayer;
use mandoline::http::key::KeyFrom;
use mandoline::http::route::Routing;
use mandoline::{Clerk, Slicelet};
use tokio::net::TcpListener;

const USAGE: &str = "usage: two_regions REGION NAME ADDRESS [OTHER=GATEWAY...]   (MANDOLINE_ASSIGNERS: assigners, default 127.0.0.1:7400)";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let assigners =
        std::env::var("MANDOLINE_ASSIGNERS").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let assigners: Vec<&str> = assigners.split(',').collect();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [region, name, address, others @ ..] = args.as_slice() else { return Err(USAGE.into()) };
    let others =
        others.iter().map(|gateway| gateway.parse()).collect::<Result<Vec<Gateway>, _>>()?;
    let gateways = Gateways::new(region.parse()?, others)?;
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?.to_string();

    // The label tells the assigner the task's region.
    let slicelet =
        Slicelet::builder("profiles", name, &address).label("region", region).assigners(&assigners);
    let slicelet = Arc::new(slicelet.start()?);
    let clerk = Clerk::builder("profiles").sources(&assigners).start()?;

    // Groups the keys by region. The job's homes name these groups.
    let key = KeyFrom::path(2).within(KeyFrom::path(1));
    let routing = Routing::new(clerk, key).by_gateways(gateways);
    let backhaul = BackhaulLayer::routed(name, Arc::clone(&slicelet), routing);
    let app = Router::new()
        .route("/profiles/{home}/{user}", get(show).put(store))
        .with_state(Profiles { name: name.clone(), by_user: Arc::default() })
        .layer(backhaul);
    let serving = tokio::spawn(async { axum::serve(listener, app).await });
    slicelet.ready().await?;
    println!("{name} serves at {address}");

    // On SIGTERM or Ctrl-C, the task serves until other tasks have its slices.
    slicelet.shutdown_on_signal().await?;
    serving.abort();
    Ok(())
}

/// The profiles of this task.
#[derive(Clone)]
struct Profiles {
    name: String,
    by_user: Arc<Mutex<HashMap<(String, String), String>>>,
}

impl Profiles {
    /// Names the task that answers, and the tasks that forwarded the request.
    fn hops(&self, headers: &HeaderMap) -> String {
        let via = headers.get_all(header::VIA).iter().filter_map(|via| via.to_str().ok());
        let via = via.map(|via| format!(", via {via}")).collect::<String>();
        format!("by {}{via}\n", self.name)
    }
}

async fn show(
    State(profiles): State<Profiles>,
    Path(user): Path<(String, String)>,
    headers: HeaderMap,
) -> (StatusCode, String) {
    let hops = profiles.hops(&headers);
    match profiles.by_user.lock().expect("nobody panics in here").get(&user) {
        Some(profile) => (StatusCode::OK, format!("{profile}, {hops}")),
        None => (StatusCode::NOT_FOUND, format!("no such user, {hops}")),
    }
}

async fn store(
    State(profiles): State<Profiles>,
    Path(user): Path<(String, String)>,
    headers: HeaderMap,
    profile: String,
) -> String {
    let hops = profiles.hops(&headers);
    profiles.by_user.lock().expect("nobody panics in here").insert(user, profile);
    format!("kept, {hops}")
}
