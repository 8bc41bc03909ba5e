//! The page `/metrics`: the sums of all workers, and the state of everything around them.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mandoline_control_port::metric_table::{MetricRow, record};
use mandoline_control_port::open_metrics::{CountedHistogram, OpenMetricsRecorder};
use metrics::{LabelSet, labels};

use crate::lookup::LookupStats;
use crate::metrics::counters::{BUCKETS, CLASSES, COUNTS, Durations, FIRST_BUCKET_NANOS};
use crate::metrics::stats::{CounterTotals, ProxyStats};
use crate::metrics::tables;

impl CounterTotals {
    /// Returns all metrics as OpenMetrics text.
    ///
    /// Each page has a recorder of its own. So tasks, routes and pauses leave no series behind when
    /// they are gone.
    pub(crate) fn page(&self) -> String {
        let recorder = OpenMetricsRecorder::default();
        let stats = self.stats();
        for &(id, name, help) in COUNTS {
            record(&recorder, &[MetricRow::counter(name, help, |sum| *sum)], &one(self.sum(id)));
        }
        record(&recorder, tables::TOTALS, &one(&stats));
        record_config(&recorder, &stats);
        record_tasks_and_gateways(&recorder, &stats);
        self.record_routes(&recorder, &stats);
        record(&recorder, tables::TAGS, &by("tag", self.named(|worker| &worker.tags)));
        let shield = self.named(|worker| &worker.shield).into_iter();
        let shield = shield.map(|((rule, decision), count)| {
            (labels!("rule" => rule, "decision" => decision), count)
        });
        record(&recorder, tables::SHIELD, &shield.collect::<Vec<_>>());
        if let Some(log) = &stats.log {
            record(&recorder, tables::ACCESS_LOG, &one(log));
        }
        if let Some(traces) = &stats.traces {
            record(&recorder, tables::TRACES, &one(traces));
        }
        record_lookups(&recorder, &stats);
        record(&recorder, tables::KEY_FETCHES, &by("auth", &stats.key_fetch_failures));
        record_listeners(&recorder, &stats);
        self.record_durations(&recorder);
        recorder.text()
    }

    fn record_routes(&self, recorder: &OpenMetricsRecorder, stats: &ProxyStats) {
        let mut ended = Vec::new();
        for (route, stats) in &stats.routes {
            for ((outcome, class), count) in &stats.ended {
                let outcome = outcome.as_str();
                let status = CLASSES[usize::from(*class)];
                let route = Arc::clone(route);
                let labels = labels!("route" => route, "outcome" => outcome, "status" => status);
                ended.push((labels, count));
            }
        }
        record(recorder, tables::ROUTE_REQUESTS, &ended);
        record(recorder, tables::ROUTES, &by("route", &stats.routes));
        let counters = self.route_counters();
        for (name, help, of) in tables::ROUTE_DURATIONS {
            let sums = counters
                .iter()
                .map(|(route, workers)| (route, added_up(workers.iter().map(|worker| of(worker)))));
            recorder.set_histograms(name, help, by("route", sums));
        }
    }

    fn record_durations(&self, recorder: &OpenMetricsRecorder) {
        for (name, help, of) in tables::DURATIONS {
            let sum = added_up(self.workers.iter().map(|worker| of(worker)));
            recorder.set_histograms(name, help, one(sum));
        }
    }
}

fn record_config(recorder: &OpenMetricsRecorder, stats: &ProxyStats) {
    let pauses = stats.pauses.iter().map(|pause| (pause.id, pause));
    record(recorder, tables::PAUSES, &by("pause", pauses));
    record(recorder, tables::RELOADS, &one(&stats.reloads));
    record(recorder, tables::REJECTED_DOCUMENTS, &one(&stats.rejected_documents));
    if let Some(cache) = &stats.cache {
        record(recorder, tables::CACHE, &one(cache));
    }
    record(recorder, tables::DOCUMENTS, &by("document", &stats.documents));
    record(recorder, tables::JOBS, &by("job", stats.jobs.iter().map(|job| (&job.job, job))));
    let pools = stats.pools.iter().map(|(pool, servers)| (pool, &**servers));
    record(recorder, tables::POOLS, &by("pool", pools));
}

