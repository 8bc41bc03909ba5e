//! Copies the state of keys whose sockets have to close outside of a move.

use futures_util::future::join_all;
use mandoline_core::owner::key_table::{Export, NamedKey};
use mandoline_plumbing::problem_log::ProblemLog;
use tracing::warn;

use crate::key_engine::carry::limits::MemoryBudget;
use crate::key_engine::loaded_keys::{ExportedState, LoadedKeys};

/// The exports in flight: as many as one batch makes at most.
const SNAPSHOTS_MAX: usize = 4;
/// The memory for the copies. They do not share the budget of moves, because a move has to carry
/// them afterwards. Beyond it, sockets stay paused.
const SNAPSHOTS_MAX_BYTES: usize = 128 << 20;

/// Takes the snapshots that the table asks for, for ever.
pub(super) async fn take_snapshots(keys: &LoadedKeys) {
    let budget = MemoryBudget::new(SNAPSHOTS_MAX_BYTES);
    let problems = ProblemLog::default();
    loop {
        keys.wants_snapshot.notified().await;
        join_all([keys; SNAPSHOTS_MAX].map(|keys| take_in_turn(keys, &budget, &problems))).await;
    }
}

async fn take_in_turn(keys: &LoadedKeys, budget: &MemoryBudget, problems: &ProblemLog) {
    while let Some(key) = keys.with(|table, _| table.next_snapshot()) {
        let export = export(keys, &key, budget).await;
        if let Err(why) = &export
            && problems.is_new(why)
        {
            warn!(why, "Sockets stay paused, because the state of their key cannot be copied");
        }
        // The sockets learn of it with the next sweep. Waking them all for each key would take
        // quadratic time.
        keys.with(|table, now| table.end_snapshot(now, &key, export.ok()));
    }
}

async fn export(
    keys: &LoadedKeys,
    key: &NamedKey,
    budget: &MemoryBudget,
) -> Result<Export<ExportedState>, String> {
    match keys.export(key).await? {
        Export::State(state) => {
            let bytes = state.bytes.len();
            Ok(Export::State(budget.reserve(bytes).await?.charge(state, bytes)))
        }
        other => Ok(other),
    }
}
