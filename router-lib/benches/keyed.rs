//! Measures `Keyed<u64>`: `cargo bench -p mandoline --bench keyed`.
//!
//! The tasks run in a test service. So a drain includes serialisation and the engine's work, but no
//! network and no Raft, and a check of the lease reads an atomic instead of the system's clock. The
//! bench `acquire` measures that check with the real clock; an update makes two of them.

use std::error::Error;
use std::hint::black_box;

use mandoline::Slice;
use mandoline::keyed::Keyed;
use mandoline::testing::TestService;
use tokio::time::Instant;

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let is_test = std::env::args().any(|argument| argument == "--test");
    let keys = if is_test { 1_000 } else { 1_000_000 };
    updates(keys).await?;
    memory(keys).await?;
    let few = drain(keys / 10).await?;
    let many = drain(keys).await?;
    println!("ten times the keys take {:.1} times as long", many / few);
    Ok(())
}

/// Updates a thousand keys in turn, by entries that exist and by new ones.
async fn updates(count: u32) -> Outcome {
    let (_service, map) = start().await?;
    let keys: Vec<String> = (0..1_000).map(key).collect();
    fill(&map, 1_000).await?;

    let began = Instant::now();
    for key in keys.iter().cycle().take(count as usize) {
        map.entry(key).await?.update(|value| *value += black_box(1)).await?;
    }
    println!("entry, update and drop: {:?}", began.elapsed() / count);

    let entries = futures_util::future::try_join_all(keys.iter().map(|key| map.entry(key))).await?;
    let began = Instant::now();
    for entry in entries.iter().cycle().take(count as usize) {
        entry.update(|value| *value += black_box(1)).await?;
    }
    println!("update: {:?}", began.elapsed() / count);
    Ok(())
}

/// Measures the growth of the resident memory, which includes the allocator's overhead. This has to
/// run before the drains, whose freed memory it would reuse.
async fn memory(keys: u32) -> Outcome {
    let (_service, map) = start().await?;
    let before = resident_bytes();
    fill(&map, keys).await?;
    match before.zip(resident_bytes()) {
        Some((before, after)) => {
            let each = after.saturating_sub(before) / u64::from(keys);
            println!("memory for each of {keys} keys of 12 bytes: {each} bytes");
        }
        None => println!("memory is measured only on Linux"),
    }
    Ok(())
}

/// Returns the seconds that it takes to move this many keys to another task.
async fn drain(keys: u32) -> Outcome<f64> {
    let (service, old) = start().await?;
    let new = service.add_keyed::<u64>("new").await?;
    fill(&old, keys).await?;

    let began = Instant::now();
    service.drain("old").await?;
    let took = began.elapsed();
    old.drain().await?;
    assert_eq!(new.len(), keys as usize);
    println!("drain of {keys} keys: {took:.2?}");
    Ok(took.as_secs_f64())
}

/// Starts a task that keeps all keys until it drains.
async fn start() -> Outcome<(TestService, Keyed<u64>)> {
    let service = TestService::builder("kv").exclusive().start().await?;
    let map = service.add_keyed("old").await?;
    service.set_and_freeze([(Slice::FULL, "old")]).await?;
    Ok((service, map))
}

async fn fill(map: &Keyed<u64>, keys: u32) -> Outcome {
    for number in 0..keys {
        map.entry(&key(number)).await?.update(|value| *value = number.into()).await?;
    }
    Ok(())
}

fn key(number: u32) -> String {
    format!("user-{number:07}")
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1_024)
}
