//! `mandoline-lab route`: the time to find a key's task, compared with other crates.
//!
//! Every contender finds one of 50 tasks for the same keys of 16 bytes. The keys do not fit in the
//! second-level cache. The contenders take turns in short batches, and their threads' CPU
//! time counts, so other processes disturb all of them alike. The result is the median of a
//! contender's batches.
//!
//! In other crates, hashing costs more than the look-up. So each is measured twice: as shipped, and
//! with the XXH3 hash that we use. They are built in only with `--features other-crates`.

#[cfg(feature = "other-crates")]
mod other_crates;
mod sample;

use std::hint::black_box;
use std::process::ExitCode;

use clap::Args;
use mandoline::Clerk;
use mandoline_cli_support::shutdown_signal;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::user_error::UserError;
use mandoline_dev::cpu_clock::cpu_time;
use serde_json::{Map, json};

use crate::quantile::upper_median;
use crate::route::sample::{LookupKey, assignment, keys};

/// Measures how long it takes to find a key's task, compared with other crates
///
/// The other crates are built in only with a feature, so that tests need not compile them:
///
///     cargo run --release -p mandoline-lab --features other-crates -- route
///
/// Exits with 1 if Mandoline misses a goal. It may take at most 1.1 times as long as the fastest
/// other crate with the same hash function, and half as long as the fastest with its default one.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct RouteArgs {
    /// Number of batches for each contender; the result is their median
    #[arg(long, default_value_t = 101, value_parser = clap::value_parser!(u16).range(3..=10_000))]
    batches: u16,
    /// Number of slices in the assignment
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    slices: u32,
    /// Print the results as one JSON object on a line; everything else goes to stderr
    #[arg(long)]
    json: bool,
}

/// The crate that is measured, and its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LookupContenderKind {
    /// Mandoline, with keys of 16 bytes.
    Ours,
    /// A variant of Mandoline's look-up.
    Variant,
    /// Another crate, with the same XXH3 hash.
    #[cfg_attr(
        not(feature = "other-crates"),
        expect(dead_code, reason = "peers come with a feature")
    )]
    PeerXxh3,
    /// Another crate, as shipped.
    #[cfg_attr(
        not(feature = "other-crates"),
        expect(dead_code, reason = "peers come with a feature")
    )]
    PeerShipped,
}

/// Looks up these keys, and returns the sum of the tasks found.
type LookupBatch = dyn FnMut(&[LookupKey]) -> u64;

/// A way to find a key's task. It returns a number that depends on the task, so the compiler cannot
/// remove the work.
struct LookupContender {
    name: &'static str,
    kind: LookupContenderKind,
    batch: Box<LookupBatch>,
    nanos: Vec<f64>,
}

impl LookupContender {
    fn new(
        name: &'static str,
        kind: LookupContenderKind,
        mut find: impl FnMut(&LookupKey) -> u64 + 'static,
    ) -> Self {
        // The look-up is inlined into this loop, so a batch costs only one indirect call.
        let batch = move |keys: &[LookupKey]| {
            keys.iter().fold(0_u64, |all, key| all.wrapping_add(black_box(find(key))))
        };
        Self { name, kind, batch: Box::new(batch), nanos: Vec::new() }
    }

    fn run(&mut self, keys: &[LookupKey]) {
        // The first run replaces the previous contender's data in the caches.
        black_box((self.batch)(keys));
        let begun = cpu_time();
        black_box((self.batch)(keys));
        self.nanos.push((cpu_time() - begun).as_nanos() as f64 / keys.len() as f64);
    }

    fn median(&self) -> f64 {
        upper_median(&mut self.nanos.clone())
    }
}

