//! The access file of a process: its callers with their names and rights. It is read again while
//! the process runs.

use std::fmt;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use mandoline_access::caller_list::CallerList;
use mandoline_access::certificate::now;
use mandoline_plumbing::problem_log::ProblemLog;
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

/// The callers in an access file. Clones share them.
#[derive(Clone)]
pub struct AccessFile(Arc<FileState>);

struct FileState {
    read: Box<ReadCallers>,
    active: ArcSwap<ActiveCallers>,
    /// Why the file cannot be used now.
    problem: ProblemLog,
}

type ReadCallers = dyn Fn() -> Result<CallerList, String> + Send + Sync;

/// The callers in force.
#[derive(Debug)]
pub struct ActiveCallers {
    /// The callers.
    pub callers: CallerList,
    /// Cancelled when others replace them, or when a token has ended.
    pub replaced: CancellationToken,
    ended_tokens: usize,
}

impl ActiveCallers {
    fn new(callers: CallerList) -> Self {
        let ended_tokens = callers.ended_tokens(now());
        Self { callers, replaced: CancellationToken::new(), ended_tokens }
    }
}

impl AccessFile {
    /// Begins with these callers. `read` reads the file again.
    pub fn new(
        callers: CallerList,
        read: impl Fn() -> Result<CallerList, String> + Send + Sync + 'static,
    ) -> Self {
        let active = ArcSwap::from_pointee(ActiveCallers::new(callers));
        Self(Arc::new(FileState { read: Box::new(read), active, problem: ProblemLog::default() }))
    }

    /// Returns the callers in force.
    pub fn active(&self) -> Guard<Arc<ActiveCallers>> {
        self.0.active.load()
    }

    /// Returns a number that is the same for the same callers, to compare the files of nodes.
    pub fn fingerprint(&self) -> u64 {
        self.active().callers.fingerprint()
    }

    /// Returns why the file cannot be used now. The last valid file stays in use.
    pub fn problem(&self) -> Option<String> {
        self.0.problem.last()
    }

    /// Reads the file again. The file may be on a slow disk, so this may take a while.
    pub fn reload(&self) {
        let read = (self.0.read)();
        let new = match read {
            Ok(callers) => ActiveCallers::new(callers),
            Err(why) => {
                if self.0.problem.is_new(&why) {
                    error!(%why, "The changed access file cannot be used: the callers from before stay in force");
                }
                return;
            }
        };
        self.0.problem.clear();
        let old = self.active();
        if (&new.callers, new.ended_tokens) != (&old.callers, old.ended_tokens) {
            info!("Using the changed access file");
            let old = self.0.active.swap(Arc::new(new));
            old.replaced.cancel();
        }
    }
}

impl fmt::Debug for AccessFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AccessFile").field(&self.active().callers).finish()
    }
}
