//! `mandoline assigner`: one node of the control plane.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use mandoline_assigner::assigner::{Assigner, Listeners};
use mandoline_assigner::config::{AssignerConfig, StartMode};
use mandoline_assigner::raft::backup;
use mandoline_cli_support::access_args::{AccessArgs, is_world_readable, read_token};
use mandoline_cli_support::{ports, shutdown_signal};
use mandoline_config_values::overlay;
use mandoline_config_values::text::Text;
use mandoline_config_values::yaml_file;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::node_address::{CLIENT_PORT, NodeAddress, PEER_PORT};
use rustix::fs::Mode;
use serde::Deserialize;

pub(crate) use mandoline_assigner::raft::LOG_TARGET as RAFT_LOG_TARGET;

/// Runs an assigner: one node of the cluster that decides which task owns which keys
///
/// There are two ways to start a new cluster. A node that restarts needs neither, because it finds
/// its cluster in its data directory.
///
///   Start one node, then let others join:
///     mandoline assigner --init --data-dir a
///     mandoline assigner --join 127.0.0.1:7401 --data-dir b --listen 127.0.0.1:7410 --peer-listen 127.0.0.1:7411
///
///   Start several nodes at once, each with the same list:
///     mandoline assigner --peers 10.0.0.1,10.0.0.2,10.0.0.3 --advertise 10.0.0.1 --listen 10.0.0.1:7400 ..
///
/// Every option can also be set in the environment or in a YAML file (--config). In the file, write
/// `_` in place of `-`:
///
///   listen: 127.0.0.1:7400
///   peer_listen: 127.0.0.1:7401
///   data_dir: /var/lib/mandoline
///   peers: [10.0.0.1, 10.0.0.2, 10.0.0.3]
///   access: {tls_cert: node.pem, tls_key: node.key, tls_ca: ca.pem, token_file: token}
#[derive(Debug, Default, Args, Deserialize)]
#[command(verbatim_doc_comment)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct AssignerArgs {
    /// A YAML file with these options; flags and environment variables override it
    #[arg(long, env = "MANDOLINE_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// Address for callers and operators [default: 127.0.0.1:7400]
    #[arg(long, env = "MANDOLINE_LISTEN", value_name = "IP:PORT")]
    listen: Option<Text<SocketAddr>>,
    /// Address for the other nodes [default: 127.0.0.1:7401]
    #[arg(long, env = "MANDOLINE_PEER_LISTEN", value_name = "IP:PORT")]
    peer_listen: Option<Text<SocketAddr>>,
    /// Address that others use to reach this node: HOST, HOST:PEER_PORT or
    /// HOST:CLIENT_PORT/PEER_PORT [default: the listen addresses]
    #[arg(long, env = "MANDOLINE_ADVERTISE", value_name = "NODE")]
    advertise: Option<Text<NodeAddress>>,
    /// Directory for the log and snapshots [default: mandoline-data]
    #[arg(long, env = "MANDOLINE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Start a new cluster of these nodes, including this one. Give every node the same list in the
    /// same order
    #[arg(
        long,
        env = "MANDOLINE_PEERS",
        value_name = "NODE,..",
        value_delimiter = ',',
        conflicts_with_all = ["init", "join"]
    )]
    peers: Option<Vec<Text<NodeAddress>>>,
    /// Start a new cluster of one node, which others can join
    #[arg(
        long,
        env = "MANDOLINE_INIT",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        conflicts_with = "join"
    )]
    init: Option<bool>,
    /// Join the cluster of the node at this peer address
    #[arg(long, env = "MANDOLINE_JOIN", value_name = "HOST:PEER_PORT")]
    join: Option<Text<Address>>,
    /// Experimental: also serve the autosharding protocol of gRPC's own clients (gRFC A119)
    #[arg(
        long,
        env = "MANDOLINE_AUTOSHARDING",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    autosharding: Option<bool>,
    /// A file with a separate token for operators; give all nodes the same file
    ///
    /// With this option, only callers that have the operators' token can change jobs, pauses,
    /// documents and members, and only nodes that have it can join. So tasks and proxies, which
    /// have the cluster's token, can change nothing.
    ///
    /// Operators pass this token to commands with --token-file. Distributors, proxies and tasks
    /// accept only the cluster's token. As long as one member lacks the operators' token, the
    /// cluster's token may be enough to join. To rotate the token, use a file with two lines, as
    /// for the cluster's token.
    #[arg(
        long,
        env = "MANDOLINE_OPERATOR_TOKEN_FILE",
        value_name = "FILE",
        help_heading = "Access"
    )]
    operator_token_file: Option<PathBuf>,
    #[command(flatten)]
    access: AccessArgs,
}

