//! Borrows requests and slots of limits from other proxies, and lends them.
//!
//! A proxy counts for itself as long as it has no assignment of the proxies' job, as after a start
//! while the assigners are down. If proxies cannot reach each other, each allows its fair share,
//! and the owner of a client allows the whole limit.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mandoline::gateways::Region;
use mandoline::slicelet::Slicelet;
use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_core::model::backoff::Backoff;
use mandoline_core::model::internal_jobs::limits_job;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::{UserError, chain};
use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use mandoline_proto::pb::limits_client::LimitsClient;
use mandoline_proto::pb::limits_server::Limits;
use mandoline_shield::loans::{LoanAnswer, LoanQuestion};
use mandoline_shield::rate::RateLimit;
use mandoline_shield::slot_table::{SharedClient, SlotQuestion};
use tokio::net::lookup_host;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tracing::warn;

use crate::limits::tables::{
    ClientDigest, LimitPeers, LimitQuery, LimitTables, PeerQuestion, SlotsQuery,
};

/// How a proxy shares limits with others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitSharing {
    /// The name of this machine for the others, in place of its address.
    pub host: Option<String>,
    /// The region of the proxy. Limits hold within it, since questions to others would take too
    /// long.
    pub region: Option<Region>,
    /// The assigners, which say who owns the limits of which clients.
    pub assigners: Vec<Address>,
}

/// The time for slices to move away when a proxy stops. The other proxies go on with their fair
/// share meanwhile.
const GRACE: Duration = Duration::from_secs(2);
/// The time between two attempts to find out the proxy's own address.
const ADDRESS_RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl LimitSharing {
    /// Checks the settings of a reload against these, with which the proxy has registered. A proxy
    /// registers only once, so a new host is refused. Other differences only cause a warning,
    /// because routes use `region` and `assigners` too, and can follow a reload.
    pub(super) fn check_reload(&self, next: &Self) -> Result<(), UserError> {
        // A document can bring back a shield that was removed from the file. It cannot name a host,
        // and must not be refused for that.
        if next.host.is_some() && next.host != self.host {
            return Err(UserError::new(
                "shield.advertise cannot change while the proxy shares limits: restart the proxy, or undo the change",
            ));
        }
        for (setting, has_changed) in [
            ("shield.advertise", next.host != self.host),
            ("region", next.region != self.region),
            ("assigners", next.assigners != self.assigners),
        ] {
            if has_changed {
                warn!(setting, "Shared limits keep the old value until you restart the proxy");
            }
        }
        Ok(())
    }

    /// Registers the proxy, and lets it borrow from others until it stops. They reach it at
    /// `listen`.
    pub(super) async fn run(
        self,
        listen: SocketAddr,
        connector: Connector,
        tables: Arc<LimitTables>,
        stop: CancellationToken,
    ) {
        let Some(address) = stop.run_until_cancelled(self.own_address(listen)).await else {
            return;
        };
        // During a restart, two processes have one address.
        let name = format!("proxy-{:016x}", RandomState::new().hash_one(&address));
        let job = limits_job(self.region.as_ref().map(Region::as_str));
        let slicelet = Slicelet::builder(job.as_str(), &name, &address)
            .assigners(self.assigners.iter().map(Address::as_str))
            .connector(connector.clone())
            .grace(GRACE)
            .start();
        let slicelet = match slicelet {
            Ok(slicelet) => slicelet,
            Err(error) => {
                warn!(
                    address,
                    error = chain(&error),
                    "Cannot share limits, so they hold for this proxy alone"
                );
                return;
            }
        };
        let peers = share(&tables, slicelet, connector);
        stop.cancelled().await;
        peers.slicelet.shutdown().await;
    }

    /// Returns the address that others can reach. For a port on all addresses, it is the one from
    /// which the system would reach an assigner.
    async fn own_address(&self, listen: SocketAddr) -> String {
        let port = listen.port();
        if let Some(host) = &self.host {
            return format!("{host}:{port}");
        }
        if !listen.ip().is_unspecified() {
            return listen.to_string();
        }
        loop {
            for assigner in &self.assigners {
                let found = lookup_host(assigner.as_str()).await;
                if let Some(ip) = found.ok().and_then(|mut found| found.find_map(route_to)) {
                    return SocketAddr::new(ip, port).to_string();
                }
            }
            sleep(ADDRESS_RETRY_INTERVAL).await;
        }
    }
}

