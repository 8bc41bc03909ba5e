//! Loans of a rate limit that several proxies share. A *loan* is a number of requests that a proxy
//! may admit without asking the limit's owner.
//!
//! Each client of a limit has an owner among the proxies. It lends the others as many requests at a
//! time as they need for a few milliseconds, and one at a time if the limit is low. If the owner
//! does not answer, a proxy goes on with its fair share.

use crate::hashed_map::{HashedMap, SharedMap};
use crate::rate::{RateExceeded, RateLeft, RateLimit, RateTaken};

/// The loans of a proxy, by a hash of the limit and the client.
#[derive(Debug, Default)]
pub struct LoanTable(SharedMap<Loan>);

/// The most clients in a part. Each takes 60 bytes. Beyond it, those without a loan are forgotten.
const CLIENTS_MAX: usize = 16_384;

/// The state of one client's loan. Times are nanoseconds on the proxy's clock.
#[derive(Clone, Copy, Debug, Default)]
struct Loan {
    /// The requests that may still pass.
    left: u32,
    /// The number to ask for next.
    wanted: u32,
    /// The time of the last answer.
    answered_at: u64,
    /// The limit is exhausted until this time.
    refused_until: u64,
    /// When the limit is fully refilled.
    full_at: u64,
    /// When the proxy's fair share is fully refilled.
    share_full_at: u64,
}

impl Loan {
    fn used_until(&self) -> u64 {
        self.full_at.max(self.share_full_at)
    }
}

/// A question to the owner of a client's limit. Times are in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoanQuestion {
    /// The number of requests to lend, at least one.
    pub wanted: u32,
    /// The requests of the last loan that did not pass.
    pub returned: u32,
    /// The time until the limit is fully refilled, as far as the proxy knows. A new owner continues
    /// from it.
    pub full_in: u64,
}

/// The owner's answer. Times are in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoanAnswer {
    /// The requests that the proxy may let pass; none if nothing is left.
    pub lent: u32,
    /// The time until another question makes sense, if nothing was lent.
    pub retry_in: u64,
    /// The time until the limit is fully refilled.
    pub full_in: u64,
}

/// The time for which a loan should last. Other proxies cannot use the requests that remain at its
/// end.
const TARGET_DURATION: u64 = 50_000_000;
/// A loan ends this long after the answer.
const LOAN_LIFETIME: u64 = 250_000_000;

impl LoanTable {
    /// Takes a request from the loan for a client. Returns a question if only the owner knows
    /// whether it may pass.
    pub fn take(
        &self,
        limit: &RateLimit,
        client: u64,
        now: u64,
    ) -> Result<RateTaken, LoanQuestion> {
        let mut part = self.0.part(client);
        let Some(loan) = part.get_mut(&client) else {
            return Err(LoanQuestion { wanted: 1, returned: 0, full_in: 0 });
        };
        // After a change of the limit, an old answer may be far too strict.
        let refused_until = loan.refused_until.min(now + limit.interval());
        if refused_until > now && loan.refused_until == refused_until {
            return Ok(Err(RateExceeded { retry_in: refused_until - now }));
        }
        if loan.left > 0 && now < loan.answered_at + LOAN_LIFETIME {
            loan.left -= 1;
            return Ok(Ok(limit.peek(loan.full_at, now)));
        }
        // Size the next loan so that it lasts about `TARGET_DURATION`.
        let lasted = now.saturating_sub(loan.answered_at);
        let wanted = match loan.wanted {
            wanted if lasted < TARGET_DURATION / 2 => wanted.saturating_mul(2),
            wanted if lasted > TARGET_DURATION * 2 => wanted / 2,
            wanted => wanted,
        };
        let max_requests = limit.within(TARGET_DURATION).min(limit.burst() / 8);
        loan.wanted = wanted.clamp(1, max_requests.max(1));
        // Requests that arrive before the answer send their own questions.
        let wanted = std::mem::replace(&mut loan.wanted, 1);
        let returned = std::mem::take(&mut loan.left);
        Err(LoanQuestion { wanted, returned, full_in: loan.full_at.saturating_sub(now) })
    }