impl AssignerArgs {
    /// Takes options that are not set by flags or environment from the file, and reads the files
    /// that they name.
    fn load(mut self) -> Result<AssignerConfig, UserError> {
        if let Some(path) = &self.config {
            let from_file: Self = yaml_file::read(path).map_err(|error| {
                if error.line().contains("field \"operator_token_file\"") {
                    error.try_this("write operator_token_file beside access, not in it")
                } else {
                    error
                }
            })?;
            // These three exclude each other, so a flag for one of them overrides all three in the
            // file.
            if self.peers.is_none() && self.init.is_none() && self.join.is_none() {
                overlay!(self, from_file; peers, init, join);
            }
            overlay!(self, from_file; listen, peer_listen, advertise, data_dir, operator_token_file);
            overlay!(self, from_file; autosharding);
            self.access.overlay(from_file.access);
        }

        let start = match (self.peers, self.init == Some(true), self.join) {
            (Some(peers), false, None) => {
                StartMode::Peers(peers.into_iter().map(|Text(address)| address).collect())
            }
            (None, true, None) => StartMode::Init,
            (None, false, Some(Text(address))) => StartMode::Join(address),
            (None, false, None) => StartMode::ExistingMember,
            _ => {
                return Err(UserError::new("peers, init and join exclude each other")
                    .because("more than one of them is set")
                    .try_this("set only one"));
            }
        };

        let has_data_dir = self.data_dir.as_ref().is_some_and(|dir| !dir.as_os_str().is_empty());
        let data = self.data_dir.unwrap_or_else(|| PathBuf::from("mandoline-data"));
        if !has_data_dir && let Some(file) = self.config {
            let folder = std::env::current_dir().unwrap_or_default().join(&data);
            let warning = UserError::new("data_dir is empty or missing")
                .because(format!("so the node keeps its data in {}", folder.display()))
                .try_this("name the folder, so that it does not depend on the working directory");
            yaml_file::log_warning(&warning.at(file.display()));
        }

        let local = |given: Option<Text<SocketAddr>>, port| {
            given.map_or_else(|| SocketAddr::from(([127, 0, 0, 1], port)), |Text(address)| address)
        };
        Ok(AssignerConfig {
            listen: local(self.listen, CLIENT_PORT),
            peer_listen: local(self.peer_listen, PEER_PORT),
            advertise: self.advertise.map(|Text(address)| address),
            data,
            start,
            operator_token: self.operator_token_file.as_deref().map(read_token).transpose()?,
            access: self.access.load()?,
            autosharding: self.autosharding == Some(true),
        })
    }
}

