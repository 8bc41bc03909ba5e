//! The network: datagrams that get lost, arrive twice or out of order, and streams that behave like
//! TCP.
//!
//! Datagrams carry messages between assigners, requests, and writes to storage. Streams carry
//! sessions and watches. A stream keeps the order and loses nothing while it lasts: messages into a
//! partition wait until it heals. After too long a wait the sender sees the stream break, while the
//! other side still considers it open for a while (half-open). When a process dies, its streams are
//! reset if the machine lives on and the network lets the reset pass. Otherwise the other side
//! notices late.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mandoline_core::model::time::{Time, jitter};
use rand::RngExt;
use rand_xoshiro::SplitMix64;

/// The time between two attempts of a stream to deliver a message.
const RETRANSMIT_EVERY: Duration = Duration::from_millis(200);
/// The longest time for which a half-open stream lingers.
const LINGER_MAX: Duration = Duration::from_secs(20);

/// The id of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SimulatedStreamId(pub u64);

/// One side of a stream: 0 opened it, 1 accepted it.
pub(crate) type StreamSide = usize;

/// How well the network works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NetworkConditions {
    /// Lost datagrams, in a thousand.
    pub(crate) lost: u64,
    /// Duplicated datagrams, in a thousand.
    pub(crate) twice: u64,
    /// The longest ordinary delay.
    pub(crate) delay: Duration,
    /// Messages with up to fifty times the delay, in a thousand.
    pub(crate) late: u64,
}

impl NetworkConditions {
    /// The network of a data centre.
    pub(crate) const FAIR: Self =
        Self { lost: 0, twice: 0, delay: Duration::from_millis(2), late: 0 };
}

/// An item that a stream delivers.
#[derive(Clone, Debug)]
pub(crate) enum StreamItem<S> {
    /// A message.
    Message(S),
    /// The end of the stream.
    End,
}

/// The result of reading from a stream: the item, if one has arrived, and the time to read again,
/// if there may be more. An error means that the stream breaks: the sender sees it now, and this
/// side at the given time.
pub(crate) type ReceiveResult<S> = Result<(Option<StreamItem<S>>, Option<Time>), Time>;

#[derive(Debug)]
struct SimulatedStream<S> {
    ends: [StreamEnd<S>; 2],
    /// How long the stream lasts while nothing gets through.
    timeout: Duration,
}

#[derive(Debug)]
struct StreamEnd<S> {
    machine_id: usize,
    open: bool,
    /// The messages towards this side.
    waiting: VecDeque<(Time, StreamItem<S>)>,
    /// The time since which nothing gets through to this side.
    stuck_since: Option<Time>,
}

/// The network between a fixed number of machines.
#[derive(Debug)]
pub(crate) struct SimulatedNetwork<S> {
    /// For each machine, a bit mask of the machines that it cannot reach.
    cut: Vec<u32>,
    conditions: NetworkConditions,
    streams: BTreeMap<SimulatedStreamId, SimulatedStream<S>>,
    last_stream_id: u64,
}

impl<S> SimulatedNetwork<S> {
    /// Makes a network without partitions.
    pub(crate) fn new(machines: usize, conditions: NetworkConditions) -> Self {
        assert!(machines <= 32, "each machine needs a bit of a mask");
        Self { cut: vec![0; machines], conditions, streams: BTreeMap::new(), last_stream_id: 0 }
    }

    /// Blocks all traffic from one set of machines to another, each a bit mask.
    pub(crate) fn cut(&mut self, from: u32, to: u32) {
        for (machine_id, cut) in self.cut.iter_mut().enumerate() {
            if from & (1 << machine_id) != 0 {
                *cut |= to & !(1 << machine_id);
            }
        }
    }

    /// Blocks all traffic between two sets of machines.
    pub(crate) fn separate(&mut self, these: u32, those: u32) {
        self.cut(these, those);
        self.cut(those, these);
    }

    /// Ends all partitions.
    pub(crate) fn heal(&mut self) {
        self.cut.fill(0);
    }

    /// Sets how well the network works.
    pub(crate) const fn set_conditions(&mut self, conditions: NetworkConditions) {
        self.conditions = conditions;
    }

    /// Returns true if two machines reach each other, both ways.
    pub(crate) fn are_linked(&self, one: usize, other: usize) -> bool {
        !self.is_cut(one, other) && !self.is_cut(other, one)
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut[from] & (1 << to) != 0
    }