/// Runs the benchmark until its end or a signal.
pub(crate) async fn run(args: RouteArgs) -> Result<ExitCode, UserError> {
    let stop = shutdown_signal::on_signal()?;
    // Measures on its own thread, away from the runtime's other tasks.
    let measuring = tokio::task::spawn_blocking(move || measure(&args));
    tokio::select! {
        ended = measuring => Ok(ended.expect("measuring does not panic")),
        () = stop.cancelled() => std::process::exit(130),
    }
}

fn measure(args: &RouteArgs) -> ExitCode {
    let keys = keys();
    let mut contenders = ours(args.slices);
    #[cfg(feature = "other-crates")]
    contenders.extend(other_crates::all(sample::TASKS));
    #[cfg(not(feature = "other-crates"))]
    eprintln!(
        "measuring only Mandoline; to include other crates, use: cargo run --release -p mandoline-lab --features other-crates -- route"
    );
    for _ in 0..args.batches {
        contenders.iter_mut().for_each(|contender| contender.run(&keys));
    }
    let best = |kind: LookupContenderKind| {
        let of_kind = contenders.iter().filter(|contender| contender.kind == kind);
        of_kind.map(LookupContender::median).min_by(f64::total_cmp)
    };
    let mandoline = best(LookupContenderKind::Ours).expect("Mandoline takes part");
    #[cfg(feature = "other-crates")]
    let peers = (best(LookupContenderKind::PeerXxh3), best(LookupContenderKind::PeerShipped));
    #[cfg(not(feature = "other-crates"))]
    let peers: (Option<f64>, Option<f64>) = (None, None);
    let (xxh3, shipped) = peers;
    let ratio = |peer: Option<f64>| peer.map(|peer| mandoline / peer);
    let table = |text: &str| if args.json { eprint!("{text}") } else { print!("{text}") };
    for contender in &contenders {
        table(&format!("{:<44} {:>7.2} ns\n", contender.name, contender.median()));
    }
    for (what, ratio, goal) in
        [("with the same hash", ratio(xxh3), 1.1), ("as shipped", ratio(shipped), 0.5)]
    {
        if let Some(ratio) = ratio {
            table(&format!("{ratio:.2} times the best other crate {what} (goal {goal})\n"));
        }
    }
    if args.json {
        let all: Map<_, _> = contenders
            .iter()
            .map(|contender| (contender.name.to_owned(), json!(rounded(contender.median()))))
            .collect();
        let found = json!({
            "mandoline_ns": rounded(mandoline),
            "peers_xxh3_ns": xxh3.map(rounded),
            "peers_shipped_ns": shipped.map(rounded),
            "slices": args.slices,
            "all": all,
        });
        println!("{found}");
    }
    let is_met = ratio(xxh3).is_none_or(|ratio| ratio <= 1.1)
        && ratio(shipped).is_none_or(|ratio| ratio <= 0.5);
    if is_met { ExitCode::SUCCESS } else { ExitCode::from(1) }
}

fn rounded(nanos: f64) -> f64 {
    (nanos * 100.0).round() / 100.0
}

fn ours(slices: u32) -> Vec<LookupContender> {
    let clerk = Clerk::frozen(assignment(slices as usize));
    let mut router = clerk.router();
    let mut hashed = clerk.router();
    let key_hash = |key: &LookupKey| {
        let (first, _) = key.split_first_chunk().expect("16 bytes begin with eight");
        SliceKey(u64::from_le_bytes(*first))
    };
    vec![
        LookupContender::new("Router, key of 16 bytes", LookupContenderKind::Ours, move |key| {
            router.route(key).expect("a task").session().0
        }),
        LookupContender::new("Router, hashed key", LookupContenderKind::Variant, move |key| {
            hashed.route_at(key_hash(key)).expect("a task").session().0
        }),
        LookupContender::new("Clerk, key of 16 bytes", LookupContenderKind::Variant, move |key| {
            clerk.route(key).expect("a task").session().0
        }),
        LookupContender::new("XXH3 alone", LookupContenderKind::Variant, |key| SliceKey::of(key).0),
    ]
}
