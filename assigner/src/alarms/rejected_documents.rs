//! The documents that proxies cannot use, as they report them to the leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use mandoline_core::leader::pause_tracker::PROXY_TIMEOUT;
use mandoline_plumbing::lock::lock;
use mandoline_proto::pb;
use tokio::time::Instant;

use crate::alarms::{AlarmKind, AlarmSubject, Finding};

/// The latest reports, by the id of the proxy's process. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RejectedDocuments(Arc<Mutex<BTreeMap<u64, DocumentReport>>>);

#[derive(Debug)]
struct DocumentReport {
    at: Instant,
    proxy: String,
    rejected: Vec<pb::RejectedDocument>,
}

/// The most documents in a report.
const DOCUMENTS_MAX: usize = 16;
/// The longest text of a report. Proxies send less.
const TEXT_MAX_CHARS: usize = 400;

impl RejectedDocuments {
    /// Takes the report of a proxy in place of its last one.
    pub(crate) fn record(&self, report: &pb::Standing) {
        let mut reports = self.reports();
        if report.rejected.is_empty() || report.leaves {
            reports.remove(&report.proxy);
            return;
        }
        let truncate = |text: &str| text.chars().take(TEXT_MAX_CHARS).collect::<String>();
        let rejected = report.rejected.iter().take(DOCUMENTS_MAX).map(|one| pb::RejectedDocument {
            document: truncate(&one.document),
            why: truncate(&one.why),
        });
        let at = Instant::now();
        let proxy = truncate(&report.name);
        let rejected = rejected.collect();
        reports.insert(report.proxy, DocumentReport { at, proxy, rejected });
    }

    /// Returns a finding for each document of each proxy.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut reports = self.reports();
        reports.retain(|_, report| report.at.elapsed() < PROXY_TIMEOUT);
        let all = reports.values().flat_map(|report| {
            report.rejected.iter().map(|pb::RejectedDocument { document, why }| Finding {
                kind: AlarmKind::DocumentsRejected,
                about: AlarmSubject::Document(document.clone()),
                detail: report.proxy.clone(),
                what: format!(
                    "{} cannot use the newest version of the document {document}: {why}",
                    report.proxy
                ),
                advice: format!(
                    "correct it: mandoline config set {document} FILE; until then the proxy uses the previous version"
                ),
            })
        });
        all.collect()
    }

    fn reports(&self) -> MutexGuard<'_, BTreeMap<u64, DocumentReport>> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_report_counts_until_the_proxy_corrects_it_or_is_gone() {
        let documents = RejectedDocuments::default();
        let broken =
            pb::RejectedDocument { document: "a.yaml".into(), why: "a.yaml:3:5: ..".into() };
        let report = |proxy, rejected: &[pb::RejectedDocument]| pb::Standing {
            proxy,
            name: format!("proxy {proxy}"),
            rejected: rejected.to_vec(),
            ..pb::Standing::default()
        };
        documents.record(&report(1, std::slice::from_ref(&broken)));
        documents.record(&report(2, &[broken]));
        let found = documents.findings();
        assert_eq!(found.len(), 2);
        let expected =
            "proxy 1 cannot use the newest version of the document a.yaml: a.yaml:3:5: ..";
        assert_eq!(found[0].what, expected);
        documents.record(&report(1, &[]));
        assert_eq!(documents.findings().len(), 1);
        tokio::time::advance(PROXY_TIMEOUT + Duration::from_secs(1)).await;
        assert!(documents.findings().is_empty());
    }
}