    fn delay(&self, prng: &mut SplitMix64) -> Duration {
        let usual = self.conditions.delay.mul_f64(0.05 + 0.95 * prng.random::<f64>());
        if prng.random_range(0..1_000) < self.conditions.late {
            usual * (2 + prng.random_range(0..48_u64) as u32)
        } else {
            usual
        }
    }

    /// Draws the delay of each copy of a datagram that arrives.
    pub(crate) fn datagram_delays(
        &self,
        from: usize,
        to: usize,
        prng: &mut SplitMix64,
    ) -> [Option<Duration>; 2] {
        if self.is_cut(from, to) || prng.random_range(0..1_000) < self.conditions.lost {
            return [None; 2];
        }
        let twice = prng.random_range(0..1_000) < self.conditions.twice;
        [Some(self.delay(prng)), twice.then(|| self.delay(prng))]
    }

    /// Opens a stream.
    pub(crate) fn open(
        &mut self,
        from: usize,
        to: usize,
        prng: &mut SplitMix64,
    ) -> SimulatedStreamId {
        self.last_stream_id += 1;
        let end = |machine_id| StreamEnd {
            machine_id,
            open: true,
            waiting: VecDeque::new(),
            stuck_since: None,
        };
        let timeout = Duration::from_millis(2_000 + prng.random_range(0..20_000));
        let stream = SimulatedStream { ends: [end(from), end(to)], timeout };
        self.streams.insert(SimulatedStreamId(self.last_stream_id), stream);
        SimulatedStreamId(self.last_stream_id)
    }

    /// Returns the machine on one side, while the stream exists.
    pub(crate) fn machine_id(&self, id: SimulatedStreamId, side: StreamSide) -> Option<usize> {
        Some(self.streams.get(&id)?.ends[side].machine_id)
    }

    /// Sends an item to the other side. Returns the time to read it, if no read was due.
    pub(crate) fn send(
        &mut self,
        now: Time,
        id: SimulatedStreamId,
        side: StreamSide,
        item: StreamItem<S>,
        prng: &mut SplitMix64,
    ) -> Option<Time> {
        let at = now + self.delay(prng);
        let stream = self.streams.get_mut(&id).filter(|stream| stream.ends[side].open)?;
        if matches!(item, StreamItem::End) {
            stream.ends[side].open = false;
        }
        let waiting = &mut stream.ends[1 - side].waiting;
        let at = waiting.back().map_or(at, |(before, _)| at.max(*before));
        waiting.push_back((at, item));
        let first = waiting.len() == 1;
        self.remove_if_closed(id);
        first.then_some(at)
    }

    /// Reads the next item for a side.
    pub(crate) fn receive(
        &mut self,
        now: Time,
        id: SimulatedStreamId,
        side: StreamSide,
        prng: &mut SplitMix64,
    ) -> ReceiveResult<S> {
        let Some(stream) = self.streams.get(&id) else { return Ok((None, None)) };
        let from = stream.ends[1 - side].machine_id;
        let to = stream.ends[side].machine_id;
        let cut = self.is_cut(from, to);
        let stream = self.streams.get_mut(&id).expect("it was just there");
        let end = &mut stream.ends[side];
        if cut {
            let stuck_since = *end.stuck_since.get_or_insert(now);
            if now.since(stuck_since) < stream.timeout {
                return Ok((None, Some(now + jitter(prng, RETRANSMIT_EVERY))));
            }
            end.waiting.clear();
            stream.ends[1 - side].open = false;
            return Err(now + LINGER_MAX.mul_f64(prng.random::<f64>()));
        }
        end.stuck_since = None;
        let Some((_, item)) = end.waiting.pop_front() else { return Ok((None, None)) };
        let next = end.waiting.front().map(|(at, _)| now.max(*at));
        if !stream.ends[side].open {
            // This side has closed the stream.
            self.remove_if_closed(id);
            return Ok((None, next));
        }
        if matches!(item, StreamItem::End) {
            stream.ends[side].open = false;
            self.remove_if_closed(id);
            return Ok((Some(StreamItem::End), None));
        }
        Ok((Some(item), next))
    }

