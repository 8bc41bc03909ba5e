//! Proxies that share the slots of a client, with messages that take their time.

use super::*;

const MS: u64 = 1_000_000;
const ID: u64 = 7;

/// Some proxies with one client, and the owner of its limit. Time passes in steps of a millisecond.
struct Proxies {
    tables: Vec<SlotTable>,
    owner: Option<SlotLeases>,
    client: SharedClient,
    /// The longest way to the owner. Proxies are at different distances.
    delay: u64,
    now: u64,
    messages: Vec<Message>,
    /// The requests in flight: the proxy, and the end.
    requests: Vec<(usize, u64)>,
    questions: usize,
}

/// What happens at a certain time to a request that needs a slot, or to what a proxy tells the
/// owner.
struct Message {
    at: u64,
    proxy: usize,
    ask: Option<(SlotAsk, u64)>,
    step: Step,
    tries: u32,
}

enum Step {
    Ask,
    Lend(SlotQuestion),
    Answer(SlotQuestion, Option<u32>),
}

impl Proxies {
    fn new(count: u32, most: u32, delay: u64) -> Self {
        Self {
            tables: (0..count).map(|_| SlotTable::default()).collect(),
            owner: Some(SlotLeases::default()),
            client: SharedClient { digest: [0; 16], most, proxies: count },
            delay,
            now: MS,
            messages: Vec::new(),
            requests: Vec::new(),
            questions: 0,
        }
    }

    /// Sends a request that takes some milliseconds. Returns whether it passes at once.
    fn request(&mut self, proxy: usize, lasts: u64) -> bool {
        let before = self.requests.len();
        match self.tables[proxy].take_lent(ID, self.client.most, self.now) {
            SlotState::Taken => self.requests.push((proxy, self.now + lasts * MS)),
            SlotState::Refused => {}
            SlotState::Unknown => {
                let ask = Some((self.tables[proxy].ask(ID, self.client), lasts));
                self.messages.push(Message { at: self.now, proxy, ask, step: Step::Ask, tries: 0 });
                self.deliver();
            }
        }
        self.requests.len() > before
    }

    fn send_update(&mut self, proxy: usize, question: SlotQuestion) {
        let at = self.now + self.delay(proxy);
        let step = Step::Lend(question);
        self.messages.push(Message { at, proxy, ask: None, step, tries: 0 });
    }

    fn delay(&self, proxy: usize) -> u64 {
        self.delay * MS * proxy as u64 / self.tables.len() as u64
    }

    fn deliver(&mut self) {
        while let Some(next) = self.messages.iter().position(|message| message.at <= self.now) {
            let mut message = self.messages.remove(next);
            let proxy = message.proxy;
            let delay = self.delay(message.proxy);
            let table = &self.tables[proxy];
            let now = self.now;
            (message.step, message.at) = match (message.step, &mut message.ask) {
                (Step::Ask, Some((ask, _))) => {
                    message.tries += 1;
                    (Step::Lend(table.question(ask, now)), now + delay)
                }
                (Step::Lend(question), _) => {
                    self.questions += 1;
                    let request = (proxy as u64, question);
                    let most = self.client.most;
                    let lent = self.owner.as_ref().map(|owner| owner.lend(ID, most, request, now));
                    (Step::Answer(question, lent), now + delay)
                }
                (Step::Answer(question, lent), ask) => {
                    let update =
                        lent.and_then(|lent| table.note(ID, self.client, question, lent, now));
                    let Some((mut ask, lasts)) = ask.take() else {
                        update.into_iter().for_each(|(_, update)| self.send_update(proxy, update));
                        continue;
                    };
                    let passes = table.take_asked(&mut ask, lent.is_some(), now);
                    if !passes && lent.is_some() && message.tries < 2 {
                        message.ask = Some((ask, lasts));
                        (Step::Ask, now + 10 * MS)
                    } else {
                        let update = update.into_iter().chain(table.end_ask(&ask, now));
                        let update: Vec<_> = update.collect();
                        if passes {
                            self.requests.push((proxy, now + lasts * MS));
                        }
                        update.into_iter().for_each(|(_, update)| self.send_update(proxy, update));
                        continue;
                    }
                }
                (Step::Ask, None) => unreachable!("nobody asks"),
            };
            self.messages.push(message);
        }
    }

