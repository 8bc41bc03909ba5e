//! What one request has taken from the limits of the shield.

use std::cell::Cell;
use std::net::IpAddr;

use http::HeaderMap;
use http::header::{HeaderName, HeaderValue};
use http::request::Parts;
use mandoline::http::key::KeyInput;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_shield::client_hash::{ClientHash, ClientParts};
use mandoline_shield::rate::{RateExceeded, RateTaken};
use mandoline_shield::slot_table::SlotState;
use ring::digest::{SHA256, digest};

use crate::config::shield::{LimitAmount, LimitBy, LimitStage, ShieldConfig, ShieldLimit};
use crate::identity::callers::Caller;
use crate::limits::tables::{Borrowed, ClientDigest, LimitTables, OwnerQuestion, Wanted};

/// The parts of a request that limits count by.
pub(crate) struct LimitInput<'a> {
    head: &'a Parts,
    host: Option<&'a str>,
    client: IpAddr,
    /// Set once the sender is known.
    pub(crate) caller: Option<&'a Caller>,
    /// Set once the key is known.
    pub(crate) key: Option<SliceKey>,
    /// The latest hash, and what it was made of. Limits that count by the same parts follow each
    /// other.
    latest: Cell<Option<(&'a [LimitBy], u64)>>,
}

impl<'a> LimitInput<'a> {
    pub(crate) const fn new(head: &'a Parts, host: Option<&'a str>, client: IpAddr) -> Self {
        Self { head, host, client, caller: None, key: None, latest: Cell::new(None) }
    }

    /// Returns the hash that identifies the request's client for these limits.
    fn client(&self, by: &'a [LimitBy], secret: u64) -> u64 {
        if let Some((known, client)) = self.latest.get()
            && std::ptr::eq(known, by)
        {
            return client;
        }
        let mut hash = ClientHash::new(secret);
        self.write(by, &mut hash);
        let client = hash.finish();
        self.latest.set(Some((by, client)));
        client
    }

    /// Returns a digest that identifies the request's client in all proxies.
    fn digest(&self, limit: &ShieldLimit) -> ClientDigest {
        let mut text = Vec::new();
        text.add(limit.name.as_bytes());
        self.write(&limit.by, &mut text);
        let digest = digest(&SHA256, &text);
        *digest.as_ref().first_chunk().expect("a digest has 32 bytes")
    }

    /// Writes what a limit counts by. If the request lacks a part, its network takes the place.
    /// Otherwise a client could leave it out to pass.
    fn write(&self, by: &[LimitBy], hash: &mut impl ClientParts) {
        for by in by {
            let is_there = match by {
                LimitBy::Network { v4, v6 } => {
                    hash.add_network(self.client, *v4, *v6);
                    true
                }
                LimitBy::Identity => self.caller.is_some_and(|caller| {
                    hash.add(caller.method().as_bytes());
                    hash.add(caller.subject().as_bytes());
                    true
                }),
                LimitBy::Key => self.key.is_some_and(|key| {
                    hash.add_number(key.0);
                    true
                }),
                LimitBy::Part(part) => {
                    let Self { head, host, client, .. } = *self;
                    let input = KeyInput { head, host, client: Some(client), body: None };
                    part.bytes_in(&input).is_ok_and(|bytes| {
                        hash.add(&bytes);
                        true
                    })
                }
            };
            if !is_there {
                hash.add_network(self.client, 32, 64);
            }
        }
    }
}

/// A limit that refuses a request.
pub(crate) struct LimitReached<'a> {
    pub(crate) limit: &'a ShieldLimit,
    /// The time until another request may come, at least one second.
    pub(crate) retry_seconds: u64,
}

/// Returns how many requests a client may still send under a limit, and the seconds until the next
/// one if there are none. For explanations. Returns `None` if only another proxy knows.
pub(crate) fn left<'a>(
    tables: &LimitTables,
    limit: &'a ShieldLimit,
    input: &LimitInput<'a>,
) -> Option<(u32, u64)> {
    let id = input.client(&limit.by, tables.secret) ^ limit.id;
    match &limit.amount {
        LimitAmount::Rate { limit: rate, .. } => {
            let left = tables.peek_rate(rate, id);
            Some((rate.requests(left), seconds(rate.retry_in(left))))
        }
        LimitAmount::Concurrent(max_slots) => {
            let left = max_slots.saturating_sub(tables.slots.count(id));
            (left == 0 || tables.peers().is_none()).then_some((left, 1))
        }
    }
}

