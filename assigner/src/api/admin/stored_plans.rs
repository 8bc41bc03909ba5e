//! Plans that an operator has seen and may apply. Only the leader that made a plan knows it.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mandoline_core::leader::saved_plan::SavedPlan;
use mandoline_plumbing::lock::lock;
use tokio::time::Instant;

/// The most plans to keep. The oldest goes first.
const PLANS_MAX: usize = 16;
/// How long a plan is kept. The load has usually changed by then.
const PLAN_LIFETIME: Duration = Duration::from_secs(3_600);

/// The newest plans, each with its id.
#[derive(Debug, Default)]
pub(super) struct StoredPlans(Mutex<VecDeque<StoredPlan>>);

#[derive(Debug)]
struct StoredPlan {
    id: String,
    stored_at: Instant,
    plan: SavedPlan,
}

impl StoredPlans {
    /// Stores a plan, and returns its id.
    pub(super) fn add(&self, plan: SavedPlan) -> String {
        let mut plans = self.lock();
        let id = format!("{:08x}", RandomState::new().hash_one(plans.len()) >> 32);
        if plans.len() == PLANS_MAX {
            plans.pop_front();
        }
        plans.push_back(StoredPlan { id: id.clone(), stored_at: Instant::now(), plan });
        id
    }

    /// Returns a plan and its age.
    pub(super) fn get(&self, id: &str) -> Option<(SavedPlan, Duration)> {
        let mut plans = self.lock();
        plans.retain(|entry| entry.stored_at.elapsed() < PLAN_LIFETIME);
        let entry = plans.iter().find(|entry| entry.id == id)?;
        Some((entry.plan.clone(), entry.stored_at.elapsed()))
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<StoredPlan>> {
        lock(&self.0)
    }
}