    /// Lets some milliseconds pass.
    fn run(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds {
            self.now += MS;
            let now = self.now;
            for (proxy, _) in
                self.requests.extract_if(.., |(_, end)| *end <= now).collect::<Vec<_>>()
            {
                if let Some((_, update)) = self.tables[proxy].give_back(ID, now) {
                    self.send_update(proxy, update);
                }
            }
            if now.is_multiple_of(1_000 * MS) {
                for proxy in 0..self.tables.len() {
                    for id in self.tables[proxy].due(now, false) {
                        let update = self.tables[proxy].renew(id, now);
                        update.into_iter().for_each(|(_, update)| self.send_update(proxy, update));
                    }
                }
            }
            self.deliver();
        }
    }

    fn is_empty(&self) -> bool {
        self.tables.iter().all(SlotTable::is_empty)
    }
}

#[test]
fn a_client_has_at_most_so_many_at_a_time() {
    let table = SlotTable::default();
    assert_eq!([table.take(7, 2), table.take(7, 2), table.take(7, 2)], [true, true, false]);
    assert_eq!((table.take(8, 2), table.count(7), table.count(9)), (true, 2, 0));
    assert_eq!(table.give_back(7, MS), None);
    assert_eq!([table.take(7, 2), table.take(7, 2)], [true, false]);
    for client in [7, 7, 8] {
        assert_eq!(table.give_back(client, MS), None);
    }
    assert!(!table.take(7, 0) && table.take_lent(7, 0, MS) == SlotState::Refused);
    assert!(table.is_empty());
}

#[test]
fn a_limit_holds_over_all_proxies() {
    const STEPS: u64 = 1_000;
    for (most, count) in [(1, 3), (7, 10), (100_u32, 2), (500, 4)] {
        for (delay, least) in [(0, 0.94), (3, 0.85)] {
            let mut proxies = Proxies::new(count, most, delay);
            let mut sum = 0;
            for step in 0..STEPS {
                // Far more than may pass.
                for nth in 0..u64::from(most.div_ceil(10) + 2) {
                    let proxy = (step + nth) * 7 % u64::from(count);
                    proxies.request(usize::try_from(proxy).unwrap(), 20 + step % 50);
                }
                let now = proxies.requests.len();
                assert!(now <= most as usize, "{now} of {most} at {step}, {delay} ms away");
                sum += now;
                proxies.run(1);
            }
            let mean = sum as f64 / STEPS as f64 / f64::from(most);
            assert!(mean > least, "{most}: {mean}, {delay} ms away");
            proxies.run(2_000);
            assert!(proxies.is_empty());
        }
    }
}

#[test]
fn a_client_that_goes_from_proxy_to_proxy_has_its_whole_limit() {
    let mut proxies = Proxies::new(3, 1, 0);
    for step in 0..1_000 {
        assert!(proxies.request(step % 3, 1), "{step}");
        proxies.run(1);
    }
    // The owner hears of the end of a request only after the next one.
    let mut proxies = Proxies::new(3, 1, 6);
    for step in 0..100 {
        proxies.request(2 - step % 3, 1);
        for _ in 0..30 {
            proxies.run(1);
            if !proxies.requests.is_empty() {
                break;
            }
        }
        assert_eq!(proxies.requests.len(), 1, "{step}");
        proxies.run(1);
    }
}

#[test]
fn the_slots_of_a_proxy_that_is_killed_come_back() {
    let mut proxies = Proxies::new(2, 4, 0);
    assert!((0..4).all(|_| proxies.request(0, 60_000)));
    // The requests go on for longer than a lease.
    proxies.run(20_000);
    assert!(!proxies.request(1, 1));
    proxies.tables = Proxies::new(2, 4, 0).tables;
    proxies.requests.clear();
    proxies.messages.clear();
    proxies.run(14_000);
    assert!((0..4).all(|_| proxies.request(1, 1)));
}