fn record_tasks_and_gateways(recorder: &OpenMetricsRecorder, stats: &ProxyStats) {
    let tasks = stats.tasks.iter().map(|(session, task)| {
        (labels!("task" => session.to_string(), "address" => task.address.to_string()), task)
    });
    record(recorder, tables::TASKS, &tasks.collect::<Vec<_>>());
    record(recorder, tables::REGIONS, &one(&stats.gateways));
    let gateways = stats.gateways.gateways.iter().map(|(gateway, link)| {
        let region = gateway.region.to_string();
        let address = gateway.address.to_string();
        (labels!("region" => region, "address" => address), link)
    });
    record(recorder, tables::GATEWAYS, &gateways.collect::<Vec<_>>());
}

fn record_lookups(recorder: &OpenMetricsRecorder, stats: &ProxyStats) {
    let lookups = by("lookup", &stats.lookups);
    record(recorder, tables::LOOKUPS, &lookups);
    let mut faults = Vec::new();
    for (labels, LookupStats { late, busy, down, two, length, .. }) in &lookups {
        for (fault, count) in
            [("late", late), ("busy", busy), ("down", down), ("two", two), ("length", length)]
        {
            faults.push((labels!(labels, "fault" => fault), count));
        }
    }
    record(recorder, tables::LOOKUP_FAULTS, &faults);
}

fn record_listeners(recorder: &OpenMetricsRecorder, stats: &ProxyStats) {
    let listeners = by("listener", stats.tls.iter().map(|tls| (&tls.address, tls)));
    record(recorder, tables::LISTENERS, &listeners);
    let certificates = listeners.iter().flat_map(|(labels, tls)| {
        let files = tls.valid_until.iter();
        files.map(move |(file, until)| {
            (labels!(labels, "file" => file.display().to_string()), until)
        })
    });
    record(recorder, tables::CERTIFICATES, &certificates.collect::<Vec<_>>());
}

/// The only series of a metric without labels.
fn one<T>(value: T) -> [(LabelSet, T); 1] {
    [(LabelSet::default(), value)]
}

/// The series of a metric with one label.
fn by<N: ToString, T>(
    label: &'static str,
    items: impl IntoIterator<Item = (N, T)>,
) -> Vec<(LabelSet, T)> {
    items.into_iter().map(|(name, item)| (labels!(label => name.to_string()), item)).collect()
}

/// Merges the histograms of all workers.
fn added_up<'a>(all: impl Iterator<Item = &'a Durations> + Clone) -> CountedHistogram {
    let sum = |cell: &dyn Fn(&Durations) -> u64| -> u64 { all.clone().map(cell).sum() };
    let nanos = sum(&|durations| durations.nanos.load(Relaxed));
    let bound = |n: usize| match n {
        BUCKETS => f64::INFINITY,
        n => Duration::from_nanos(FIRST_BUCKET_NANOS << n).as_secs_f64(),
    };
    let count = |n: usize| sum(&|durations| durations.buckets[n].load(Relaxed));
    let buckets = (0..=BUCKETS).map(|n| (bound(n), count(n))).collect();
    CountedHistogram { sum: nanos as f64 / 1e9, buckets }
}

#[cfg(test)]
mod tests {
    use std::fmt;

    use mandoline::gateways::{Gateway, Gateways};
    use mandoline_core::model::generation::Generation;
    use mandoline_core::model::key_hash::SliceKey;
    use mandoline_core::model::task::{Address, SessionId};
    use mandoline_core::proxies::pause_flags::{PauseId, PauseScope};

    use super::*;
    use crate::metrics::counters::{CounterId, Counters, TaskCounterId};
    use crate::metrics::stats::{
        JobStats, PauseStats, PoolServer, PoolServers, ReloadStats, TlsStats,
    };
    use crate::output_counts::OutputStats;
    use crate::request_record::{RequestOutcome, RequestRecord};
    use crate::response_cache::{CacheLimits, ResponseCache};

    #[test]
    fn workers_are_added_up() {
        let totals = CounterTotals::new([worker(), worker()].into(), config_stats);
        let stats = totals.stats();
        assert_eq!((stats.requests, stats.answered, stats.in_flight, stats.retried), (4, 2, 2, 2));
        assert_eq!(stats.tasks[&SessionId(7)].tried, 2);
        assert_eq!((stats.holds, stats.holds_released, stats.held), (4, 2, 2));
        let route = &stats.routes["carts"];
        assert_eq!((route.in_flight, route.ended(RequestOutcome::Answered)), (2, 2));
        assert_eq!(stats.routes.len(), 1);
    }

