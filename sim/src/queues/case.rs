//! The cases: the traffic, the servers, and what goes wrong.

/// The second at which a case's trouble begins. By then the job has settled.
pub(super) const CHANGE_AT: u32 = 300;
/// The length of a run in seconds.
pub(super) const SECONDS: u32 = 660;

/// A service and its trouble. Times are in seconds, and points in time count from the change.
#[derive(Clone, Copy, Debug)]
pub struct QueueCase {
    /// The name on the command line.
    pub name: &'static str,
    pub(super) tasks: u32,
    /// The number of keys, and the exponent of Zipf's law.
    pub(super) keys: (u64, f64),
    pub(super) cache_keys: u64,
    /// The mean work for a hit and for a miss.
    pub(super) work: (f64, f64),
    /// The requests in a second, at each time.
    pub(super) rate: fn(f64) -> f64,
    /// The share of the requests that go to one further key, from the change on.
    pub(super) hot_share: f64,
    /// The times at which a task starts, or stops if it runs.
    pub(super) switches: &'static [(u32, u32)],
    /// What happens to a request after the change.
    pub(super) trouble: fn(&Request) -> Option<Trouble>,
}

/// A request at a task.
pub(super) struct Request {
    pub(super) at: f64,
    /// The key's rank by popularity, from 0.
    pub(super) key: u64,
    pub(super) task: u32,
    /// The task that had the key at the change.
    pub(super) former_task: u32,
    pub(super) caller: usize,
    /// Two random numbers from 0 to 1: for the request's work, and for its trouble.
    pub(super) size: f64,
    pub(super) luck: f64,
}

/// What is unusual about a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Trouble {
    /// Its work takes so many times as long.
    Slow(f64),
    /// It also waits this long, without a worker.
    Wait(f64),
    /// Its response takes this long to reach the caller.
    Link(f64),
    /// Its server stands still until this time.
    Pause(f64),
    /// It waits for up to 25 s, and needs no work.
    Poll,
    /// It fails at once.
    Error,
}

impl QueueCase {
    const USUAL: Self = Self {
        name: "steady",
        tasks: 4,
        keys: (300, 0.7),
        cache_keys: 100,
        work: (0.25, 0.6),
        rate: |_| 15.0,
        switches: &[],
        hot_share: 0.0,
        trouble: |_| None,
    };
    const TENANTS: Self = Self { keys: (20, 0.8), work: (0.3, 1.5), ..Self::USUAL };
    const DEPLOYED: Self = Self { keys: (120, 0.5), cache_keys: 60, ..Self::USUAL };

    /// Returns all cases.
    pub fn all() -> Vec<Self> {
        [Self::faults(), Self::task_changes(), Self::traps()].concat()
    }

    /// Returns the cases in which moves help.
    pub(super) fn faults() -> Vec<Self> {
        use Trouble::{Error, Poll, Slow};
        let half = |it: &Request| (it.task == 0).then_some(Slow(2.0));
        let errors = |it: &Request| (it.task == 0).then_some(Error);
        let uniform = Self { keys: (100, 0.0), work: (0.14, 0.14), ..Self::USUAL };
        vec![
            Self::USUAL.with("half", |_| 19.0, half),
            Self::TENANTS.with("half-tenants", |_| 17.0, half),
            Self::USUAL.with("slow", |_| 14.0, |it| (it.task == 0).then_some(Slow(4.0))),
            Self::USUAL.with(
                "slow-polls",
                |_| 19.0,
                |it| {
                    (it.luck < 0.2).then_some(Poll).or_else(|| (it.task == 0).then_some(Slow(3.0)))
                },
            ),
            Self::USUAL.with(
                "slow-passes",
                |_| 15.0,
                |it| (it.task == 0 && it.at < 120.0).then_some(Slow(3.0)),
            ),
            Self::USUAL.with("errors", |_| 12.0, errors),
            Self::TENANTS.with("errors-tenants", |_| 12.0, errors),
            Self::USUAL.with(
                "errors-pass",
                |_| 12.0,
                |it| (it.task == 0 && it.at < 120.0).then_some(Error),
            ),
            uniform.with("costly", |_| 18.0, |it| (it.key < 6).then_some(Slow(20.0))),
            Self {
                name: "hot-key",
                rate: |at| if at < 0.0 { 15.0 } else { 20.0 },
                hot_share: 0.25,
                ..Self::USUAL
            },
        ]
    }