#[test]
fn without_an_owner_each_proxy_has_its_share_and_a_new_owner_learns_of_it() {
    let mut proxies = Proxies::new(3, 6, 0);
    assert!((0..3).all(|_| proxies.request(0, 10_000)));
    proxies.owner = None;
    let passed = [0, 1, 2].map(|proxy| (0..9).filter(|_| proxies.request(proxy, 10_000)).count());
    assert_eq!(passed, [0, 2, 2]);
    proxies.owner = Some(SlotLeases::default());
    proxies.run(6_000);
    // Seven are in flight.
    assert!((0..3).all(|proxy| !proxies.request(proxy, 1)));
    proxies.run(6_000);
    assert!((0..6).all(|nth| proxies.request(nth % 3, 1)));
}

#[test]
fn a_slot_whose_request_never_came_to_use_it_is_given_back() {
    let mut proxies = Proxies::new(2, 1, 2);
    proxies.request(1, 1);
    proxies.run(1);
    // The client leaves before the answer.
    let left = proxies.messages.iter_mut().find_map(|message| message.ask.take()).unwrap().0;
    assert!(!proxies.request(0, 100));
    let update = proxies.tables[1].end_ask(&left, proxies.now);
    update.into_iter().for_each(|(_, update)| proxies.send_update(1, update));
    proxies.run(10);
    assert_eq!(proxies.requests.len(), 1);
    proxies.run(2_000);
    assert!(proxies.is_empty());
}

#[test]
fn a_message_that_is_lost_is_made_up_for() {
    let mut proxies = Proxies::new(2, 1, 2);
    proxies.request(1, 5);
    proxies.run(7);
    // The owner does not hear that the request has ended.
    assert_eq!((proxies.requests.len(), proxies.messages.len()), (0, 1));
    proxies.messages.clear();
    assert!(!proxies.request(0, 1));
    proxies.run(1_100);
    assert!(proxies.request(0, 1));
}

#[test]
fn a_high_limit_needs_few_questions() {
    let mut proxies = Proxies::new(2, 10_000, 0);
    for step in 0..10_000_u64 {
        // The load goes up and down.
        for nth in 0..step / 50 % 2 * 2 + 9 {
            assert!(proxies.request(usize::from(nth % 2 == 0), 20 + (step * 7 + nth) % 100));
        }
        proxies.run(1);
    }
    assert!(proxies.questions < 30, "{}", proxies.questions);
}

#[test]
fn one_of_several_slots_comes_back_though_the_message_is_lost() {
    let mut proxies = Proxies::new(2, 2, 2);
    proxies.request(1, 5);
    proxies.request(1, 10_000);
    proxies.run(7);
    assert_eq!((proxies.requests.len(), proxies.messages.len()), (1, 1));
    proxies.messages.clear();
    assert!(!proxies.request(0, 1));
    proxies.run(1_100);
    assert!(proxies.request(0, 1));
}

const CLIENT: SharedClient = SharedClient { digest: [0; 16], most: 100, proxies: 1 };

#[test]
fn a_proxy_uses_a_lease_until_it_ends() {
    let table = SlotTable::default();
    let mut ask = table.ask(ID, CLIENT);
    let question = table.question(&mut ask, MS);
    assert_eq!(table.note(ID, CLIENT, question, question.wanted, MS), None);
    assert!(table.take_asked(&mut ask, true, MS));
    assert_eq!(table.end_ask(&ask, MS), None);
    assert_eq!(table.take_lent(ID, 100, LEASE), SlotState::Taken);
    assert_eq!(table.take_lent(ID, 100, LEASE + MS), SlotState::Unknown);
    // An answer that comes late changes nothing.
    let late = SlotQuestion { number: 1, ..question };
    assert_eq!(table.note(ID, CLIENT, late, 100, MS), None);
    assert_eq!(table.take_lent(ID, 100, MS), SlotState::Taken);
    assert_eq!(table.take_lent(ID, 100, MS), SlotState::Unknown);
}

#[test]
fn requests_from_before_the_owner_was_known_do_not_keep_it_from_hearing_of_them() {
    let table = SlotTable::default();
    assert!(table.take(ID, 1));
    assert_eq!(table.take_lent(ID, 1, MS), SlotState::Unknown);
    let mut ask = table.ask(ID, SharedClient { most: 1, ..CLIENT });
    assert_eq!(table.question(&mut ask, MS).used, 1);
}

