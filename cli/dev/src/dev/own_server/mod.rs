//! `mandoline dev -- COMMAND`: the user's own server, several times behind gates.
//!
//! The gates are processes of their own, as in production, so `mandoline reload` works on them.
//! With `--linked` there are no gates, because the server registers itself.

mod store;
pub(crate) mod options;
mod task;
mod readiness;
mod shuffle;
mod greeting;

use std::future::pending;
use std::process::ExitCode;

use mandoline_agent::on_signal_or_hangup;
use mandoline_cli_support::output::print_text;
use mandoline_core::model::user_error::UserError;
use mandoline_core::owner::store::MEMORY_ONLY;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::dev::control_plane::ControlPlane;
use crate::dev::own_server::greeting::greeting;
use crate::dev::own_server::options::OwnServer;
use crate::dev::own_server::readiness::until_ready;
use crate::dev::own_server::shuffle::shuffle;
use crate::dev::own_server::store::DevStore;
use crate::dev::own_server::task::DevTask;
use crate::dev::proxy::DevProxy;
use crate::dev::{DevArgs, FOREVER};

/// Runs the service until a signal or the end of `--for`.
pub(super) async fn run(args: DevArgs) -> Result<ExitCode, UserError> {
    let began = Instant::now();
    let server = OwnServer::new(&args)?;
    let stop = on_signal_or_hangup()?;
    let mut store = match &server.store {
        Some(path) => Some(DevStore::open(path).await?),
        None => None,
    };
    let plane = ControlPlane::start(&args, &server.spec).await?;
    if let Some(store) = &store {
        store.take_over(&plane).await?;
    }
    let proxy = match server.route.clone() {
        Some(route) => Some(DevProxy::start(&plane, route).await?),
        None => None,
    };
    let ready = CancellationToken::new();
    let in_memory = server.kind.is_linked().then_some(MEMORY_ONLY);
    let store_url = store.as_ref().map(|store| store.url.as_str()).or(in_memory);
    let mut tasks = start_tasks(&args, &server, &plane, store_url, &ready, &stop)?;

    let serve = async {
        tokio::select! {
            () = until_ready(&plane, &server.launch, args.tasks) => {}
            () = keep_holding(store.as_ref(), &plane) => {}
        }
        ready.cancel();
        store = store.take().and_then(|store| store.keep_if_used(&plane));
        plane.until_keys_are_spread().await;
        let proxy = proxy.as_ref().map(DevProxy::address);
        let store_name = store.as_ref().map(DevStore::name);
        print_text(&greeting(&plane, &server, proxy, store_name, began.elapsed()));
        tokio::select! {
            () = sleep(args.length.map_or(FOREVER, |length| length.0)) => {}
            () = shuffle(&plane), if args.own_server.shuffle => {}
            () = keep_holding(store.as_ref(), &plane) => {}
        }
    };
    stop.run_until_cancelled(Box::pin(serve)).await;
    stop.cancel();
    if ready.is_cancelled() {
        print_text("stopping: the servers finish their work; Ctrl-C again kills them\n");
    }

    // The tasks stop first: their answers need the proxy, and their leases need the assigners.
    let mut outcome = Ok(true);
    while let Some(ended) = tasks.join_next().await {
        let is_clean = ended.expect("supervising a process does not panic");
        outcome = outcome.and_then(|so_far| Ok(is_clean? && so_far));
    }
    if let Some(proxy) = proxy {
        proxy.stop().await;
    }
    if let Some(store) = &store {
        store.release(&plane).await;
    }
    plane.stop().await;
    let (text, code) = if outcome? {
        ("stopped\n", ExitCode::SUCCESS)
    } else if server.kind.has_only_copy(store.is_some()) {
        // The last tasks have nobody to hand their state to, and may report that as a failure.
        ("stopped; the servers' state is gone\n", ExitCode::SUCCESS)
    } else {
        ("stopped, but a server has failed or lost work; see above\n", ExitCode::FAILURE)
    };
    print_text(text);
    Ok(code)
}

async fn keep_holding(store: Option<&DevStore>, plane: &ControlPlane) {
    match store {
        Some(store) => store.keep_holding(plane).await,
        None => pending().await,
    }
}

/// Starts all tasks. One that fails for good stops the whole service.
fn start_tasks(
    args: &DevArgs,
    server: &OwnServer,
    plane: &ControlPlane,
    store_url: Option<&str>,
    ready: &CancellationToken,
    stop: &CancellationToken,
) -> Result<JoinSet<Result<bool, UserError>>, UserError> {
    let prepare =
        |number| DevTask::new(number, args.port_base, plane, server.launch.clone(), store_url);
    let tasks: Vec<DevTask> = (1..=args.tasks).map(prepare).collect::<Result<_, _>>()?;
    let run = |task: DevTask| {
        let running = task.keep_running(ready.clone(), stop.clone());
        let stop = stop.clone();
        async move { running.await.inspect_err(|_| stop.cancel()) }
    };
    Ok(tasks.into_iter().map(run).collect())
}
