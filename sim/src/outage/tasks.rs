//! The processes of a job, as their machines see them.

use std::collections::BTreeMap;

use mandoline_core::model::task::{SessionId, TaskInfo};

/// The processes. Each keeps its name and its region over restarts.
#[derive(Debug)]
pub(super) struct Processes {
    regions: u32,
    all: Vec<Process>,
    /// The process of each session that still answers.
    pub(super) living: BTreeMap<SessionId, usize>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Process {
    session: Option<SessionId>,
    starts: u64,
    revision: u64,
    /// The second of the next start, while the process is down.
    starts_at: Option<u64>,
}

impl Processes {
    /// Creates processes that start at second 0.
    pub(super) fn new(count: u32, regions: u32) -> Self {
        let all = vec![Process { starts_at: Some(0), ..Process::default() }; count as usize];
        Self { regions, all, living: BTreeMap::new() }
    }

    /// Starts the processes that are due. Returns their descriptions.
    pub(super) fn start_due(&mut self, second: u64) -> Vec<TaskInfo> {
        let mut started = Vec::new();
        for (index, process) in self.all.iter_mut().enumerate() {
            if process.starts_at.take_if(|at| *at <= second).is_some() {
                process.starts += 1;
                started.push(process.describe(index, self.regions));
            }
        }
        started
    }

    /// Records the session of a registration, unless its process has ended since.
    pub(super) fn attach(&mut self, info: &TaskInfo, session: SessionId) -> bool {
        // `Process::describe` packs both numbers into the incarnation.
        let index = info.incarnation as u32 as usize;
        let starts = info.incarnation >> 32;
        let process = &mut self.all[index];
        let is_running = process.starts == starts && process.starts_at.is_none();
        if is_running {
            process.session = Some(session);
            self.living.insert(session, index);
        }
        is_running
    }

    /// Gives the process of a restart its new revision. Returns the session to drain, if there is
    /// one.
    pub(super) fn deploy(&mut self, restart: u64) -> Option<SessionId> {
        let count = self.all.len() as u64;
        let process = &mut self.all[(restart % count) as usize];
        process.revision = restart / count + 1;
        process.session
    }

    /// Ends the process of a session until a second. Returns false if it has ended already.
    pub(super) fn stop(&mut self, session: SessionId, until: u64) -> bool {
        let Some(index) = self.living.remove(&session) else { return false };
        self.all[index].session = None;
        self.all[index].starts_at = Some(until);
        true
    }

    /// Ends all processes of the first region until a second.
    pub(super) fn fail_region(&mut self, until: u64) {
        for process in self.all.iter_mut().step_by(self.regions as usize) {
            if let Some(session) = process.session.take() {
                self.living.remove(&session);
            }
            process.starts_at = Some(until);
        }
    }
}

impl Process {
    fn describe(&self, index: usize, regions: u32) -> TaskInfo {
        let name = format!("task-{index}").parse().expect("it is a name");
        let address = format!("10.0.{}.{}:8080", index >> 8, index & 255);
        let incarnation = self.starts << 32 | index as u64;
        let mut info = TaskInfo::new(name, incarnation, address.parse().expect("it is an address"));
        info.labels.insert("region".to_owned(), format!("r{}", index as u32 % regions));
        info.revision = self.revision.to_string();
        info
    }
}