#[test]
fn after_a_refusal_few_requests_ask() {
    let table = SlotTable::default();
    let mut asks: Vec<_> = (0..20).map(|_| table.ask(ID, CLIENT)).collect();
    assert_eq!(table.take_lent(ID, 100, MS), SlotState::Unknown);
    let mut refused = asks.pop().unwrap();
    let question = table.question(&mut refused, MS);
    table.note(ID, CLIENT, question, 0, MS);
    assert!(!table.take_asked(&mut refused, true, MS));
    table.end_ask(&refused, MS);
    assert_eq!(table.take_lent(ID, 100, 2 * MS), SlotState::Refused);
    for ask in asks.drain(8..) {
        table.end_ask(&ask, MS);
    }
    assert_eq!(table.take_lent(ID, 100, 2 * MS), SlotState::Refused);
    table.end_ask(&asks.pop().unwrap(), MS);
    assert_eq!(table.take_lent(ID, 100, 2 * MS), SlotState::Unknown);
}

#[test]
fn a_flood_of_clients_takes_no_memory_for_ever() {
    let table = SlotTable::default();
    for id in 0..1_000_000_u64 {
        let id = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut ask = table.ask(id, CLIENT);
        table.question(&mut ask, MS);
        // The owner does not answer.
        assert!(table.take_asked(&mut ask, false, MS));
        table.end_ask(&ask, MS);
        table.give_back(id, MS);
    }
    assert!(table.0.parts().all(|part| part.len() <= CLIENTS_MAX + 1));
}

const SECOND: u64 = 1_000_000_000;

fn question(number: u64, used: u32, wanted: u32) -> SlotQuestion {
    SlotQuestion { number, used, wanted }
}

#[test]
fn a_question_that_comes_late_changes_nothing() {
    let leases = SlotLeases::default();
    assert_eq!(leases.lend(7, 5, (1, question(2, 0, 3)), 0), 3);
    assert_eq!(leases.lend(7, 5, (1, question(1, 5, 5)), 0), 3);
    assert_eq!(leases.lend(7, 5, (2, question(1, 0, 5)), 0), 2);
    assert_eq!(leases.lend(7, 5, (1, question(3, 0, 0)), 0), 0);
    assert_eq!(leases.lend(7, 5, (2, question(2, 0, 9)), 0), 5);
}

#[test]
fn requests_in_flight_keep_their_slots() {
    let leases = SlotLeases::default();
    assert_eq!(leases.lend(7, 5, (1, question(1, 0, 5)), 0), 5);
    // A limit may have been higher, or the owner may be new.
    assert_eq!(leases.lend(7, 5, (2, question(1, 2, 3)), 0), 2);
    assert_eq!(leases.lend(7, 1, (1, question(2, 5, 5)), 0), 5);
}

#[test]
fn a_flood_of_clients_takes_no_memory_of_an_owner_for_ever() {
    let leases = SlotLeases::default();
    for client in 0..1_000_000_u64 {
        let client = client.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        assert_eq!(leases.lend(client, 1, (1, question(1, 0, 1)), 0), 1);
    }
    assert!(leases.0.parts().all(|part| part.len() <= CLIENTS_MAX));
}

#[test]
fn leases_end() {
    let leases = SlotLeases::default();
    assert_eq!(leases.lend(7, 1, (1, question(1, 1, 1)), 0), 1);
    assert_eq!(leases.lend(7, 1, (2, question(1, 0, 1)), 14 * SECOND), 0);
    assert_eq!(leases.lend(7, 1, (2, question(2, 0, 1)), 15 * SECOND), 1);
    leases.forget_ended(16 * SECOND, true);
    assert_eq!(leases.lend(7, 1, (3, question(1, 0, 1)), 22 * SECOND), 0);
    assert_eq!(leases.lend(7, 1, (3, question(2, 0, 1)), 23 * SECOND), 1);
    leases.forget_ended(38 * SECOND, false);
    assert!(leases.0.parts().all(|part| part.is_empty()));
}
