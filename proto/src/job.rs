//! Job specs. A stored spec may be from before a field existed. The absent field then keeps its
//! meaning from that time.

use std::time::Duration;

use mandoline_core::model::load::Load;
use mandoline_core::model::spec::{
    BalanceBy, Band, BandOf, Consistency, Home, JobSpec, MaxUnavailable, Metric, Ratio,
    ReplicaBounds, Spill,
};

use crate::error::{WireError, need};
use crate::field::{Field, message, millis, nested, numbered, read};
use crate::pb;
use crate::pb::unavailable::Of;

// The meaning of absent fields. They equal the current defaults, but stay when those change: logs
// keep their meaning.
const FILL_RATE: u32 = 1_000_000;
const LEASE_MS: u64 = 5_000;
const PREPARE_WITHIN_MS: u64 = 10_000;
const GRACE_MS: u64 = 0;
const BRAKE: u32 = 500_000;
const MAX_UNAVAILABLE: MaxUnavailable = MaxUnavailable::Tasks(1);
const CONFINE_AFTER: u32 = 3;

/// Returns the value to write. It is `None` if an absent field means the same, so that logs keep
/// their bytes from before the field existed.
fn unless<V: PartialEq>(absent: V, value: V) -> Option<V> {
    Some(value).filter(|value| *value != absent)
}

impl Field<pb::JobSpec> for JobSpec {
    fn to_wire(&self) -> pb::JobSpec {
        pb::JobSpec {
            name: self.name.to_string(),
            // Written for a fixed band, too: a node without support for fixed bands uses the next
            // best.
            band: self.band.ratio().millionths(),
            band_of: pb::BandOf::from(self.band).into(),
            churn_budget: self.churn_budget.millionths(),
            fill_rate: unless(FILL_RATE, self.fill_rate.millionths()),
            max_load_hint: self.max_load_hint.map(Load::milli),
            reservation: self.reservation.millionths(),
            replicas_min: self.replicas.min,
            replicas_max: self.replicas.max,
            spread: self.spread.clone().unwrap_or_default(),
            homes: self.homes.to_wire(),
            metrics: self.metrics.to_wire(),
            spill: self.spill.map(|spill| pb::Spill { cap: spill.cap.millionths() }),
            consistency: self.consistency.to_wire(),
            lease_ms: unless(LEASE_MS, millis(self.lease)),
            resume_within_ms: self.resume_within.map(millis),
            prepare_within_ms: unless(PREPARE_WITHIN_MS, millis(self.prepare_within)),
            grace_ms: unless(GRACE_MS, millis(self.grace)),
            return_slices: self.return_slices,
            local_disks: self.local_disks,
            balance_by_counts: self.balance_by == BalanceBy::Counts,
            brake: unless(BRAKE, self.brake.millionths()),
            max_unavailable: unless(MAX_UNAVAILABLE, self.max_unavailable).to_wire(),
            confine_after: unless(CONFINE_AFTER, self.confine_after),
            heartbeat_ms: millis(self.heartbeat),
            report_every_ms: millis(self.report_every),
            balance_every_ms: millis(self.balance_every),
        }
    }

    fn from_wire(spec: pb::JobSpec) -> Result<Self, WireError> {
        let ratio = Ratio::from_millionths;
        let span = Duration::from_millis;
        let spec = Self {
            name: read(spec.name, "name")?,
            band: band(ratio(spec.band), spec.band_of)?,
            churn_budget: ratio(spec.churn_budget),
            fill_rate: ratio(spec.fill_rate.unwrap_or(FILL_RATE)),
            max_load_hint: spec.max_load_hint.map(Load::from_milli),
            reservation: ratio(spec.reservation),
            replicas: ReplicaBounds { min: spec.replicas_min, max: spec.replicas_max },
            spread: (!spec.spread.is_empty()).then_some(spec.spread),
            homes: read(spec.homes, "homes")?,
            metrics: read(spec.metrics, "metrics")?,
            spill: spec.spill.map(|spill| Spill { cap: ratio(spill.cap) }),
            consistency: read(spec.consistency, "consistency")?,
            lease: span(spec.lease_ms.unwrap_or(LEASE_MS)),
            resume_within: spec.resume_within_ms.map(span),
            prepare_within: span(spec.prepare_within_ms.unwrap_or(PREPARE_WITHIN_MS)),
            grace: span(spec.grace_ms.unwrap_or(GRACE_MS)),
            return_slices: spec.return_slices,
            local_disks: spec.local_disks,
            balance_by: if spec.balance_by_counts { BalanceBy::Counts } else { BalanceBy::Answers },
            brake: ratio(spec.brake.unwrap_or(BRAKE)),
            max_unavailable: read::<Option<_>, _>(spec.max_unavailable, "max_unavailable")?
                .unwrap_or(MAX_UNAVAILABLE),
            confine_after: spec.confine_after.unwrap_or(CONFINE_AFTER),
            heartbeat: span(spec.heartbeat_ms),
            report_every: span(spec.report_every_ms),
            balance_every: span(spec.balance_every_ms),
        };
        spec.check().map_err(|error| WireError::new("spec", error))?;
        Ok(spec)
    }
}

impl From<Band> for pb::BandOf {
    fn from(band: Band) -> Self {
        match band {
            Band::Adaptive(_) => Self::Unspecified,
            Band::Fixed { of: BandOf::Mean, .. } => Self::Mean,
            Band::Fixed { of: BandOf::Hint, .. } => Self::Hint,
        }
    }
}

fn band(ratio: Ratio, of: i32) -> Result<Band, WireError> {
    let unknown = |_| WireError::new("band_of", "is unknown to this version");
    Ok(match pb::BandOf::try_from(of).map_err(unknown)? {
        pb::BandOf::Unspecified => Band::Adaptive(ratio),
        pb::BandOf::Mean => Band::Fixed { ratio, of: BandOf::Mean },
        pb::BandOf::Hint => Band::Fixed { ratio, of: BandOf::Hint },
    })
}

numbered!(Consistency = Consistency { Affinity, Exclusive });
message!(Home = Home { slice, region });
message!(Metric = Metric { name, band });
nested!(JobSpec = JobSpec, MaxUnavailable = Unavailable);

impl Field<pb::Unavailable> for MaxUnavailable {
    fn to_wire(&self) -> pb::Unavailable {
        let of = match self {
            Self::Tasks(count) => Of::Tasks(*count),
            Self::Share(share) => Of::Share(share.millionths()),
        };
        pb::Unavailable { of: Some(of) }
    }

    fn from_wire(unavailable: pb::Unavailable) -> Result<Self, WireError> {
        Ok(match need(unavailable.of, "of")? {
            Of::Tasks(count) => Self::Tasks(count),
            Of::Share(share) => Self::Share(Ratio::from_millionths(share)),
        })
    }
}
