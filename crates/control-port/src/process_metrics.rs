//! The CPU time, memory, threads and files of this process, under the names that all clients
//! of Prometheus give it.

use std::fmt::Write as _;
use std::fs;

use rustix::process::{Resource, getrlimit};

/// Puts the metrics of this process in front of a page in OpenMetrics text. Only Linux has them
/// all.
pub fn with_process_metrics(page: &str) -> String {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let gauges = [
        (
            "process_resident_memory_bytes",
            "Memory in use.",
            field(&status, "VmRSS:").map(|kib| kib << 10),
        ),
        ("process_threads", "Threads.", field(&status, "Threads:")),
        ("process_open_fds", "Open files and sockets.", open_files()),
        ("process_max_fds", "Limit of open files.", getrlimit(Resource::Nofile).current),
    ];
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let mut text = format!(
        "# HELP process_cpu_seconds CPU time, with that of the kernel.\n\
         # TYPE process_cpu_seconds counter\n\
         process_cpu_seconds_total {}.{:06}\n",
        used.tv_sec,
        used.tv_nsec / 1_000
    );
    for (name, help, value) in gauges {
        let Some(value) = value else { continue };
        writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}")
            .expect("writing to a string cannot fail");
    }
    text + page
}

/// Returns the number of open files of this process, on Linux.
pub fn open_files() -> Option<u64> {
    // Since Linux 6.2, the folder's size is that number. Listing 20,000 sockets would take
    // milliseconds.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64),
        count => Some(count),
    }
}

/// Reads a number of `/proc/self/status`.
fn field(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    fn read(name: &str) -> f64 {
        let page = with_process_metrics("# EOF\n");
        assert!(page.ends_with("\n# EOF\n"), "{page}");
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {name} in {page}")).parse().unwrap()
    }

    #[test]
    fn the_metrics_show_what_the_process_holds() {
        let files: Vec<_> = (0..200).map(|_| fs::File::open("/dev/null").unwrap()).collect();
        let memory = std::hint::black_box(vec![1_u8; 64 << 20]);
        assert!((files.len() as f64..=read("process_max_fds")).contains(&read("process_open_fds")));
        assert!((memory.len() as f64..4e9).contains(&read("process_resident_memory_bytes")));
        assert!((1.0..1_000.0).contains(&read("process_threads")));
        assert!(read("process_cpu_seconds_total") < read("process_cpu_seconds_total"));
    }
}
