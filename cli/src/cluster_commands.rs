//! `mandoline status` and `mandoline cluster`: show the cluster, and change its members or leader.

use std::process::ExitCode;

use clap::Subcommand;
use mandoline_cli_support::assigner_client::AdminStub;
use mandoline_cli_support::status_output;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::node_address::NodeAddress;
use mandoline_proto::pb;
use serde_json::json;

use crate::admin_commands::AdminArgs;

/// Shows, adds and removes the assigner nodes of the cluster
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Shows the nodes, the leader, and how much of the log each node has
    ///
    /// While one node replaces another, they are marked `joining` and `leaving`. If that change is
    /// interrupted, the next leader finishes it.
    Status(AdminArgs),
    /// Makes a running node a voting member
    ///
    /// You rarely need this command, because a new node adds itself when you start it with
    /// `mandoline assigner --join HOST:7401`. Use it for a node that was removed, or that has
    /// remained a learner (a member without a vote).
    ///
    /// The command can also set a member's new address, although a node usually announces that by
    /// itself.
    Add {
        /// The node's number, as `cluster status` shows it
        #[arg(value_parser = parse_node_number)]
        node: u64,
        /// The node's address: HOST, HOST:PEER_PORT or HOST:CLIENT_PORT/PEER_PORT
        seat: NodeAddress,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Removes a node from the cluster permanently; its number is never reused
    Remove {
        /// The node's number, as `cluster status` shows it
        #[arg(value_parser = parse_node_number)]
        node: u64,
        #[command(flatten)]
        ask: AdminArgs,
    },
    /// Transfers leadership to another node, within milliseconds
    ///
    /// The command prints the new leader, and exits with 1 if you named a node but a different one
    /// was elected. `mandoline audit` lists every transfer that began, whichever node was elected.
    Transfer {
        /// The new leader [default: any node with an up-to-date log]
        #[arg(value_parser = parse_node_number)]
        node: Option<u64>,
        #[command(flatten)]
        ask: AdminArgs,
    },
}

/// Reads `3` or `n3`.
fn parse_node_number(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix('n').unwrap_or(text).parse().ok().filter(|node| *node > 0);
    number.ok_or_else(|| format!("{text:?} is no node: give its number, such as n3"))
}

/// Runs `status`.
pub(crate) async fn status(ask: AdminArgs) -> Result<ExitCode, UserError> {
    let status = ask.client()?.status().await?;
    ask.output.print(&status_output::status_json(&status), status_output::status_table(&status));
    Ok(ExitCode::SUCCESS)
}

/// Runs `cluster`.
pub(crate) async fn cluster(command: ClusterCommand) -> Result<ExitCode, UserError> {
    match command {
        ClusterCommand::Status(ask) => {
            let mut status = ask.client()?.status().await?;
            status.jobs.clear();
            let table = status_output::node_table(&status);
            let text = format!("{}{table}", status_output::stale_warning(&status));
            ask.output.print(&status_output::status_json(&status), text);
        }
        ClusterCommand::Add { node, seat, ask } => {
            let request = pb::AddMemberRequest {
                node,
                client_address: seat.client.to_string(),
                peer_address: seat.peer.to_string(),
            };
            let node = ask.client()?.change(request, SHOW_NODES, AdminStub::add_member).await?.node;
            ask.output.print(&json!({ "node": node }), format!("node n{node} is a member\n"));
        }
        ClusterCommand::Remove { node, ask } => {
            let request = pb::RemoveMemberRequest { node };
            ask.client()?.change(request, SHOW_NODES, AdminStub::remove_member).await?;
            let text = format!("node n{node} was removed from the cluster\n");
            ask.output.print(&json!({ "node": node }), text);
        }
        ClusterCommand::Transfer { node, ask } => {
            let request = pb::TransferRequest { node: node.unwrap_or_default() };
            let reply = ask.client()?.change(request, SHOW_NODES, AdminStub::transfer).await?;
            let pb::TransferReply { leader } = reply;
            let text = format!("node n{leader} is the leader\n");
            ask.output.print(&json!({ "leader": leader }), text);
            if let Some(wanted) = node.filter(|wanted| *wanted != leader) {
                eprintln!("node n{wanted} did not win the election: check it with `{SHOW_NODES}`");
                return Ok(ExitCode::from(1));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The command that shows whether a change of the cluster took effect.
const SHOW_NODES: &str = "mandoline cluster status";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_a_number() {
        assert_eq!(parse_node_number("n3"), Ok(3));
        assert_eq!(parse_node_number("12"), Ok(12));
        for bad in ["", "n", "0", "-1", "x"] {
            assert!(parse_node_number(bad).is_err(), "{bad}");
        }
    }
}
