//! Runs processes on one core, and reads their CPU time from the kernel.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context;

/// The core of the proxies, of which one at a time is busy.
pub(crate) const PROXY_CORE: u8 = 0;
/// The core of the load and the tasks.
pub(crate) const LOAD_CORE: u8 = 1;

/// Returns the command that runs a program on one core.
pub(crate) fn on_core(
    core: u8,
    program: &Path,
    args: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> Command {
    let mut command = Command::new("taskset");
    command.arg("-c").arg(core.to_string()).arg(program).args(args);
    command
}

/// Adds up the CPU time of a process's threads. Ended threads are missing, but none that
/// serves requests ends.
pub(crate) fn used(process: u32) -> anyhow::Result<Duration> {
    let threads = format!("/proc/{process}/task");
    let mut nanos = 0;
    for thread in fs::read_dir(&threads).with_context(|| format!("cannot read {threads}"))? {
        // The thread may end before it is read.
        let Ok(text) = fs::read_to_string(thread?.path().join("schedstat")) else { continue };
        let ran = text.split(' ').next().unwrap_or_default();
        nanos += ran.parse::<u64>().with_context(|| format!("{threads} says {text:?}"))?;
    }
    Ok(Duration::from_nanos(nanos))
}

/// Returns the CPU time of a process with that of its ended threads, in steps of 10 ms.
pub(crate) fn used_by_all_threads(process: u32) -> anyhow::Result<Duration> {
    let path = format!("/proc/{process}/stat");
    let stat = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    // `utime` and `stime` of proc_pid_stat(5). The name before them may have spaces.
    let (_, fields) = stat.rsplit_once(") ").with_context(|| format!("{path} says {stat:?}"))?;
    let ticks = fields.split(' ').skip(11).take(2).map(str::parse::<u64>);
    Ok(Duration::from_millis(10 * ticks.sum::<Result<u64, _>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_seen_in_the_kernel_s_count() {
        let before = used(std::process::id()).unwrap();
        let mut sum = 0_u64;
        while used(std::process::id()).unwrap() == before {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
    }
}
