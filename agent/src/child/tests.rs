//! The end of a server on a system where the reaper cannot adopt orphans.

use std::os::unix::process::CommandExt as _;
use std::process::{ChildStdin, Stdio};

use rustix::process::waitpid;
use tokio::task::{JoinHandle, spawn_blocking};

use super::*;
use crate::child::reaper::reap;

/// A command that has ended, but has left another process in its group.
struct Scene {
    child: Child,
    reaper: JoinHandle<io::Result<()>>,
    orphan: JoinHandle<ExitStatus>,
    /// The orphan exits when this closes.
    orphan_input: ChildStdin,
}

impl Scene {
    async fn start() -> Self {
        let cat = |group| Command::new("cat").stdin(Stdio::piped()).process_group(group).spawn();
        let command = cat(0).unwrap();
        let main = Pid::from_child(&command);
        let mut orphan = cat(main.as_raw_pid()).unwrap();
        let orphan_input = orphan.stdin.take().unwrap();
        let orphan = spawn_blocking(move || orphan.wait().unwrap());

        // The reaper waits only for the command, and the tree's root has no descendants. So only
        // the process group leads to the orphan.
        let tree = ProcessTree { reaper: main, main };
        let reap_child = move || waitpid(Some(main), WaitOptions::NOHANG);
        let (agent_end, reaper_end) = tokio::net::UnixStream::pair().unwrap();
        let reaper = tokio::spawn(reap(reaper_end.into_std().unwrap(), tree, true, reap_child));
        let mut child = Child {
            tree,
            program: "cat".to_owned(),
            reports: Some(BufReader::new(agent_end).lines()),
            status: None,
            // The orphan stands for a process that has outlasted SIGTERM.
            terminated: HashSet::from([main]),
            _idle_stdin: None,
        };

        drop(command);
        assert!(child.ended().await.success());
        assert!(child.has_survivors().await);
        Self { child, reaper, orphan, orphan_input }
    }
}

#[tokio::test]
async fn a_stop_waits_for_the_rest_of_the_group() {
    let Scene { child, orphan, orphan_input, .. } = Scene::start().await;
    let tree = child.tree;
    child.stop(Duration::from_secs(600), async { drop(orphan_input) }).await;
    assert!(tree.is_group_empty());
    assert!(orphan.await.unwrap().success());
}

#[tokio::test]
async fn a_stop_kills_the_rest_of_the_group_after_its_timeout() {
    let scene = Scene::start().await;
    scene.child.stop(Duration::ZERO, async {}).await;
    assert_eq!(scene.orphan.await.unwrap(), killed());
    scene.reaper.await.unwrap().unwrap();
}

#[tokio::test]
async fn the_reaper_kills_the_rest_of_the_group_when_its_gate_ends() {
    let mut scene = Scene::start().await;
    scene.child.reports = None;
    assert_eq!(scene.orphan.await.unwrap(), killed());
    scene.reaper.await.unwrap().unwrap();
}