    /// Returns the cases in which tasks come and go.
    fn task_changes() -> Vec<Self> {
        vec![
            Self {
                name: "autoscale",
                tasks: 3,
                work: (0.34, 0.7),
                rate: |at| if (0.0..70.0).contains(&at) || at > 130.0 { 20.0 } else { 10.0 },
                switches: &[
                    (15, 3),
                    (15, 4),
                    (15, 5),
                    (100, 5),
                    (100, 4),
                    (100, 3),
                    (145, 6),
                    (145, 7),
                ],
                ..Self::DEPLOYED
            },
            Self { switches: &[(0, 0), (1, 0)], ..Self::USUAL }.with(
                "slow-start",
                |_| 15.0,
                |it| (it.task == 0).then_some(Trouble::Slow(3.0)),
            ),
            Self {
                name: "deploy",
                rate: |_| 19.0,
                switches: &[(0, 0), (8, 0), (25, 1), (33, 1), (50, 2), (58, 2), (75, 3), (83, 3)],
                ..Self::DEPLOYED
            },
        ]
    }

    /// Returns the cases in which responses are slow or fail, but moves do not help.
    fn traps() -> Vec<Self> {
        use Trouble::{Error, Link, Pause, Poll, Slow, Wait};
        let stall = |it: &Request| {
            (it.at % 60.0 < 3.0 && it.task == it.at as u32 / 60 % 4).then_some(Slow(20.0))
        };
        let pause = |it: &Request| {
            // A pause meets the reports at another point each time.
            let end = (it.at / 41.0).floor() * 41.0 + 2.0;
            (it.at < end && it.task == it.at as u32 / 41 % 4).then_some(Pause(end))
        };
        // A Pareto distribution with a mean of 1.
        let heavy_tail = |it: &Request| Some(Slow((1.0 - it.luck).powf(-1.0 / 1.5) / 3.0));
        let cold = Self { work: (0.2, 2.0), switches: &[(0, 4)], ..Self::USUAL };
        let small_caches = Self { keys: (480, 0.7), work: (0.02, 1.6), ..Self::USUAL };
        let zipf = Self {
            tasks: 5,
            keys: (3_000, 0.99),
            cache_keys: 200,
            work: (0.2, 0.6),
            ..Self::USUAL
        };
        vec![
            Self::USUAL,
            zipf.with("zipf", |_| 20.0, |_| None),
            Self::USUAL.with("quiet", |_| 0.5, |_| None),
            Self::USUAL.with("full", |_| 27.0, |_| None),
            Self::USUAL.with("overload", |_| 36.0, |_| None),
            Self { name: "huge-key", keys: (300, 1.8), ..Self::USUAL },
            Self { name: "big-key", keys: (300, 1.35), rate: |_| 24.0, ..Self::USUAL },
            Self::USUAL.with("poll-keys", |_| 24.0, |it| (it.key < 3).then_some(Poll)),
            Self::TENANTS.with("poll-rooms", |_| 10.0, |it| Some(Wait(it.luck * it.key as f64))),
            Self::USUAL.with("database", |_| 15.0, |it| (it.at < 120.0).then_some(Slow(2.5))),
            cold.with("cold", |_| 20.0, |_| None),
            small_caches.with("small-caches", |_| 20.0, |_| None),
            Self::USUAL.with("pauses", |_| 20.0, pause),
            Self::USUAL.with("stalls", |_| 15.0, stall),
            Self::USUAL.with("heavy-tail", |_| 15.0, heavy_tail),
            Self::TENANTS.with("bad-tenant", |_| 15.0, |it| (it.key == 0).then_some(Error)),
            Self::TENANTS.with("slow-tenant", |_| 17.0, |it| (it.key == 1).then_some(Wait(3.0))),
            Self::USUAL.with("all-fail", |_| 15.0, |it| (it.at < 120.0).then_some(Error)),
            Self::USUAL.with(
                "slow-link",
                |_| 19.0,
                |it| (it.caller == 0 && it.task == 0).then_some(Link(0.75)),
            ),
            Self::USUAL.with(
                "chosen-errors",
                |_| 15.0,
                |it| (it.former_task == 0).then_some(Error),
            ),
            Self::USUAL.with(
                "chosen-waits",
                |_| 15.0,
                |it| (it.former_task == 0).then_some(Wait(3.0)),
            ),
        ]
    }

    const fn with(
        self,
        name: &'static str,
        rate: fn(f64) -> f64,
        trouble: fn(&Request) -> Option<Trouble>,
    ) -> Self {
        Self { name, rate, trouble, ..self }
    }

    /// Returns the second from which requests count. A balancer has a minute to notice trouble, but
    /// it learns of new tasks at once.
    pub(super) const fn counts_from(&self) -> u32 {
        if self.switches.is_empty() { CHANGE_AT + 60 } else { CHANGE_AT }
    }
}
