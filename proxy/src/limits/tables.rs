//! What clients have used of the shield's limits, over all workers, and what other proxies have
//! lent. Each client has an owner among the proxies.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mandoline::slicelet::{Claim, Owner, Slicelet};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::task::Address;
use mandoline_proto::pb;
use mandoline_shield::client_hash::{ClientHash, ClientParts};
use mandoline_shield::loans::{LoanAnswer, LoanQuestion, LoanTable};
use mandoline_shield::rate::{RateLeft, RateLimit, RateTaken};
use mandoline_shield::rate_table::RateTable;
use mandoline_shield::slot_table::{SharedClient, SlotLeases, SlotQuestion, SlotTable};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use crate::limits::task_queue::TaskQueues;

/// The other proxies. All are tasks of one job, whose keys are the clients of limits.
pub(crate) struct LimitPeers {
    /// Knows which proxy owns a client's limit.
    pub(crate) slicelet: Slicelet,
    questions: mpsc::Sender<PeerQuestion>,
}

/// Identifies a client of a limit in all proxies.
pub(crate) type ClientDigest = [u8; 16];

/// The proxy that owns the limit of a client.
pub(crate) enum LimitOwner {
    This,
    Other(Address),
    Unknown,
}

/// A question for another proxy.
pub(crate) struct PeerQuestion {
    pub(crate) to: Address,
    pub(crate) query: LimitQuery,
}

/// What a proxy asks another, and who waits for the answer.
pub(crate) enum LimitQuery {
    Requests(pb::LimitQuestion, oneshot::Sender<LoanAnswer>),
    Slots(SlotsQuery, Option<oneshot::Sender<()>>),
}

/// What a proxy asks about the slots of a client.
#[derive(Clone, Copy)]
pub(crate) struct SlotsQuery {
    /// The number of the client, mixed with that of the limit.
    pub(crate) id: u64,
    pub(crate) client: SharedClient,
    pub(crate) question: SlotQuestion,
}

/// The longest wait for an answer. Proxies are near each other.
const REPLY_TIMEOUT: Duration = Duration::from_millis(50);
/// The most questions on their way. With more, the proxy goes on with its fair share.
const QUESTIONS_MAX: usize = 10_000;

impl LimitPeers {
    /// Creates the two ends of the queue of questions.
    pub(crate) fn with_queue(slicelet: Slicelet) -> (Self, mpsc::Receiver<PeerQuestion>) {
        let (questions, receiver) = mpsc::channel(QUESTIONS_MAX);
        (Self { slicelet, questions }, receiver)
    }

    /// Returns the owner of a client's limit. This counts as load, which moves busy limits to other
    /// proxies.
    pub(crate) fn owner_of(&self, client: &ClientDigest) -> LimitOwner {
        let key_hash = u64::from_be_bytes(*client.first_chunk().expect("it is long enough"));
        match self.slicelet.claim_at(SliceKey(key_hash), 1.0) {
            Ok(Claim::Mine) => LimitOwner::This,
            Ok(Claim::Elsewhere(Owner { address: Some(owner), .. })) => LimitOwner::Other(owner),
            Ok(Claim::Elsewhere(Owner { address: None, .. })) | Err(_) => LimitOwner::Unknown,
        }
    }

    /// Asks a proxy. Returns `None` if it does not answer in time.
    pub(crate) async fn ask<T>(
        &self,
        to: Address,
        query: impl FnOnce(oneshot::Sender<T>) -> LimitQuery,
    ) -> Option<T> {
        let (reply, replied) = oneshot::channel();
        self.questions.try_send(PeerQuestion { to, query: query(reply) }).ok()?;
        timeout(REPLY_TIMEOUT, replied).await.ok()?.ok()
    }

    /// Tells a proxy which slots are in use. If that is lost, it hears of them with the next
    /// renewal.
    pub(crate) fn notify(&self, to: Address, slots: SlotsQuery) {
        drop(self.questions.try_send(PeerQuestion { to, query: LimitQuery::Slots(slots, None) }));
    }

    /// Returns the number of proxies, with this one.
    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.slicelet.assignment().tasks.len()).unwrap_or(u32::MAX).max(1)
    }
}

/// What clients have used of the limits, and what other proxies have lent.
pub struct LimitTables {
    /// Made for the first limit on a rate.
    rates: OnceLock<RateTable>,
    /// The requests in flight.
    pub(crate) slots: SlotTable,
    /// The slots that proxies have of clients that this one owns.
    pub(crate) leases: SlotLeases,
    loans: LoanTable,
    /// The other proxies, if limits hold over all of them.
    peers: OnceLock<Arc<LimitPeers>>,
    /// The requests of each task.
    pub(crate) tasks: TaskQueues,
    /// Keeps clients from choosing values that count as another client's.
    pub(crate) secret: u64,
    /// The ID of this process among the proxies.
    pub(crate) number: u64,
    start: Instant,
}

/// The most memory for limits on a rate. It has room for 780,000 clients, each with one limit.
const RATES_BYTES: usize = 16 << 20;

