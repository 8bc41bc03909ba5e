//! Flags for the log, for watchers and for disks, and the reports of proxies about them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use mandoline_core::leader::caller_reports::CallerId;
use mandoline_core::proxies::pause_flags::{
    AtEnd, Flags, PAUSES_MAX, Pause, PauseCounts, PauseId, PauseOrder, PausePhase, PauseReport,
    PauseScope,
};
use prost::Message;

use crate::error::WireError;
pub use crate::field::millis;
use crate::field::{Field, message, nested, numbered, read};
use crate::pb;

/// Reads the id of a pause.
pub fn pause_id(id: u64, field: &str) -> Result<PauseId, WireError> {
    read(id, field)
}

/// Encodes all flags into one message.
pub fn encode_flags(flags: &Flags) -> Bytes {
    pb::Flags::from(flags).encode_to_vec().into()
}

// Any text within the limits is accepted here. The whole order is checked later.
message!(PauseScope = Scope { job, slice, host, path, methods });
message!(Pause = Pause { id, order; phase = releasing_over_ms });
numbered!(AtEnd = AtEnd { GoOn, Fail });
message!(
    PauseOrder = PauseOrder { scope, why, at_end; lasts = lasts_ms, release_over = release_over_ms }
        checked as "pause"
);
nested!(Flags = Flags);

/// The time of a release, if the pause is in one.
impl Field<Option<u64>> for PausePhase {
    fn to_wire(&self) -> Option<u64> {
        match self {
            Self::Holding => None,
            Self::Releasing { over } => Some(millis(*over)),
        }
    }

    fn from_wire(over: Option<u64>) -> Result<Self, WireError> {
        let over = over.map(Duration::from_millis);
        Ok(over.map_or(Self::Holding, |over| Self::Releasing { over }))
    }
}

impl Field<pb::Flags> for Flags {
    fn to_wire(&self) -> pb::Flags {
        let pauses = self.pauses.values().map(pb::Pause::from).collect();
        pb::Flags { version: self.version.to_wire(), pauses }
    }

    fn from_wire(flags: pb::Flags) -> Result<Self, WireError> {
        let pauses: Vec<Pause> = read(flags.pauses, "pauses")?;
        check_pause_ids(pauses.iter().map(|pause| pause.id), "pauses")?;
        let pauses = pauses.into_iter().map(|pause| (pause.id, pause)).collect();
        Ok(Self { version: read(flags.version, "version")?, pauses })
    }
}

/// Checks the number of pauses, and that none is there twice.
fn check_pause_ids(ids: impl Iterator<Item = PauseId>, field: &str) -> Result<(), WireError> {
    let ids: Vec<PauseId> = ids.collect();
    if ids.len() > PAUSES_MAX {
        let problem = format!("has {} entries, and the limit is {PAUSES_MAX}", ids.len());
        return Err(WireError::new(field, problem));
    }
    match ids.windows(2).find(|pair| pair[0] >= pair[1]) {
        Some(pair) => Err(WireError::new(field, format!("{} is out of order", pair[1]))),
        None => Ok(()),
    }
}

/// Writes the pause report of a proxy. `None` means that the proxy stops.
pub fn pause_report_message(proxy: CallerId, report: Option<&PauseReport>) -> pb::Standing {
    let count = |(pause, count): (&PauseId, &PauseCounts)| pb::PauseCount {
        pause: pause.0,
        in_flight: count.in_flight,
        held: count.held,
    };
    let counts = report.map(|report| report.counts.iter().map(count).collect());
    pb::Standing {
        proxy: proxy.0,
        version: report.map(|report| report.version.into()),
        counts: counts.unwrap_or_default(),
        leaves: report.is_none(),
        ..pb::Standing::default()
    }
}

/// Reads the pause report of a proxy. `None` means that the proxy stops.
pub fn pause_report(report: pb::Standing) -> Result<(CallerId, Option<PauseReport>), WireError> {
    let proxy = CallerId(report.proxy);
    if report.leaves {
        return Ok((proxy, None));
    }
    check_pause_ids(report.counts.iter().map(|count| PauseId(count.pause)), "counts")?;
    let count = |count: pb::PauseCount| {
        let pb::PauseCount { pause, in_flight, held } = count;
        Ok((pause_id(pause, "counts")?, PauseCounts { in_flight, held }))
    };
    let counts: Result<BTreeMap<_, _>, WireError> = report.counts.into_iter().map(count).collect();
    let version = read(report.version, "version")?;
    Ok((proxy, Some(PauseReport { version, counts: counts? })))
}
