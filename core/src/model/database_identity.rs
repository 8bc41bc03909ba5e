//! Tells a job's database from its copies.
//!
//! The store's id is a row, so each dump and each former primary has it too. Both lack the latest
//! saves, so a task that used one would serve old state.

/// What PostgreSQL knows about a database apart from its rows. A number that the server's provider
/// hides is `None`, and is not compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatabaseIdentity {
    /// The server's system identifier. Physical replicas share it, and a restored dump has another.
    pub system: Option<u64>,
    /// The OID of the database within its server.
    pub oid: u64,
    /// The timeline, which rises whenever a replica is promoted.
    pub timeline: Option<u64>,
}

/// Why a database is not the one that a job has recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WrongDatabase {
    /// It is another database.
    #[error("is not the one that the job has used, but a copy or another one")]
    Other,
    /// A replica has taken its place.
    #[error("is a former primary, with timeline {found} in place of {recorded}")]
    FormerPrimary {
        /// Its timeline.
        found: u64,
        /// The highest timeline that the job has seen.
        recorded: u64,
    },
}

impl DatabaseIdentity {
    /// Checks that this is the recorded database, or a replica that has taken its place.
    pub fn check(self, recorded: Self) -> Result<(), WrongDatabase> {
        let is_other_system = self.system.zip(recorded.system).is_some_and(|(a, b)| a != b);
        if is_other_system || self.oid != recorded.oid {
            return Err(WrongDatabase::Other);
        }
        match self.timeline.zip(recorded.timeline) {
            Some((found, recorded)) if found < recorded => {
                Err(WrongDatabase::FormerPrimary { found, recorded })
            }
            _ => Ok(()),
        }
    }

    /// Returns the record that follows from seeing this database, if that is a change.
    pub fn update(self, recorded: Option<Self>) -> Option<Self> {
        let Some(recorded) = recorded else { return Some(self) };
        self.check(recorded).ok()?;
        let system = recorded.system.or(self.system);
        let updated = Self { system, timeline: recorded.timeline.max(self.timeline), ..recorded };
        (updated != recorded).then_some(updated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity((system, oid, timeline): (u64, u64, u64)) -> DatabaseIdentity {
        let known = |number| (number != 0).then_some(number);
        DatabaseIdentity { system: known(system), oid, timeline: known(timeline) }
    }

    #[test]
    fn only_the_same_database_or_its_successor_passes() {
        let recorded = identity((7, 5, 2));
        let former = Err(WrongDatabase::FormerPrimary { found: 1, recorded: 2 });
        for (found, verdict, update) in [
            ((7, 5, 2), Ok(()), None),
            ((7, 5, 3), Ok(()), Some((7, 5, 3))),
            ((7, 5, 1), former, None),
            ((8, 5, 3), Err(WrongDatabase::Other), None),
            ((7, 6, 3), Err(WrongDatabase::Other), None),
            ((0, 5, 0), Ok(()), None),
            ((0, 5, 3), Ok(()), Some((7, 5, 3))),
        ] {
            assert_eq!(identity(found).check(recorded), verdict, "{found:?}");
            assert_eq!(identity(found).update(Some(recorded)), update.map(identity), "{found:?}");
        }
        assert_eq!(recorded.update(None), Some(recorded));
        assert_eq!(recorded.update(Some(identity((0, 5, 0)))), Some(recorded));
    }
}
