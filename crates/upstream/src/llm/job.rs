//! The model servers of one job, as all requests of a process see them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use mandoline::Clerk;
use mandoline_core::model::name::JobName;
use mandoline_core::model::task::{SessionId, Task};
use mandoline_core::model::time::Time;
use mandoline_distributor::clock::TokioClock;
use mandoline_llm::server_choice::LlmRouter;
use mandoline_plumbing::lock::lock;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::llm::server_load::MetricsPage;
use crate::tls::UpstreamTls;

/// The model servers of one job. Requests to them are few and long, so all threads share one lock.
#[derive(Debug)]
pub struct LlmJob {
    pub(super) clerk: Clerk,
    tls: Option<Arc<UpstreamTls>>,
    router: Mutex<LlmRouter>,
    clock: TokioClock,
}

impl LlmJob {
    /// Reads the servers' metrics pages for as long as the job is in use. Calls `on_bad_page` for
    /// each that is missing or absurd. Needs a tokio runtime.
    pub fn start(
        clerk: Clerk,
        tls: Option<Arc<UpstreamTls>>,
        on_bad_page: impl Fn() + Send + 'static,
    ) -> Arc<Self> {
        let job =
            Arc::new(Self { clerk, tls, router: Mutex::default(), clock: TokioClock::start() });
        tokio::spawn(read_pages(Arc::downgrade(&job), on_bad_page));
        job
    }

    pub(super) fn router(&self) -> MutexGuard<'_, LlmRouter> {
        lock(&self.router)
    }

    pub(super) fn now(&self) -> Time {
        self.clock.now()
    }

    async fn read_page(&self, task: &Task, page: &mut MetricsPage) -> Result<(), String> {
        let reading = timeout(READ_TIMEOUT, page.read(&task.info.address, self.tls.as_deref()));
        let load =
            reading.await.map_err(|_| format!("it takes longer than {READ_TIMEOUT:?}"))??;
        self.router().report(self.now(), task.session, load);
        Ok(())
    }
}

/// The reads of one server's page.
#[derive(Debug, Default)]
struct PageReads {
    page: MetricsPage,
    /// When to ask again, if the last page was bad.
    backoff: Option<Instant>,
}

async fn read_pages(job: Weak<LlmJob>, on_bad_page: impl Fn()) {
    let mut servers: BTreeMap<SessionId, PageReads> = BTreeMap::new();
    while let Some(job) = job.upgrade() {
        let tasks = job.clerk.assignment().map(|known| known.tasks.clone()).unwrap_or_default();
        servers = tasks.keys().map(|it| (*it, servers.remove(it).unwrap_or_default())).collect();
        let all = tasks.values().zip(servers.values_mut());
        let are_bad = join_all(all.map(|(task, reads)| reads.read_if_due(&job, task))).await;
        for is_bad in are_bad {
            if is_bad {
                on_bad_page();
            }
        }
        drop(job);
        sleep(READ_EVERY).await;
    }
}

impl PageReads {
    /// Returns true if it has read a bad page.
    async fn read_if_due(&mut self, job: &LlmJob, task: &Task) -> bool {
        if self.backoff.is_some_and(|until| Instant::now() < until) {
            return false;
        }
        let was_bad = self.backoff.take().is_some();
        let Err(error) = job.read_page(task, &mut self.page).await else { return false };
        self.backoff = Some(Instant::now() + if was_bad { BACKOFF } else { READ_EVERY });
        if !was_bad {
            warn!(task = %task.info.name, %error, "The metrics page of a model server cannot be used, so only this router's requests count as its load: start llama.cpp with --metrics, SGLang with --enable-metrics");
        }
        true
    }
}

/// The jobs of a proxy that have had a request to a model.
#[derive(Debug, Default)]
pub struct LlmJobs(Mutex<BTreeMap<JobName, Weak<LlmJob>>>);

impl LlmJobs {
    /// Returns the job that other workers use, or starts it. See [`LlmJob::start`].
    pub fn job(
        &self,
        clerk: &Clerk,
        tls: Option<Arc<UpstreamTls>>,
        on_bad_page: impl Fn() + Send + 'static,
    ) -> Arc<LlmJob> {
        let mut jobs = lock(&self.0);
        let running = jobs.get(clerk.job()).and_then(Weak::upgrade);
        running.filter(|job| job.clerk.is(clerk) && job.tls == tls).unwrap_or_else(|| {
            let job = LlmJob::start(clerk.clone(), tls, on_bad_page);
            jobs.insert(clerk.job().clone(), Arc::downgrade(&job));
            job
        })
    }
}

/// A page costs vLLM some milliseconds, and each router asks.
const READ_EVERY: Duration = Duration::from_secs(1);
/// With a server that hangs, the reports of the others are still renewed before they end.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// A server without a page logs each request for it.
const BACKOFF: Duration = Duration::from_secs(30);