/// The state of a request in one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LimitState {
    New,
    /// The request is counted under this ID: the client's hash, mixed with the limit's ID.
    Taken(u64),
    /// The limit was reached, and the request took nothing. It may go on, such as in a dry run.
    Passed,
}

/// A limit that matches a request.
#[derive(Clone, Copy)]
struct MatchedLimit {
    /// The index of the limit in the configuration.
    limit_index: usize,
    state: LimitState,
}

/// What a request has taken from limits.
#[derive(Default)]
pub(crate) struct TakenLimits {
    /// The limits that match the request.
    limits: Vec<MatchedLimit>,
    /// True for the stages at which one of them counts.
    stages: [bool; LimitStage::Keyed as usize + 1],
    /// Set if the response should announce a limit.
    tightest: Option<TightestLimit>,
}

/// The rate limit that has the fewest requests left.
#[derive(Clone, Copy)]
struct TightestLimit {
    /// The index of the limit in the configuration.
    limit_index: usize,
    /// The requests that are left.
    requests: u32,
    /// The nanoseconds until the limit has refilled.
    full_in: u64,
}

impl TakenLimits {
    /// Adds a limit that matches the request, by its index in the configuration.
    #[inline]
    pub(crate) fn add(&mut self, limit_index: usize, stage: LimitStage) {
        self.stages[stage as usize] = true;
        if self.limits.capacity() == 0 {
            // Few requests match more.
            self.limits = Vec::with_capacity(8);
        }
        self.limits.push(MatchedLimit { limit_index, state: LimitState::New });
    }