/// Runs until a signal stops the process.
pub(crate) async fn run(args: AssignerArgs) -> Result<ExitCode, UserError> {
    let config = args.load()?;
    config
        .check()
        .map_err(|error| UserError::new("the node's configuration is invalid").because(error))?;
    if config.data.is_file() {
        let file = config.data.display();
        return Err(UserError::new(format!("the data directory {file} is a file"))
            .try_this("--data-dir mandoline-data"));
    }

    if config.start == StartMode::Init
        && let Some(warning) = data_dir_warning(&config.data)
    {
        eprintln!("warning: --init founds a new cluster in {}, {warning}", config.data.display());
    }
    if config.access.insecure && !config.access.has_callers() {
        eprintln!(
            "warning: --insecure: anyone who can reach {} can control this cluster",
            config.listen
        );
    }

    // The Raft log holds all commands of operators and the names of all tasks, so only this
    // process's user may read its files.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    if is_world_readable(&config.data) {
        let dir = config.data.display();
        tracing::warn!(%dir, "Every user of this machine can read the node's data; run `chmod -R go= {dir}`");
    }

    let stop = shutdown_signal::on_signal()?;
    let listeners = Listeners {
        client: ports::bind(config.listen, "callers of the assigner", "--listen")?,
        peer: ports::bind(config.peer_listen, "peers of the assigner", "--peer-listen")?,
    };
    let data = config.data.display().to_string();
    let assigner = Assigner::start(config, listeners, stop).await.map_err(|error| {
        UserError::new(format!("the node in {data} did not start")).caused_by(&error)
    })?;
    eprintln!("assigner: callers at {}, data in {data}", assigner.client_address());
    assigner.finished().await.map_err(|error| {
        UserError::new("the node stopped because of an error").caused_by(&error)
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Returns a warning if this looks like the wrong directory for a new cluster.
fn data_dir_warning(data: &Path) -> Option<String> {
    let has_node = |dir: &PathBuf| backup::has_node(dir);
    let entries = |dir: &Path| -> Vec<PathBuf> {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    };
    if has_node(&data.to_owned()) || backup::pending(data).is_ok_and(|file| file.is_some()) {
        return None;
    }
    let parent = std::path::absolute(data).ok()?.parent()?.to_owned();
    let others = entries(&parent);
    if let Some(other) = std::iter::once(parent).chain(others).find(has_node) {
        let other = other.display();
        return Some(format!(
            "beside the data of a node in {other}: to go on with that one, give --data-dir {other}"
        ));
    }
    // The root of a file system may have this folder.
    let other = entries(data).into_iter().find(|entry| !entry.ends_with("lost+found"))?;
    Some(format!("which contains other files, such as {}: check --data-dir", other.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_beside_other_data_is_doubtful() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("old");
        let new = dir.path().join("new");
        std::fs::create_dir_all(&old).unwrap();
        assert_eq!(data_dir_warning(&new), None);
        std::fs::write(old.join("notes.txt"), "").unwrap();
        assert!(data_dir_warning(&old).unwrap().contains("notes.txt: check --data-dir"));
        std::fs::write(old.join("raft.redb"), "").unwrap();
        assert_eq!(data_dir_warning(&old), None, "its node goes on");
        for data_dir in [new, old.join("mandoline-data")] {
            let warning = data_dir_warning(&data_dir).unwrap();
            assert!(warning.ends_with(&format!("give --data-dir {}", old.display())), "{warning}");
        }
    }

    fn load(yaml: &str, flags: AssignerArgs) -> Result<AssignerConfig, UserError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.yaml");
        std::fs::write(&path, yaml).unwrap();
        AssignerArgs { config: Some(path), ..flags }.load()
    }

    #[test]
    fn a_node_is_described_by_a_file() {
        let yaml =
            "listen: 10.0.0.1:80\npeers: [10.0.0.1, '10.0.0.2:7411']\naccess: {insecure: true}\n";
        let config = load(yaml, AssignerArgs::default()).unwrap();
        assert_eq!(config.listen.to_string(), "10.0.0.1:80");
        assert_eq!(config.peer_listen.to_string(), "127.0.0.1:7401");
        let seats = ["10.0.0.1", "10.0.0.2:7411"].map(|text| text.parse().unwrap());
        assert_eq!(config.start, StartMode::Peers(seats.to_vec()));
        assert!(config.access.insecure);
    }

    #[test]
    fn a_flag_wins_and_one_way_to_begin_is_enough() {
        let init = || AssignerArgs { init: Some(true), ..AssignerArgs::default() };
        assert_eq!(load("join: a:7401\n", init()).unwrap().start, StartMode::Init);
        let both =
            load("init: true\njoin: a:7401\n", AssignerArgs::default()).unwrap_err().to_string();
        assert!(both.contains("exclude each other"), "{both}");
        assert_eq!(AssignerArgs::default().load().unwrap().start, StartMode::ExistingMember);
    }

    #[test]
    fn a_slip_in_the_file_is_named() {
        let failure =
            load("lisen: 127.0.0.1:80\n", AssignerArgs::default()).unwrap_err().to_string();
        assert!(failure.contains("node.yaml:1:1: unknown field \"lisen\""), "{failure}");
        assert!(failure.contains("did you mean \"listen\""), "{failure}");
        let failure =
            load("access:\n  tls_kee: a\n", AssignerArgs::default()).unwrap_err().to_string();
        assert!(failure.contains("did you mean \"tls_key\""), "{failure}");
        let inside = load("access:\n  operator_token_file: a\n", AssignerArgs::default());
        let inside = inside.unwrap_err().to_string();
        assert!(inside.contains("try: write operator_token_file beside access"), "{inside}");
        let half = load("access: {tls_ca: /dev/null, tls_key: /dev/null}", AssignerArgs::default());
        assert!(half.unwrap_err().to_string().contains("TLS needs three files"));
    }
}