/// Lets the limits hold over all proxies of a job, from now on.
pub(crate) fn share(
    tables: &Arc<LimitTables>,
    slicelet: Slicelet,
    connector: Connector,
) -> Arc<LimitPeers> {
    let (peers, questions) = LimitPeers::with_queue(slicelet);
    let peers = Arc::new(peers);
    tables.set_peers(Arc::clone(&peers));
    // Both tasks end by themselves, after the last request.
    drop(tokio::spawn(distribute(questions, connector, Arc::downgrade(tables))));
    drop(tokio::spawn(renew_slots(Arc::downgrade(tables))));
    peers
}

/// Returns the address from which the system would send to another. This sends nothing.
fn route_to(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The time between two renewals of the slots in use.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two checks for a new assignment. It is short because a new owner does not know
/// which slots are in use.
const OWNER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Tells the owners of clients which slots are in use.
async fn renew_slots(tables: Weak<LimitTables>) {
    let mut known = None;
    let mut next = Instant::now();
    loop {
        sleep(OWNER_POLL_INTERVAL).await;
        let Some(tables) = tables.upgrade() else { return };
        let Some(peers) = tables.peers() else { return };
        let generation = Some(peers.slicelet.generation());
        let has_new_owners = std::mem::replace(&mut known, generation) != generation;
        if has_new_owners || Instant::now() >= next {
            tables.renew_slots(peers, has_new_owners).await;
            next = Instant::now() + RENEWAL_INTERVAL;
        }
    }
}

/// Passes each question on to the proxy that it is for.
async fn distribute(
    mut questions: mpsc::Receiver<PeerQuestion>,
    connector: Connector,
    tables: Weak<LimitTables>,
) {
    let mut links: HashMap<Address, mpsc::Sender<PeerQuestion>> = HashMap::new();
    while let Some(question) = questions.recv().await {
        links.retain(|_, link| !link.is_closed());
        let link = links.entry(question.to.clone()).or_insert_with(|| {
            let (link, receiver) = mpsc::channel(BATCH_MAX * 4);
            // The task ends after `IDLE_TIMEOUT` without questions.
            let link_task =
                run_link(question.to.clone(), receiver, connector.clone(), tables.clone());
            drop(tokio::spawn(link_task));
            link
        });
        // With too many questions for one proxy, the others go on with the fair share.
        drop(link.try_send(question));
    }
}

/// The most questions in a call.
const BATCH_MAX: usize = 256;
/// The longest call. The questions in it wait less.
const CALL_TIMEOUT: Duration = Duration::from_millis(200);
/// After a failed call, questions have no answer for this long, and twice as long after each
/// further one. So requests do not wait for a proxy that is gone.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// A connection without questions closes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Asks one proxy, with one call at a time. Questions that come meanwhile go into the next call.
async fn run_link(
    to: Address,
    mut questions: mpsc::Receiver<PeerQuestion>,
    connector: Connector,
    tables: Weak<LimitTables>,
) {
    let mut batch = Vec::new();
    let mut client = None;
    let mut down_until = None;
    let mut backoff = BACKOFF;
    while let Ok(1..) = timeout(IDLE_TIMEOUT, questions.recv_many(&mut batch, BATCH_MAX)).await {
        if down_until.is_some_and(|until| Instant::now() < until) {
            batch.clear();
            continue;
        }
        let Some(number) = tables.upgrade().map(|tables| tables.number) else { return };
        let call = async {
            let client = match &mut client {
                Some(client) => client,
                missing => {
                    let channel = connector.connect(&to).await.ok()?;
                    missing.insert(LimitsClient::with_interceptor(channel, connector.authorize()))
                }
            };
            let request = lend_request(&batch, number);
            Some(client.lend(request).await.ok()?.into_inner())
        };
        match timeout(CALL_TIMEOUT, call).await.ok().flatten() {
            Some(reply) => {
                backoff.reset();
                deliver_answers(&reply, &mut batch, &tables);
            }
            None => {
                batch.clear();
                client = None;
                down_until = Some(Instant::now() + backoff.pause());
            }
        }
    }
}

/// Builds the call for a batch of questions. `number` identifies this proxy to the owner.
fn lend_request(batch: &[PeerQuestion], number: u64) -> pb::LendRequest {
    let mut request = pb::LendRequest::default();
    for question in batch {
        match &question.query {
            LimitQuery::Requests(query, _) => request.questions.push(query.clone()),
            LimitQuery::Slots(query, _) => request.slots.push(write_slots(query, number)),
        }
    }
    request
}

/// Empties the batch, and sends each answer to the request that waits for it.
fn deliver_answers(
    reply: &pb::LendReply,
    batch: &mut Vec<PeerQuestion>,
    tables: &Weak<LimitTables>,
) {
    let mut answers = reply.answers.iter();
    let mut slots = reply.slots.iter();
    for question in batch.drain(..) {
        // If an answer comes late, the request has gone on without it.
        match question.query {
            LimitQuery::Requests(_, sender) => {
                if let Some(&pb::LimitAnswer { lent, retry_in_ns, full_in_ns }) = answers.next() {
                    let answer = LoanAnswer { lent, retry_in: retry_in_ns, full_in: full_in_ns };
                    sender.send(answer).ok();
                }
            }
            LimitQuery::Slots(query, sender) => {
                let Some(&lent) = slots.next() else { continue };
                if let Some(tables) = tables.upgrade() {
                    tables.note_slots(query, lent);
                }
                if let Some(sender) = sender {
                    sender.send(()).ok();
                }
            }
        }
    }
}

fn write_slots(query: &SlotsQuery, proxy: u64) -> pb::SlotQuestion {
    let SlotsQuery { client, question: SlotQuestion { number, used, wanted }, .. } = *query;
    let SharedClient { digest, most, .. } = client;
    pb::SlotQuestion { client: digest.to_vec().into(), most, proxy, number, used, wanted }
}

/// Lends requests and slots to other proxies.
pub struct LimitLender(pub(crate) Arc<LimitTables>);

#[tonic::async_trait]
impl Limits for LimitLender {
    async fn lend(
        &self,
        request: Request<pb::LendRequest>,
    ) -> Result<Response<pb::LendReply>, Status> {
        Caller::of(request.extensions()).require(Need::Proxy)?;
        let pb::LendRequest { questions, slots } = request.into_inner();
        if questions.len() + slots.len() > BATCH_MAX {
            return Err(Status::invalid_argument(format!("more than {BATCH_MAX} questions")));
        }
        let answers = questions.iter().map(|question| self.answer(question));
        let answers = answers.collect::<Result<_, _>>()?;
        let slots = slots.iter().map(|question| self.lend_slots(question));
        Ok(Response::new(pb::LendReply { answers, slots: slots.collect::<Result<_, _>>()? }))
    }
}

impl LimitLender {
    fn answer(&self, question: &pb::LimitQuestion) -> Result<pb::LimitAnswer, Status> {
        let digest = self.read_client(&question.client)?;
        let limit = RateLimit::of_interval(question.interval_ns, question.burst)
            .ok_or_else(|| Status::invalid_argument("interval_ns is 1000 to a day"))?;
        let pb::LimitQuestion { wanted, returned, full_in_ns: full_in, .. } = *question;
        let loan = LoanQuestion { wanted: wanted.max(1), returned, full_in };
        let LoanAnswer { lent, retry_in, full_in } = self.0.lend(&digest, &limit, loan);
        Ok(pb::LimitAnswer { lent, retry_in_ns: retry_in, full_in_ns: full_in })
    }

    fn lend_slots(&self, question: &pb::SlotQuestion) -> Result<u32, Status> {
        let pb::SlotQuestion { most, proxy, number, used, wanted, .. } = *question;
        let client = self.read_client(&question.client)?;
        Ok(self.0.lend_slots(&client, most, (proxy, SlotQuestion { number, used, wanted })))
    }

    fn read_client(&self, client: &[u8]) -> Result<ClientDigest, Status> {
        let digest = ClientDigest::try_from(client);
        let digest = digest.map_err(|_| Status::invalid_argument("client has 16 bytes"))?;
        if let Some(peers) = self.0.peers() {
            // This call counts the question as load.
            peers.owner_of(&digest);
        }
        Ok(digest)
    }
}
