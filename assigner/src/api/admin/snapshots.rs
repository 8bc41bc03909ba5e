//! Backups of the whole cluster.

use mandoline_proto::pb;
use tonic::{Request, Status};

use crate::api::admin::context::{AdminContext, CATCH_UP_TIMEOUT};
use crate::raft::backup::Backup;

/// The size of a part. A message may have 4 MiB.
const PART_BYTES: usize = 1 << 20;

/// Returns the file of a backup in parts. Without a leader it has what this node knows, and says
/// so.
pub(super) async fn save(
    context: &AdminContext,
    request: Request<pb::SaveSnapshotRequest>,
) -> Result<impl Iterator<Item = pb::SnapshotPart> + Send + use<>, Status> {
    let request = request.map(|pb::SaveSnapshotRequest {}| pb::StatusRequest {});
    let applied = || context.consensus.status().applied.unwrap_or_default();
    let newest = context.router.carry_out(
        request,
        || async { Ok(applied()) },
        |mut leader, request| async move {
            Ok(leader.status(request).await?.map(|status| status.applied))
        },
    );
    let is_latest = match newest.await {
        Ok(newest) => {
            context.wait_until(CATCH_UP_TIMEOUT, |_| applied() >= newest).await;
            applied() >= newest
        }
        Err(_) => false,
    };
    let state = context.consensus.state();
    let encode = move || Backup::new((*state).clone(), is_latest).encode();
    let encoded = tokio::task::spawn_blocking(encode).await;
    let mut file = encoded.map_err(|error| Status::internal(error.to_string()))?;
    Ok(std::iter::from_fn(move || {
        let part = file.split_to(file.len().min(PART_BYTES));
        (!part.is_empty()).then_some(pb::SnapshotPart { data: part })
    }))
}
