//! Assigner nodes, each with its own thread and runtime, so that one can die as a process would.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

use mandoline_assigner::assigner::{Assigner, Listeners};
use mandoline_assigner::config::{AssignerConfig, StartMode};
use mandoline_assigner::raft::Consensus;
use mandoline_cli_support::ports;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::{UserError, chain};
use mandoline_distributor::hub::Hub;
use mandoline_distributor::node_address::NodeAddress;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// One assigner node.
#[derive(Debug)]
pub(crate) struct DevNode {
    pub(crate) node_address: NodeAddress,
    pub(crate) hub: Hub,
    pub(crate) consensus: Consensus,
    stop: CancellationToken,
    thread: JoinHandle<()>,
    ended: oneshot::Receiver<Result<(), String>>,
}

/// Starts the nodes of a new cluster, or of the cluster in `data`.
pub(crate) async fn start(count: u16, base: u16, data: &Path) -> Result<Vec<DevNode>, UserError> {
    check_founded(count, data)?;
    let mut sockets = vec![];
    for index in 0..count {
        sockets.push(listeners(index, base)?);
    }
    let node_addresses: Vec<NodeAddress> =
        sockets.iter().map(node_address).collect::<Result<_, _>>()?;

    let mut starting = vec![];
    for (index, listeners) in sockets.into_iter().enumerate() {
        let local = |listener: &TcpListener| {
            listener
                .local_addr()
                .map_err(|error| UserError::new("cannot read a socket's address").because(error))
        };
        let config = AssignerConfig {
            listen: local(&listeners.client)?,
            peer_listen: local(&listeners.peer)?,
            advertise: None,
            data: data.join(format!("{NODE}{}", index + 1)),
            start: StartMode::Peers(node_addresses.clone()),
            access: AccessConfig::default(),
            operator_token: None,
            autosharding: false,
        };
        starting.push(spawn(index, config, listeners, node_addresses[index].clone())?);
    }

    let mut nodes = vec![];
    for node in starting {
        nodes.push(node.await?);
    }
    Ok(nodes)
}

/// Checks that as many nodes start as founded the cluster in `data`. With fewer there may be no
/// quorum; additional ones would not be members.
fn check_founded(count: u16, data: &Path) -> Result<(), UserError> {
    let read_error =
        |error: io::Error| UserError::new(format!("cannot read {}", data.display())).because(error);
    let entries = match std::fs::read_dir(data) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(read_error(error)),
    };
    let mut founders: u16 = 0;
    for entry in entries {
        let entry = entry.map_err(read_error)?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(NODE)?.parse::<u16>().ok());
        // An empty directory is left from a failed start.
        let has_files =
            || std::fs::read_dir(entry.path()).is_ok_and(|mut files| files.next().is_some());
        founders += u16::from(number.is_some() && has_files());
    }
    if founders == 0 || founders == count {
        return Ok(());
    }
    let what = format!(
        "{} holds a cluster of {founders} assigners, but --assigners is {count}",
        data.display()
    );
    Err(UserError::new(what)
        .because("a cluster restarts with the number of assigners that founded it")
        .try_this(format!(
            "--assigners {founders}, another --data-dir, or delete that one to start afresh"
        )))
}

/// Prefix of a node's directory; its number follows.
const NODE: &str = "node-";

fn listeners(index: u16, base: u16) -> Result<Listeners, UserError> {
    let port = |offset: u16| -> Result<SocketAddr, UserError> {
        let port = match base {
            0 => Some(0),
            base => base.checked_add(10 * index + offset),
        };
        let port = port.ok_or_else(|| {
            UserError::new(format!("--port-base {base} is too high for so many assigners"))
                .because("the highest port is 65535")
        })?;
        Ok(SocketAddr::from(([127, 0, 0, 1], port)))
    };
    let what = |who| format!("{who} of assigner {}", index + 1);
    Ok(Listeners {
        client: ports::bind(port(0)?, &what("callers"), "--port-base")?,
        peer: ports::bind(port(1)?, &what("peers"), "--port-base")?,
    })
}

fn node_address(listeners: &Listeners) -> Result<NodeAddress, UserError> {
    let address = |listener: &TcpListener| -> Result<Address, UserError> {
        let local = listener
            .local_addr()
            .map_err(|error| UserError::new("cannot read a socket's address").because(error))?;
        Ok(local.to_string().parse().expect("a socket's address is an address"))
    };
    Ok(NodeAddress { client: address(&listeners.client)?, peer: address(&listeners.peer)? })
}

/// Starts a node's thread. The returned future waits until the node has started.
fn spawn(
    index: usize,
    config: AssignerConfig,
    listeners: Listeners,
    node_address: NodeAddress,
) -> Result<impl Future<Output = Result<DevNode, UserError>>, UserError> {
    let failed = move |why: String| {
        UserError::new(format!("assigner {} did not start", index + 1)).because(why)
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name(format!("assigner-{}", index + 1))
        .enable_all()
        .build()
        .map_err(|error| failed(error.to_string()))?;

    let (started_sender, started) = oneshot::channel();
    let (ended_sender, ended) = oneshot::channel();
    let stop = CancellationToken::new();
    let token = stop.clone();
    let body = move || {
        let run = async {
            let assigner = match Assigner::start(config, listeners, token).await {
                Ok(assigner) => assigner,
                Err(error) => {
                    drop(started_sender.send(Err(chain(&error))));
                    return;
                }
            };
            let parts = (assigner.hub().clone(), assigner.consensus().clone());
            drop(started_sender.send(Ok(parts)));
            let result = assigner.finished().await.map_err(|error| chain(&error));
            drop(ended_sender.send(result));
        };
        runtime.block_on(run);
        // Connections that are still open must not hold the thread.
        runtime.shutdown_timeout(Duration::from_millis(200));
    };

    let thread = std::thread::Builder::new()
        .name(format!("assigner-{}", index + 1))
        .spawn(body)
        .map_err(|error| failed(error.to_string()))?;
    Ok(async move {
        let parts = started.await.map_err(|_| failed("its thread has ended".to_owned()))?;
        let (hub, consensus) = parts.map_err(failed)?;
        Ok(DevNode { node_address, hub, consensus, stop, thread, ended })
    })
}

/// Waits until the cluster is founded and has a leader.
pub(crate) async fn wait_for_leader(nodes: &[DevNode]) {
    let is_leader = |DevNode { consensus, .. }: &DevNode| {
        consensus.role().borrow().leader_term().is_some() && consensus.state().cluster.is_some()
    };
    while !nodes.iter().any(is_leader) {
        tokio::time::sleep(CHECK_LEADER_EVERY).await;
    }
}

/// Short beside a start, which takes half a second.
const CHECK_LEADER_EVERY: Duration = Duration::from_millis(10);

/// Stops all nodes at the same time.
pub(crate) async fn stop(nodes: Vec<DevNode>) {
    for node in &nodes {
        node.stop.cancel();
    }
    for node in nodes {
        match node.ended.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(node = %node.node_address, error, "Assigner failed"),
            Err(_) => {
                tracing::warn!(node = %node.node_address, "Assigner thread ended unexpectedly");
            }
        }
        // The thread has finished its work, so there is no need to join it.
        drop(node.thread);
    }
}