impl Default for LimitTables {
    fn default() -> Self {
        // The standard library's hasher is the one source of randomness that needs no dependency.
        let [secret, number] = ["clients", "proxy"].map(|what| RandomState::new().hash_one(what));
        Self {
            rates: OnceLock::new(),
            slots: SlotTable::default(),
            leases: SlotLeases::default(),
            loans: LoanTable::default(),
            peers: OnceLock::new(),
            tasks: TaskQueues::default(),
            secret,
            number,
            start: Instant::now(),
        }
    }
}

impl LimitTables {
    fn rates(&self) -> &RateTable {
        self.rates.get_or_init(|| RateTable::new(RATES_BYTES))
    }

    /// Returns a time in nanoseconds since the start of the proxy.
    pub(crate) fn nanos(&self, now: Instant) -> u64 {
        u64::try_from(now.duration_since(self.start).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns the other proxies, if limits hold over all of them.
    pub(crate) fn peers(&self) -> Option<&Arc<LimitPeers>> {
        self.peers.get()
    }

    /// Lets limits hold over all proxies, from now on.
    pub(crate) fn set_peers(&self, peers: Arc<LimitPeers>) {
        // The first ones stay.
        drop(self.peers.set(peers));
    }

    /// Lends requests of a client that this proxy owns.
    pub(crate) fn lend(
        &self,
        client: &ClientDigest,
        limit: &RateLimit,
        question: LoanQuestion,
    ) -> LoanAnswer {
        self.rates().lend(limit, self.owned_id(client), question, self.nanos(Instant::now()))
    }

    /// Returns the number of a client among those that this proxy owns.
    pub(crate) fn owned_id(&self, client: &ClientDigest) -> u64 {
        let mut hash = ClientHash::new(self.secret);
        hash.add(client);
        hash.finish()
    }

    /// Takes a request from a client's limit on a rate. Returns a question if its owner has to be
    /// asked.
    pub(crate) fn take_rate(
        &self,
        rate: &RateLimit,
        id: u64,
        now: u64,
    ) -> Result<RateTaken, LoanQuestion> {
        match self.peers() {
            Some(_) => self.loans.take(rate, id, now),
            None => Ok(self.rates().take(rate, id, now)),
        }
    }

    /// Asks the owner of a client for requests. If it does not answer, the proxy goes on with its
    /// fair share.
    pub(crate) async fn borrow_requests(
        &self,
        (client, id): (&ClientDigest, u64),
        (limit, question): (&RateLimit, LoanQuestion),
        peers: &LimitPeers,
    ) -> RateTaken {
        let answer = match peers.owner_of(client) {
            LimitOwner::This => Some(self.lend(client, limit, question)),
            LimitOwner::Other(owner) => {
                let message = pb::LimitQuestion {
                    client: client.to_vec().into(),
                    interval_ns: limit.interval(),
                    burst: limit.burst(),
                    wanted: question.wanted,
                    returned: question.returned,
                    full_in_ns: question.full_in,
                };
                peers.ask(owner, |reply| LimitQuery::Requests(message, reply)).await
            }
            LimitOwner::Unknown => None,
        };
        let now = self.nanos(Instant::now());
        match answer {
            Some(answer) => self.loans.answer(limit, id, question, answer, now),
            None => self.loans.take_share(limit, id, peers.count(), now),
        }
    }

    /// Returns what is left of a client's limit on a rate, as far as the proxy knows.
    pub(crate) fn peek_rate(&self, rate: &RateLimit, id: u64) -> RateLeft {
        let now = self.nanos(Instant::now());
        match self.peers() {
            Some(_) => self.loans.peek(rate, id, now),
            None => self.rates().peek(rate, id, now),
        }
    }

    /// Gives a request back to a client's limit on a rate.
    pub(crate) fn give_back_rate(&self, rate: &RateLimit, id: u64) {
        match self.peers() {
            Some(_) => self.loans.give_back(id),
            None => self.rates().give_back(rate, id),
        }
    }
}

/// A question to the owner of a client's limit.
pub(crate) struct OwnerQuestion {
    pub(crate) client: ClientDigest,
    /// The number of the client, mixed with that of the limit.
    pub(crate) id: u64,
    pub(crate) wants: Wanted,
}

/// What a proxy wants from the owner of a client's limit.
pub(crate) enum Wanted {
    /// Requests of a limit on a rate.
    Requests(RateLimit, LoanQuestion),
    /// One of this many slots. In a dry run, the request does not wait for one.
    Slot { max_slots: u32, is_dry_run: bool },
}

/// Whether a request may pass, after a question to the owner.
pub(crate) enum Borrowed {
    Requests(RateTaken),
    Slot(bool),
}

impl LimitTables {
    /// Asks the owner of a client's limit. If it does not answer, the proxy goes on with its fair
    /// share.
    pub(crate) async fn borrow(&self, ask: &OwnerQuestion, peers: &LimitPeers) -> Borrowed {
        let OwnerQuestion { client, id, wants } = ask;
        match wants {
            Wanted::Requests(limit, question) => {
                let query = (limit, *question);
                Borrowed::Requests(self.borrow_requests((client, *id), query, peers).await)
            }
            Wanted::Slot { max_slots, is_dry_run } => {
                let client =
                    SharedClient { digest: *client, most: *max_slots, proxies: peers.count() };
                Borrowed::Slot(self.borrow_slot(*id, client, *is_dry_run, peers).await)
            }
        }
    }
}