    /// Notes the owner's answer. Returns whether the request that asked may pass.
    pub fn answer(
        &self,
        limit: &RateLimit,
        client: u64,
        question: LoanQuestion,
        answer: LoanAnswer,
        now: u64,
    ) -> RateTaken {
        let mut part = self.0.part(client);
        evict_if_full(&mut part, client, now);
        let loan = part.entry(client).or_default();
        loan.full_at = loan.full_at.max(now + answer.full_in);
        let Some(others) = answer.lent.checked_sub(1) else {
            loan.refused_until = now + answer.retry_in;
            return Err(RateExceeded { retry_in: answer.retry_in });
        };
        loan.left += others;
        loan.wanted = loan.wanted.max(question.wanted);
        loan.answered_at = now;
        Ok(limit.peek(loan.full_at, now))
    }

    /// Takes a request from the proxy's fair share of a limit, since the owner does not answer.
    /// `proxies` is the number of all proxies. Usage from before the loss of the owner still
    /// counts.
    pub fn take_share(&self, limit: &RateLimit, client: u64, proxies: u32, now: u64) -> RateTaken {
        let mut part = self.0.part(client);
        evict_if_full(&mut part, client, now);
        let loan = part.entry(client).or_default();
        loan.share_full_at = loan.share_full_at.max(loan.full_at);
        let left = limit.share(proxies).take(&mut loan.share_full_at, now)?;
        // A new owner learns of this request, and others tell it of theirs.
        loan.full_at = loan.full_at.max(now) + limit.interval();
        Ok(left)
    }

    /// Gives a request back.
    pub fn give_back(&self, client: u64) {
        if let Some(loan) = self.0.part(client).get_mut(&client) {
            loan.left += 1;
        }
    }

    /// Returns what is left of a client's limit, as far as the proxy knows.
    pub fn peek(&self, limit: &RateLimit, client: u64, now: u64) -> RateLeft {
        limit.peek(self.0.part(client).get(&client).map_or(0, |loan| loan.full_at), now)
    }
}

