//! The CPU time of this machine, which has to run Linux and be idle otherwise.

use std::error::Error;

pub(crate) type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Returns the CPU time of all processes.
pub(crate) fn machine_seconds() -> Outcome<f64> {
    // The hundredths of a second in programs, in those with a low priority, in the kernel, and in
    // the two kinds of interrupt.
    let ticks = [1, 2, 3, 6, 7].into_iter().map(|index| number_in("/proc/stat", index));
    Ok(ticks.sum::<Outcome<f64>>()? / 100.0)
}

/// Returns the word at this index of a file.
pub(crate) fn number_in(path: &str, index: usize) -> Outcome<f64> {
    let text = std::fs::read_to_string(path)?;
    Ok(text.split_whitespace().nth(index).ok_or("a file in /proc is too short")?.parse()?)
}
