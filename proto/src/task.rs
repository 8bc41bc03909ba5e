//! Tasks and their reports.

use std::time::Duration;

use bytes::Bytes;
use mandoline_core::leader::caller_reports::{
    CallerId, CallerLoad, CallerReport, CheckedCallerReport,
};
use mandoline_core::leader::health::{Health, HealthReport};
use mandoline_core::model::answers::{Answer, AnswerKind, AnswerSample};
use mandoline_core::model::key_hash::{KeyText, SliceKey};
use mandoline_core::model::load::Load;
use mandoline_core::model::name::JobName;
use mandoline_core::model::report::{CheckedReport, HotKey, Report, Size};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::sockets::SocketCount;
use mandoline_core::model::task::{Capacity, SessionId, Task, TaskInfo, TaskPhase};

use crate::error::WireError;
use crate::field::{Field, message, nested, numbered, pair, read};
use crate::pb;
use crate::task_labels::{take_own_labels, to_labels};

impl Field<pb::TaskInfo> for TaskInfo {
    fn to_wire(&self) -> pb::TaskInfo {
        pb::TaskInfo {
            name: self.name.to_string(),
            incarnation: self.incarnation,
            address: self.address.to_string(),
            watch: self.watch.to_wire(),
            labels: to_labels(self),
            capacity: self.capacity.thousandths(),
            revision: self.revision.clone(),
            prepares: self.prepares,
        }
    }

    fn from_wire(info: pb::TaskInfo) -> Result<Self, WireError> {
        let capacity = match info.capacity {
            0 => Capacity::ONE,
            thousandths => Capacity::new(f64::from(thousandths) / 1_000.0)
                .map_err(|error| WireError::new("capacity", error))?,
        };
        let name = read(info.name, "name")?;
        let address = read(info.address, "address")?;
        let mut info = Self {
            watch: read(info.watch, "watch")?,
            labels: info.labels,
            capacity,
            revision: info.revision,
            prepares: info.prepares,
            ..Self::new(name, info.incarnation, address)
        };
        // The limits apply to all labels of the message, so they are checked first.
        info.check().map_err(|error| WireError::new("task", error))?;
        take_own_labels(&mut info);
        Ok(info)
    }
}

nested!(TaskInfo = TaskInfo);
message!(Task = Task { session, info, phase; lease = lease_ms });
numbered!(TaskPhase = Phase { Serving, Draining });
numbered!(Health = Health { Passing, Doubtful, Unhealthy });
message!(HealthReport = HealthReport { health; age = age_ms });
message!(Size = Size { slice, metrics, move_cost });
message!(SocketCount = SocketCount { slice, task, closes_on_move, count });
message!(CallerLoad = SliceOffer { slice, load, failed });
pair!((Slice, Load) = SliceLoad { slice, load });

impl From<&Report> for pb::Report {
    fn from(report: &Report) -> Self {
        let (hot, hot_groups) = hot_to_wire(&report.hot, &report.texts);
        Self {
            generation: Some(report.generation.into()),
            window_ms: report.window.to_wire(),
            slices: report.slices.to_wire(),
            hot,
            hot_groups,
            sizes: report.sizes.to_wire(),
            sockets: report.sockets.to_wire(),
            misrouting: report.misrouting.to_wire(),
            answers: answers_to_wire(&report.answers),
        }
    }
}

impl Field<pb::HotKey> for HotKey {
    fn to_wire(&self) -> pb::HotKey {
        pb::HotKey { key: self.key.0, load: self.load.units(), text: Bytes::new() }
    }

    fn from_wire(hot: pb::HotKey) -> Result<Self, WireError> {
        Ok(Self::new(SliceKey(hot.key), read(hot.load, "load")?))
    }
}

/// Writes keys and groups as two lists. A leader of 0.1.1 would take a group in the first one for
/// a key.
fn hot_to_wire(
    hot: &[HotKey],
    texts: &[(SliceKey, KeyText)],
) -> (Vec<pb::HotKey>, Vec<pb::HotKey>) {
    let list = |groups| hot.iter().filter(move |it| it.is_group == groups).map(Field::to_wire);
    let with_text = |hot: pb::HotKey| {
        let known = texts.iter().find(|(key, _)| key.0 == hot.key);
        let text =
            known.map_or_else(Bytes::new, |(_, text)| Bytes::copy_from_slice(text.as_bytes()));
        pb::HotKey { text, ..hot }
    };
    (list(false).map(with_text).collect(), list(true).collect())
}