/// Forgets clients that have used nothing lately, if there is no space for a new one. If that is
/// not enough, it forgets the half that has used least.
fn evict_if_full(part: &mut HashedMap<Loan>, client: u64, now: u64) {
    if part.len() < CLIENTS_MAX || part.contains_key(&client) {
        return;
    }
    part.retain(|_, loan| loan.used_until() > now);
    if part.len() >= CLIENTS_MAX {
        let mut used: Vec<u64> = part.values().map(Loan::used_until).collect();
        let middle = used.len() / 2;
        let middle = *used.select_nth_unstable(middle).1;
        part.retain(|_, loan| loan.used_until() > middle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rate::RequestRate;
    use crate::rate_table::RateTable;

    const MS: u64 = 1_000_000;

    /// A number of proxies with one client, and the owner of its limit. Questions take a while.
    struct Proxies {
        limit: RateLimit,
        tables: Vec<LoanTable>,
        owner: RateTable,
        /// The questions under way: when the answer comes, and for which proxy.
        questions: Vec<(u64, usize, LoanQuestion)>,
        question_count: usize,
        passed: usize,
    }

    impl Proxies {
        fn new(rate: &str, burst: u32, count: usize) -> Self {
            Self {
                limit: RateLimit::new(rate.parse().unwrap(), burst),
                tables: (0..count).map(|_| LoanTable::default()).collect(),
                owner: RateTable::new(1 << 12),
                questions: Vec::new(),
                question_count: 0,
                passed: 0,
            }
        }

        /// Sends a request through a proxy.
        fn ask(&mut self, proxy: usize, now: u64) {
            match self.tables[proxy].take(&self.limit, 7, now) {
                Ok(Ok(_)) => self.passed += 1,
                Ok(Err(_)) => {}
                Err(question) => {
                    self.question_count += 1;
                    self.questions.push((now + MS / 2, proxy, question));
                }
            }
        }

        /// Delivers the answers that have come by now.
        fn answer(&mut self, now: u64, is_owner_there: bool) {
            let (come, later): (Vec<_>, Vec<_>) =
                self.questions.drain(..).partition(|(at, ..)| *at <= now);
            self.questions = later;
            for (_, proxy, question) in come {
                let table = &self.tables[proxy];
                let passed = if is_owner_there {
                    let answer = self.owner.lend(&self.limit, 7, question, now);
                    table.answer(&self.limit, 7, question, answer, now)
                } else {
                    table.take_share(&self.limit, 7, self.tables.len() as u32, now)
                };
                self.passed += usize::from(passed.is_ok());
            }
        }

        /// Sends `per_second` requests through the proxies in turn, from one time to another, in
        /// seconds.
        fn run(&mut self, per_second: u64, seconds: std::ops::Range<u64>, is_owner_there: bool) {
            for nth in seconds.start * per_second..seconds.end * per_second {
                let now = (nth + per_second) * 1_000 * MS / per_second;
                self.answer(now, is_owner_there);
                self.ask(usize::try_from(nth * 7 % 10).unwrap() % self.tables.len(), now);
            }
        }
    }

    #[test]
    fn a_limit_holds_over_all_proxies() {
        for (rate, burst, per_second) in
            [("1000/s", 1000, 5_000), ("100/s", 20, 1_000), ("10/m", 10, 50), ("100/s", 100, 101)]
        {
            let mut proxies = Proxies::new(rate, burst, 10);
            proxies.run(per_second, 0..60, true);
            let rate: RequestRate = rate.parse().unwrap();
            let each_minute = f64::from(rate.requests()) * 60.0 / rate.period().as_secs_f64();
            let max_requests = each_minute + f64::from(burst);
            let max_requests = max_requests.min(per_second as f64 * 60.0);
            // The last request may come after the minute.
            let passed = proxies.passed as f64;
            assert!(
                passed <= max_requests && passed + 1.0 >= max_requests * 0.98,
                "{rate} {passed} {max_requests}"
            );
        }
    }

    #[test]
    fn a_proxy_asks_seldom_if_a_limit_is_high() {
        let mut proxies = Proxies::new("10000/s", 10_000, 2);
        proxies.run(5_000, 0..10, true);
        assert_eq!(proxies.passed, 50_000 - proxies.questions.len());
        assert!(proxies.question_count < 2_000, "{}", proxies.question_count);
    }

    #[test]
    fn a_limit_nearly_holds_without_its_owner_and_with_a_new_one() {
        for (rate, burst) in [("100/s", 100), ("60/m", 60)] {
            let mut proxies = Proxies::new(rate, burst, 10);
            proxies.run(1_000, 0..30, true);
            let before = proxies.passed;
            proxies.run(1_000, 30..35, false);
            // The new owner knows only what it is told.
            proxies.owner = RateTable::new(1 << 12);
            proxies.run(1_000, 35..90, true);
            let rate: RequestRate = rate.parse().unwrap();
            let expected = f64::from(rate.requests()) * 60.0 / rate.period().as_secs_f64();
            let share = (proxies.passed - before) as f64 / expected;
            assert!((0.9..=1.1).contains(&share), "{rate} {share}");
        }
    }

    #[test]
    fn a_limit_that_is_raised_holds_at_once() {
        let table = LoanTable::default();
        let [low, high] = ["3/h", "100/s"];
        let [low, high] = [low, high].map(|rate| RateLimit::new(rate.parse().unwrap(), 3));
        let question = table.take(&low, 7, MS).expect_err("a new client");
        let hour = 3_600_000 * MS;
        let answer = LoanAnswer { lent: 0, retry_in: hour / 3, full_in: hour };
        assert!(table.answer(&low, 7, question, answer, MS).is_err());
        assert!(matches!(table.take(&low, 7, 2 * MS), Ok(Err(_))));
        assert!(table.take(&high, 7, 2 * MS).is_err());
    }

    #[test]
    fn what_another_limit_has_refused_goes_back_to_the_owner() {
        let mut proxies = Proxies::new("10/h", 10, 1);
        for nth in 1..100 {
            // Long after the last loan.
            let now = nth * 1_000 * MS;
            proxies.ask(0, now);
            proxies.answer(now + MS, true);
            proxies.tables[0].give_back(7);
        }
        assert_eq!(proxies.passed, 99);
    }

    #[test]
    fn a_flood_of_clients_takes_no_memory_for_ever() {
        let table = LoanTable::default();
        let limit = RateLimit::new("10/s".parse().unwrap(), 10);
        for client in 0..2_000_000_u64 {
            let client = client.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            assert!(table.take_share(&limit, client, 1, MS).is_ok());
        }
        assert!(table.0.parts().all(|part| part.len() <= CLIENTS_MAX));
    }
}
