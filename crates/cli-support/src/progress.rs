//! Shows the progress of a long computation on one line of a terminal, and removes the line at the
//! end. Without a terminal it prints nothing, since logs are read later.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::sync::Mutex;
use std::time::Duration;

use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

/// A progress line on stderr.
#[derive(Debug)]
pub struct ProgressLine {
    what: &'static str,
    total: Option<u64>,
    // `None` without a terminal.
    state: Option<Mutex<ProgressState>>,
}

#[derive(Debug)]
struct ProgressState {
    done: u64,
    next_draw: Instant,
}

impl ProgressLine {
    /// Starts a line. `total` is the amount of work, if known.
    pub fn new(what: &'static str, total: Option<u64>) -> Self {
        let state =
            stderr().is_terminal().then(|| ProgressState { done: 0, next_draw: Instant::now() });
        Self { what, total, state: state.map(Mutex::new) }
    }

    /// Adds finished work. Any thread may call this.
    pub fn add(&self, amount: u64) {
        let Some(state) = &self.state else { return };
        let mut state = lock(state);
        state.done += amount;
        let now = Instant::now();
        if now >= state.next_draw {
            state.next_draw = now + REDRAW_EVERY;
            let text = text(self.what, state.done, self.total);
            draw(&text);
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.state.is_some() {
            clear();
        }
    }
}

/// Removes the line from a terminal.
pub fn clear() {
    if stderr().is_terminal() {
        draw("");
    }
}

fn draw(text: &str) {
    // The computation goes on if the terminal is gone.
    drop(write!(stderr(), "{START_OF_LINE}{text}"));
}

fn text(what: &str, done: u64, total: Option<u64>) -> String {
    let Some(total) = total else { return format!("{what} {done}") };
    let filled = (done.min(total) * BAR_WIDTH / total.max(1)) as usize;
    let full = "#".repeat(filled);
    let empty = "-".repeat(BAR_WIDTH as usize - filled);
    format!("{what} [{full}{empty}] {done}/{total}")
}

/// Often enough to look like motion.
const REDRAW_EVERY: Duration = Duration::from_millis(100);
/// With its words and numbers, the line fits in 80 columns.
const BAR_WIDTH: u64 = 30;
/// Moves to the first column, and clears the line.
const START_OF_LINE: &str = "\r\x1b[K";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bar_fills_and_never_overflows() {
        assert_eq!(text("rounds", 7, None), "rounds 7");
        assert_eq!(text("x", 0, Some(2)), format!("x [{}] 0/2", "-".repeat(30)));
        assert_eq!(text("x", 2, Some(2)), format!("x [{}] 2/2", "#".repeat(30)));
        assert_eq!(text("x", 9, Some(2)), format!("x [{}] 9/2", "#".repeat(30)));
        assert_eq!(text("x", 0, Some(0)), format!("x [{}] 0/0", "-".repeat(30)));
    }
}
