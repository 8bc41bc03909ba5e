//! Prints the owners of many keys, as Rust's clerk finds them, so that tests can compare them with
//! Python's.
//!
//! It reads keys from standard input, each after its length (two bytes, little-endian). It prints
//! the generation, and then one address on a line for each key.

use std::error::Error;
use std::io::{BufWriter, Read, Write, stdin, stdout};

use mandoline::Clerk;

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [job, source] = &args[..] else { return Err("usage: owners JOB ASSIGNER < KEYS".into()) };
    let clerk = Clerk::builder(job).sources([source]).start()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_time().build()?;
    let assignment = runtime.block_on(clerk.ready());
    let mut keys = Vec::new();
    stdin().lock().read_to_end(&mut keys)?;
    let mut out = BufWriter::new(stdout().lock());
    writeln!(out, "{}", assignment.generation)?;
    let mut rest = &keys[..];
    while let Some((length, after)) = rest.split_first_chunk() {
        let (key, next) = after.split_at(usize::from(u16::from_le_bytes(*length)));
        writeln!(out, "{}", clerk.route(key)?.address())?;
        rest = next;
    }
    out.flush()?;
    Ok(())
}
