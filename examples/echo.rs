//! A sharded server and its client, with a protocol of one line: the client sends a key, and its
//! owner answers.
//!
//! After `cargo build --workspace --bins --examples`:
//!
//! ```text
//!     target/debug/mandoline assigner --init --data-dir example-data
//!     echo 'name: echo' | target/debug/mandoline job apply -
//!     target/debug/examples/echo serve echo-0 127.0.0.1:9070
//!     target/debug/examples/echo ask user-42
//! ```

use std::error::Error;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use mandoline::retry::Attempts;
use mandoline::slicelet::{Claim, Slicelet};
use mandoline::{Address, Clerk, SliceKey};

const USAGE: &str = "usage: echo serve NAME ADDRESS | echo ask KEY...   (MANDOLINE_ASSIGNERS: assigners, default 127.0.0.1:7400)";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let assigners =
        std::env::var("MANDOLINE_ASSIGNERS").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let assigners: Vec<&str> = assigners.split(',').collect();
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["serve", name, address] => serve(name, address, &assigners).await,
        ["ask", keys @ ..] if !keys.is_empty() => ask(keys, &assigners).await,
        _ => Err(USAGE.into()),
    }
}

/// Answers for keys of this task. For other keys, it answers with what it knows about their owner.
async fn serve(name: &str, address: &str, assigners: &[&str]) -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind(address)?;
    let address = listener.local_addr()?.to_string();
    let slicelet = Slicelet::builder("echo", name, &address).assigners(assigners).start()?;
    slicelet.ready().await?;
    println!("{name} serves at {address}");
    for stream in listener.incoming() {
        let mut stream = stream?;
        let mut key = String::new();
        BufReader::new(&stream).read_line(&mut key)?;
        let key = key.trim();
        match slicelet.claim(key.as_bytes()) {
            Claim::Mine => writeln!(stream, "200 {name} has {key}")?,
            Claim::Elsewhere(owner) => writeln!(stream, "421 {}", owner.generation)?,
        }
    }
    Ok(())
}

/// Asks the owner of each key. A refusal names the task's generation, so the client knows when to
/// try which task next.
async fn ask(keys: &[&str], assigners: &[&str]) -> Result<(), Box<dyn Error>> {
    let clerk = Clerk::builder("echo").sources(assigners).start()?;
    clerk.ready().await;
    for key in keys {
        let mut attempts =
            Attempts::new(&clerk, SliceKey::of(key.as_bytes()), Duration::from_secs(5));
        loop {
            let response = send(attempts.next().await?.address(), key)?;
            match response.trim().split_once(' ') {
                Some(("421", generation)) => attempts.not_owner(generation.parse()?),
                Some(("503", generation)) => attempts.in_transit(generation.parse()?),
                _ => {
                    print!("{response}");
                    break;
                }
            }
        }
    }
    Ok(())
}

fn send(to: &Address, key: &str) -> Result<String, Box<dyn Error>> {
    let mut stream = TcpStream::connect(to.as_str())?;
    writeln!(stream, "{key}")?;
    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response)?;
    Ok(response)
}