    #[test]
    fn the_page_has_every_metric() {
        let totals = CounterTotals::new([worker(), worker()].into(), config_stats);
        let text = totals.page();
        assert!(text == include_str!("page.txt"), "{text}");
    }

    /// A worker with two requests, one of them answered after a retry and a hold.
    fn worker() -> Arc<Counters> {
        let worker = Arc::new(Counters::default());
        let address: Address = "127.0.0.1:1".parse().unwrap();
        worker.count(CounterId::Requests);
        worker.tag("beta");
        worker.shield(&"scanners".into(), "refused");
        worker.count(CounterId::Requests);
        worker.task(SessionId(7), &address).count(TaskCounterId::Tried);
        let route = worker.route("carts");
        route.count_request();
        route.count_request();
        let record = RequestRecord {
            route: Some(Arc::clone(&route.name)),
            key: None,
            generation: Generation::ZERO,
            first: None,
            last: None,
            first_try_right: true,
            tries: 2,
            status: Some(200),
            outcome: RequestOutcome::Answered,
            held: Duration::ZERO,
            upstream: Duration::from_micros(500),
            duration: Duration::from_millis(1),
            bytes_out: 0,
        };
        worker.record(&record, Some(&route));
        worker.route("gone");
        worker.keep_routes(["carts"].into_iter());
        worker.count(CounterId::Holds);
        worker.count(CounterId::Holds);
        worker.hold_ended(CounterId::HoldsReleased, Duration::from_millis(3));
        worker
    }

    /// One of everything that a configuration may have.
    fn config_stats() -> ProxyStats {
        let gateway: Gateway = "us=127.0.0.1:9".parse().unwrap();
        let gateways = Gateways::new("eu".parse().unwrap(), [gateway.clone()]).unwrap();
        gateways.next(&gateway.region, SliceKey(1), &[]).unwrap();
        gateways.failed(&gateway, &fmt::Error);
        gateways.lost();
        let generation = Generation { incarnation: 1, number: 42 };
        let server = |fault: Option<&str>| PoolServer {
            address: "127.0.0.1:1".parse().unwrap(),
            fault: fault.map(str::to_owned),
        };
        let servers =
            PoolServers { servers: vec![server(None), server(Some("late"))], is_panic: true };
        let lookup = LookupStats { hits: 5, two: 6, keys: 7, ..LookupStats::default() };
        let listener = TlsStats {
            address: "0.0.0.0:443".to_owned(),
            valid_until: vec![(r#"C:\"my" node.pem"#.into(), 1_900_000_000)],
            reloads: ReloadStats { taken: 8, refused: 9, last_refused: true },
        };
        ProxyStats {
            jobs: vec![JobStats {
                job: "kv".parse().unwrap(),
                generation,
                avoided: 1,
                leaderless_seconds: 7,
            }],
            pools: vec![("web".parse().unwrap(), Arc::new(servers))],
            gateways: gateways.stats(),
            reloads: ReloadStats { taken: 3, refused: 2, last_refused: true },
            documents: [("routes/carts.yaml".into(), 4)].into(),
            rejected_documents: 1,
            cache: Some(ResponseCache::new(CacheLimits::default())),
            held_bytes: 77,
            tls: vec![listener],
            pauses: vec![pause()],
            lookups: [("shops".into(), lookup)].into(),
            key_fetch_failures: [("login".into(), 3)].into(),
            log: Some(OutputStats { written: 5, dropped: 6, failed: 7 }),
            traces: Some(OutputStats { written: 5, dropped: 6, failed: 7 }),
            ..ProxyStats::default()
        }
    }

    fn pause() -> PauseStats {
        PauseStats {
            id: PauseId(7),
            scope: PauseScope::default(),
            in_force: true,
            ended: false,
            lasts_yet: Duration::from_millis(1_500),
            in_flight: 1,
            held: 2,
            held_bytes: 77,
            holds: 20,
            released: 3,
            failed: 4,
            late: 5,
            left: 6,
            refused: 7,
        }
    }
}