fn hot_from_wire(keys: Vec<pb::HotKey>, groups: Vec<pb::HotKey>) -> Result<Vec<HotKey>, WireError> {
    let mut hot: Vec<HotKey> = read(keys, "hot")?;
    let groups: Vec<HotKey> = read(groups, "hot_groups")?;
    if !groups.is_empty() {
        hot.extend(groups.iter().map(|group| HotKey::group(group.key, group.load)));
        hot.sort_unstable();
    }
    Ok(hot)
}

fn answers_to_wire<const CAPACITY: usize>(
    sample: &AnswerSample<CAPACITY>,
) -> Option<pb::AnswerSample> {
    let answer = |answer: &Answer| pb::SampledAnswer {
        key: answer.key.0,
        task: answer.task.0,
        took_us: u64::try_from(answer.took.as_micros()).unwrap_or(u64::MAX),
        failed: answer.kind.is_failure(),
        untimed: matches!(answer.kind, AnswerKind::Untimed | AnswerKind::Unavailable),
    };
    let answers = sample.answers().iter().map(answer).collect();
    (sample.total() > 0).then(|| pb::AnswerSample { answers, total: sample.total() })
}

fn answers_from_wire<const CAPACITY: usize>(
    sample: Option<pb::AnswerSample>,
) -> AnswerSample<CAPACITY> {
    let answer = |answer: pb::SampledAnswer| Answer {
        key: SliceKey(answer.key),
        task: SessionId(answer.task),
        took: Duration::from_micros(answer.took_us),
        kind: match (answer.failed, answer.untimed) {
            (true, false) => AnswerKind::Failed,
            (true, true) => AnswerKind::Unavailable,
            (false, true) => AnswerKind::Untimed,
            (false, false) => AnswerKind::Timed,
        },
    };
    let pb::AnswerSample { answers, total } = sample.unwrap_or_default();
    AnswerSample::new(answers.into_iter().map(answer), total)
}

/// Reads the texts of the hot keys that have one.
fn key_texts(hot: &[pb::HotKey]) -> Vec<(SliceKey, KeyText)> {
    let named = hot.iter().filter(|hot| !hot.text.is_empty());
    named.filter_map(|hot| Some((SliceKey(hot.key), KeyText::unless_drawn(&hot.text)?))).collect()
}

/// Reads the load report of a session.
pub fn report(session: SessionId, report: pb::Report) -> Result<CheckedReport, WireError> {
    let report = Report {
        session,
        generation: read(report.generation, "generation")?,
        window: read(report.window_ms, "window_ms")?,
        slices: read(report.slices, "slices")?,
        texts: key_texts(&report.hot),
        hot: hot_from_wire(report.hot, report.hot_groups)?,
        sizes: read(report.sizes, "sizes")?,
        sockets: read(report.sockets, "sockets")?,
        misrouting: read(report.misrouting, "misrouting")?,
        answers: answers_from_wire(report.answers),
    };
    report.try_into().map_err(|error| WireError::new("report", error))
}

/// Writes a caller's load report for `job`.
pub fn caller_report_message(job: &JobName, offer: &CallerReport) -> pb::Offer {
    let (hot, hot_groups) = hot_to_wire(&offer.hot, &offer.texts);
    pb::Offer {
        job: job.to_string(),
        caller: offer.caller.0,
        window_ms: offer.window.to_wire(),
        slices: offer.slices.to_wire(),
        hot,
        hot_groups,
        avoided: offer.avoided.to_wire(),
        lacks_outcomes: offer.lacks_outcomes,
        sockets: offer.sockets.to_wire(),
        answers: answers_to_wire(&offer.answers),
        ..pb::Offer::default()
    }
}

/// Reads a caller's load report, with its job.
pub fn caller_report(offer: pb::Offer) -> Result<(JobName, CheckedCallerReport), WireError> {
    let job = read(offer.job, "job")?;
    let offer = CallerReport {
        caller: CallerId(offer.caller),
        window: read(offer.window_ms, "window_ms")?,
        slices: read(offer.slices, "slices")?,
        texts: key_texts(&offer.hot),
        hot: hot_from_wire(offer.hot, offer.hot_groups)?,
        avoided: offer.avoided.into_iter().map(SessionId).collect(),
        lacks_outcomes: offer.lacks_outcomes,
        sockets: read(offer.sockets, "sockets")?,
        answers: answers_from_wire(offer.answers),
    };
    Ok((job, offer.try_into().map_err(|error| WireError::new("offer", error))?))
}