    /// Closes one side without telling the other. Returns false if it was closed.
    pub(crate) fn drop_end(&mut self, id: SimulatedStreamId, side: StreamSide) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        let was_open = std::mem::replace(&mut stream.ends[side].open, false);
        self.remove_if_closed(id);
        was_open
    }

    /// Returns the open streams of a machine, and its side of each.
    pub(crate) fn streams_of(&self, machine_id: usize) -> Vec<(SimulatedStreamId, StreamSide)> {
        let side = |(id, stream): (&SimulatedStreamId, &SimulatedStream<S>)| {
            let side =
                stream.ends.iter().position(|end| end.machine_id == machine_id && end.open)?;
            Some((*id, side))
        };
        self.streams.iter().filter_map(side).collect()
    }

    /// Removes a stream that both sides have closed.
    fn remove_if_closed(&mut self, id: SimulatedStreamId) {
        let closed = |stream: &SimulatedStream<S>| stream.ends.iter().all(|end| !end.open);
        let is_closed = self.streams.get(&id).is_some_and(closed);
        if is_closed {
            self.streams.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    /// Reads all messages for side 1, each at the time that the network names.
    fn drain(
        network: &mut SimulatedNetwork<u32>,
        id: SimulatedStreamId,
        mut now: Time,
        prng: &mut SplitMix64,
    ) -> Vec<u32> {
        let mut came = Vec::new();
        loop {
            match network.receive(now, id, 1, prng) {
                Ok((Some(StreamItem::Message(number)), next)) => {
                    came.push(number);
                    let Some(next) = next else { return came };
                    now = next;
                }
                Ok((None, Some(at))) => now = at,
                Ok((None, None) | (Some(StreamItem::End), _)) | Err(_) => return came,
            }
        }
    }

    #[test]
    fn a_stream_keeps_its_order_and_waits_for_a_partition_to_heal() {
        let mut prng = SplitMix64::seed_from_u64(1);
        let conditions =
            NetworkConditions { lost: 900, twice: 900, late: 500, ..NetworkConditions::FAIR };
        let mut network = SimulatedNetwork::new(2, conditions);
        let id = network.open(0, 1, &mut prng);
        network.cut(1, 2);
        for number in 0..100 {
            network.send(Time::ZERO, id, 0, StreamItem::Message(number), &mut prng);
        }
        let stuck = network.receive(Time::from_millis(200), id, 1, &mut prng);
        assert!(matches!(stuck, Ok((None, Some(_)))), "{stuck:?}");
        network.heal();
        let came = drain(&mut network, id, Time::from_millis(300), &mut prng);
        assert_eq!(came, (0..100).collect::<Vec<_>>());
    }

    #[test]
    fn a_stream_that_is_stuck_breaks_for_the_sender_and_lingers_for_the_other() {
        let mut prng = SplitMix64::seed_from_u64(2);
        let mut network = SimulatedNetwork::new(2, NetworkConditions::FAIR);
        let id = network.open(0, 1, &mut prng);
        network.send(Time::ZERO, id, 0, StreamItem::Message(1), &mut prng);
        network.cut(1, 2);
        let stuck = network.receive(Time::ZERO, id, 1, &mut prng);
        assert!(matches!(stuck, Ok((None, Some(_)))), "{stuck:?}");
        let broke = network.receive(Time::from_millis(60_000), id, 1, &mut prng);
        assert!(broke.is_err(), "{broke:?}");
        assert_eq!(network.streams[&id].ends.each_ref().map(|end| end.open), [false, true]);
        assert!(network.drop_end(id, 1) && network.streams.is_empty());
    }

    #[test]
    fn a_cut_may_hold_in_one_direction_alone_and_letters_come_none_once_or_twice() {
        let mut prng = SplitMix64::seed_from_u64(3);
        let mut network: SimulatedNetwork<()> = SimulatedNetwork::new(
            3,
            NetworkConditions { lost: 300, twice: 300, ..NetworkConditions::FAIR },
        );
        network.cut(0b001, 0b110);
        let mut copies = [0; 3];
        for _ in 0..1_000 {
            assert_eq!(network.datagram_delays(0, 1, &mut prng), [None; 2]);
            copies[network.datagram_delays(1, 0, &mut prng).iter().flatten().count()] += 1;
        }
        assert!(copies.iter().all(|count| *count > 100), "{copies:?}");
    }
}
