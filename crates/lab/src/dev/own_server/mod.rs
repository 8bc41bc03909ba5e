//! `mandoline dev -- COMMAND`: the user's own server, several times behind gates.
//!
//! The gates are processes of their own, as in production, so `mandoline reload` works on them.

pub(crate) mod options;
mod gate;
mod shuffle;
mod greeting;

use std::process::ExitCode;
use std::time::Duration;

use mandoline_agent::on_signal_or_hangup;
use mandoline_cli_support::output::print_text;
use mandoline_core::user_error::UserError;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::dev::control_plane::ControlPlane;
use crate::dev::own_server::gate::DevGate;
use crate::dev::own_server::greeting::greeting;
use crate::dev::own_server::options::OwnServer;
use crate::dev::own_server::shuffle::shuffle;
use crate::dev::proxy::DevProxy;
use crate::dev::{DevArgs, FOREVER};

/// Runs the service until a signal or the end of `--for`.
pub(super) async fn run(args: DevArgs) -> Result<ExitCode, UserError> {
    let began = Instant::now();
    let server = OwnServer::new(&args)?;
    let stop = on_signal_or_hangup()?;
    let plane = ControlPlane::start(&args, &server.spec).await?;
    let proxy = DevProxy::start(&plane, server.key.clone(), server.new_key).await?;
    let ready = CancellationToken::new();
    let mut gates = start_gates(&args, &server, &plane, &ready, &stop)?;

    let serve = async {
        while timeout(REMIND_EVERY, plane.newest.served_by(args.tasks.into())).await.is_err() {
            print_text("waiting until all servers are healthy; their lines above say why\n");
        }
        ready.cancel();
        print_text(&greeting(&plane, proxy.address(), &server.key, began.elapsed()));
        tokio::select! {
            () = sleep(args.length.map_or(FOREVER, |length| length.0)) => {}
            () = shuffle(&plane), if args.own_server.shuffle => {}
        }
    };
    stop.run_until_cancelled(Box::pin(serve)).await;
    stop.cancel();
    if ready.is_cancelled() {
        print_text("stopping: the servers finish their work; Ctrl-C again kills them\n");
    }

    // The gates stop first: their answers need the proxy, and their leases need the assigners.
    let mut outcome = Ok(true);
    while let Some(ended) = gates.join_next().await {
        let has_stored = ended.expect("the task of a gate does not panic");
        outcome = outcome.and_then(|so_far| Ok(has_stored? && so_far));
    }
    proxy.stop().await;
    plane.stop().await;
    let (text, code) = match outcome? {
        true => ("stopped\n", ExitCode::SUCCESS),
        false if server.carries => ("stopped; the servers' memory is gone\n", ExitCode::SUCCESS),
        false => ("stopped, but a server has failed or lost work; see above\n", ExitCode::FAILURE),
    };
    print_text(text);
    Ok(code)
}

/// Starts all gates. One that fails for good stops the whole service.
fn start_gates(
    args: &DevArgs,
    server: &OwnServer,
    plane: &ControlPlane,
    ready: &CancellationToken,
    stop: &CancellationToken,
) -> Result<JoinSet<Result<bool, UserError>>, UserError> {
    let prepare = |number| DevGate::new(number, args.port_base, plane, &server.agent_words);
    let gates: Vec<DevGate> = (1..=args.tasks).map(prepare).collect::<Result<_, _>>()?;
    let run = |gate: DevGate| {
        let running = gate.keep_running(ready.clone(), stop.clone());
        let stop = stop.clone();
        async move { running.await.inspect_err(|_| stop.cancel()) }
    };
    Ok(gates.into_iter().map(run).collect())
}

/// The start has no limit, because a command may first compile its server.
const REMIND_EVERY: Duration = Duration::from_secs(15);