    /// Returns the limits that match the request.
    pub(crate) fn matching<'a>(
        &self,
        shield: &'a ShieldConfig,
    ) -> impl Iterator<Item = &'a ShieldLimit> {
        self.limits.iter().map(|limit| &shield.limits[limit.limit_index])
    }

    /// Returns true if a limit counts at this stage.
    pub(crate) const fn count_at(&self, stage: LimitStage) -> bool {
        self.stages[stage as usize]
    }

    /// Takes the request from all limits of a stage. `refuses` learns of each limit that is
    /// reached, and says whether the request ends there. It then gets everything back. So the
    /// requests of one client that are refused use nothing of the limits that it shares with
    /// others.
    ///
    /// Returns a question if the owner of a limit has to be asked. Call this again after `answer`.
    pub(crate) fn take<'a>(
        &mut self,
        (tables, shield): (&LimitTables, &'a ShieldConfig),
        stage: LimitStage,
        input: &LimitInput<'a>,
        now: u64,
        mut refuses: impl FnMut(&ShieldLimit) -> bool,
    ) -> Result<Option<(usize, OwnerQuestion)>, LimitReached<'a>> {
        for match_index in 0..self.limits.len() {
            let MatchedLimit { limit_index, state } = self.limits[match_index];
            let limit = &shield.limits[limit_index];
            if limit.stage != stage || state != LimitState::New {
                continue;
            }
            let id = input.client(&limit.by, tables.secret) ^ limit.id;
            let retry_in = match &limit.amount {
                LimitAmount::Rate { limit: rate, .. } => match tables.take_rate(rate, id, now) {
                    // Most requests are far from their limits.
                    Ok(Ok(left)) if !rate.is_half_used(left) => Ok(None),
                    Ok(taken) => Ok(self.record_rate(limit_index, limit, taken)),
                    Err(question) => Err(Wanted::Requests(*rate, question)),
                },
                LimitAmount::Concurrent(max_slots) => match tables.take_slot(id, *max_slots, now) {
                    SlotState::Taken => Ok(None),
                    SlotState::Refused => Ok(Some(RETRY_TIME_UNKNOWN)),
                    SlotState::Unknown => {
                        Err(Wanted::Slot { max_slots: *max_slots, is_dry_run: limit.is_dry_run })
                    }
                },
            };
            match retry_in {
                Ok(None) => self.limits[match_index].state = LimitState::Taken(id),
                Ok(Some(retry_in)) => {
                    self.pass_or_refuse(tables, shield, match_index, retry_in, &mut refuses)?;
                }
                Err(wants) => {
                    let client = input.digest(limit);
                    return Ok(Some((match_index, OwnerQuestion { client, id, wants })));
                }
            }
        }
        Ok(None)
    }

    /// Applies the reply of the limit's owner.
    pub(crate) fn answer<'a>(
        &mut self,
        (tables, shield): (&LimitTables, &'a ShieldConfig),
        (match_index, question): &(usize, OwnerQuestion),
        answer: Borrowed,
        mut refuses: impl FnMut(&ShieldLimit) -> bool,
    ) -> Result<(), LimitReached<'a>> {
        let limit_index = self.limits[*match_index].limit_index;
        let retry_in = match answer {
            Borrowed::Requests(taken) => {
                self.record_rate(limit_index, &shield.limits[limit_index], taken)
            }
            Borrowed::Slot(is_free) => (!is_free).then_some(RETRY_TIME_UNKNOWN),
        };
        match retry_in {
            None => {
                self.limits[*match_index].state = LimitState::Taken(question.id);
                Ok(())
            }
            Some(retry_in) => {
                self.pass_or_refuse(tables, shield, *match_index, retry_in, &mut refuses)
            }
        }
    }

    /// Lets the request pass a limit that is reached, if it may.
    #[cold]
    fn pass_or_refuse<'a>(
        &mut self,
        tables: &LimitTables,
        shield: &'a ShieldConfig,
        match_index: usize,
        retry_in: u64,
        refuses: &mut impl FnMut(&ShieldLimit) -> bool,
    ) -> Result<(), LimitReached<'a>> {
        let MatchedLimit { limit_index, state } = &mut self.limits[match_index];
        let limit = &shield.limits[*limit_index];
        *state = LimitState::Passed;
        if !refuses(limit) {
            return Ok(());
        }
        self.give_back(tables, shield);
        Err(LimitReached { limit, retry_seconds: seconds(retry_in) })
    }

    /// Notes what is left of a limit, if the client should know. Returns the time until the next
    /// request if nothing is left.
    fn record_rate(
        &mut self,
        limit_index: usize,
        limit: &ShieldLimit,
        taken: RateTaken,
    ) -> Option<u64> {
        let LimitAmount::Rate { limit: rate, .. } = &limit.amount else { return None };
        let (requests, full_in, retry_in) = match taken {
            Ok(left) if !rate.is_half_used(left) => return None,
            Ok(left) => (rate.requests(left), left.full_in, None),
            Err(RateExceeded { retry_in }) => (0, retry_in, Some(retry_in)),
        };
        if !limit.is_dry_run
            && !limit.is_challenge
            && self.tightest.is_none_or(|other| requests < other.requests)
        {
            self.tightest = Some(TightestLimit { limit_index, requests, full_in });
        }
        retry_in
    }

    fn give_back(&mut self, tables: &LimitTables, shield: &ShieldConfig) {
        for MatchedLimit { limit_index, state } in &self.limits {
            let limit = &shield.limits[*limit_index];
            let (LimitState::Taken(id), LimitAmount::Rate { limit: rate, .. }) =
                (*state, &limit.amount)
            else {
                continue;
            };
            tables.give_back_rate(rate, id);
        }
        self.end(tables, shield);
    }

    /// Ends the request for limits on concurrency.
    pub(crate) fn end(&mut self, tables: &LimitTables, shield: &ShieldConfig) {
        for MatchedLimit { limit_index, state } in self.limits.drain(..) {
            let limit = &shield.limits[limit_index];
            if let (LimitState::Taken(id), LimitAmount::Concurrent(_)) = (state, &limit.amount) {
                tables.give_back_slot(id);
            }
        }
    }

    /// Tells the client what is left of the tightest limit, once half of it is used. The form is
    /// that of draft-ietf-httpapi-ratelimit-headers-10.
    pub(crate) fn announce(&self, shield: Option<&ShieldConfig>, headers: &mut HeaderMap) {
        let Some((TightestLimit { limit_index, requests, full_in }, shield)) =
            self.tightest.zip(shield)
        else {
            return;
        };
        let limit = &shield.limits[limit_index];
        let LimitAmount::Rate { policy, .. } = &limit.amount else { return };
        let state = format!("\"{}\";r={};t={}", limit.name, requests, seconds(full_in));
        let state = HeaderValue::try_from(state).expect("names of limits are plain text");
        headers.append(RATE_LIMIT, state);
        headers.append(RATE_LIMIT_POLICY, policy.clone());
    }
}

/// The retry time for a concurrency limit is unknown, because a request may end at any time.
const RETRY_TIME_UNKNOWN: u64 = 0;

const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// Returns whole seconds for a time in nanoseconds, at least one.
fn seconds(time: u64) -> u64 {
    time.div_ceil(1_000_000_000).max(1)
}
