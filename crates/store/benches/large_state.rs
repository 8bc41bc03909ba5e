//! Measures the save of a large state after a small change:
//!
//!     MANDOLINE_STORE=postgres://.. cargo bench -p mandoline-store --bench large_state
//!
//! A chat in JSON gets one message, and a count at its start rises. The CPU time is that of the
//! whole machine. It has the task's hashing and packing, but not the serialising. The baseline is
//! an `UPDATE` of the whole state, which is what a stateless server and Mandoline 0.1.1 send.

mod cpu;

use axum::body::Bytes;
use mandoline::key_engine::{Row, RowAlarm, Stamp, Store as _};
use mandoline::{Generation, JobName, SliceKey};
use mandoline_store::{Database, TakeOver, url_from_env};
use ring::digest::{SHA256, digest};
use tokio::runtime::Runtime;
use tokio_postgres::{Client, NoTls};

use crate::cpu::{Outcome, machine_seconds};

const SIZES_KIB: [usize; 4] = [20, 75, 1_024, 5_000];
/// Enough for several new bases, which are a part of the cost.
const WRITES: u64 = 400;
const TOKEN: Generation = Generation { incarnation: 1, number: 1 };

fn main() -> Outcome {
    let runtime = Runtime::new()?;
    runtime.block_on(compare())
}

async fn compare() -> Outcome {
    let url = url_from_env()?;
    let job: JobName = "chats".parse()?;
    let database = Database::create(&url).await?;
    database.bind(&job, TOKEN.incarnation, TakeOver::No).await?;
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);
    client.batch_execute("CREATE TABLE chat AS SELECT ''::bytea AS state").await?;
    let update = client.prepare("UPDATE chat SET state = $1").await?;

    let writes = if std::env::args().any(|argument| argument == "--test") { 2 } else { WRITES };
    println!("{:>6} {:>24} {:>24}", "", "CPU microseconds", "bytes of log");
    println!("{:>6}{}", "KiB", "        store      UPDATE".repeat(2));
    for size in SIZES_KIB {
        let key = size.to_string();
        database.claim(&job, key.as_bytes(), Stamp { token: TOKEN, count: 0 }).await?;
        let mut chat = Chat::of_size(size << 10);
        let before = Costs::so_far(&client).await?;
        for count in 1..=writes {
            let state = chat.add_message();
            std::hint::black_box(digest(&SHA256, &state));
            let version = Stamp { token: TOKEN, count };
            assert!(
                database
                    .save(
                        &job,
                        key.as_bytes(),
                        Row { version, state, alarm: RowAlarm::None, saved_at: None }
                    )
                    .await?
            );
        }
        let store = Costs::so_far(&client).await?.each_since(before, writes);

        let mut chat = Chat::of_size(size << 10);
        let before = Costs::so_far(&client).await?;
        for _ in 0..writes {
            client.execute(&update, &[&&chat.add_message()[..]]).await?;
        }
        let plain = Costs::so_far(&client).await?.each_since(before, writes);
        print!("{size:6} {:12.0}{:12.0}", 1e6 * store.cpu_seconds, 1e6 * plain.cpu_seconds);
        println!(" {:12.0}{:12.0}", store.log_bytes, plain.log_bytes);
    }
    Ok(())
}

#[derive(Clone, Copy)]
struct Costs {
    cpu_seconds: f64,
    log_bytes: f64,
}

impl Costs {
    async fn so_far(client: &Client) -> Outcome<Self> {
        let log = client.query_one("SELECT (pg_current_wal_lsn() - '0/0')::float8", &[]).await?;
        Ok(Self { cpu_seconds: machine_seconds()?, log_bytes: log.get(0) })
    }

    fn each_since(self, before: Self, count: u64) -> Self {
        Self {
            cpu_seconds: (self.cpu_seconds - before.cpu_seconds) / count as f64,
            log_bytes: (self.log_bytes - before.log_bytes) / count as f64,
        }
    }
}

#[derive(Default)]
struct Chat {
    count: u64,
    messages: String,
}

impl Chat {
    fn of_size(bytes: usize) -> Self {
        let mut chat = Self::default();
        while chat.messages.len() < bytes {
            chat.push();
        }
        chat
    }

    fn add_message(&mut self) -> Bytes {
        self.push();
        format!(r#"{{"count":{},"messages":[{}null]}}"#, self.count, self.messages).into()
    }

    /// Adds 25 words. A few of the 4,096 are frequent, as in a language.
    fn push(&mut self) {
        let random = |seed: u64| SliceKey::of(&seed.to_be_bytes()).0;
        let word = |place: u64| {
            let draw = random(self.count * 25 + place);
            let letters = random((draw % 4_096) >> ((draw >> 32) % 10)).to_be_bytes();
            let length = 2 + usize::from(letters[7]) % 6;
            letters[..length].iter().map(|it| char::from(b'a' + it % 26)).collect::<String>()
        };
        let text = (0..25).map(word).collect::<Vec<_>>().join(" ");
        self.messages += &format!(r#"{{"id":{},"role":"user","text":"{text}"}},"#, self.count);
        self.count += 1;
    }
}
