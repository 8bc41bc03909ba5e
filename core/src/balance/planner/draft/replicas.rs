//! The holders of each part, and the parts of each holder.

use crate::balance::planner::ids::{HolderId, PartId};

/// The replicas of all parts.
pub(crate) struct PartReplicas {
    owners: Vec<Owners>,
    /// The holders of the few parts that have several.
    groups: Vec<Vec<HolderId>>,
    /// The parts of each holder, if a phase asked for them.
    lists: Vec<Option<Vec<PartId>>>,
    /// The holders that got or lost a part since their list was made. Such a list may be out of
    /// order, and name parts that have left.
    changed: Vec<bool>,
}

/// The holders of a part. Nearly every part has one, which needs no allocation.
#[derive(Clone, Copy)]
enum Owners {
    Nobody,
    One(HolderId),
    /// An index in `groups`.
    Group(u32),
}

impl Owners {
    fn holders<'a>(&'a self, groups: &'a [Vec<HolderId>]) -> &'a [HolderId] {
        match self {
            Self::Nobody => &[],
            Self::One(holder) => std::slice::from_ref(holder),
            Self::Group(index) => &groups[*index as usize],
        }
    }
}

impl PartReplicas {
    /// Makes room for a number of parts and holders.
    pub(super) fn new(parts: usize, holders: usize) -> Self {
        let lists = vec![None; holders];
        let changed = vec![false; holders];
        Self { owners: Vec::with_capacity(parts), groups: Vec::new(), lists, changed }
    }

    /// Returns the holders of a part.
    pub(crate) fn of(&self, part: PartId) -> &[HolderId] {
        self.owners[part.index()].holders(&self.groups)
    }

    /// Returns true if a holder holds a part.
    pub(crate) fn has(&self, part: PartId, holder: HolderId) -> bool {
        self.of(part).contains(&holder)
    }

    /// Divides an amount among the holders of a part.
    #[inline]
    pub(super) fn share(&self, part: PartId, amount: u64) -> u64 {
        // Saves a read from memory in most jobs.
        if self.groups.is_empty() {
            return amount;
        }
        match self.of(part).len() {
            0 | 1 => amount,
            holders => amount / holders as u64,
        }
    }

    /// Returns the parts of a holder.
    pub(crate) fn parts_of(&mut self, holder: HolderId) -> Vec<PartId> {
        if self.lists[holder.index()].is_none() {
            self.list_parts(|other| other == holder);
        }
        let mut list = self.lists[holder.index()].take().unwrap_or_default();
        if std::mem::take(&mut self.changed[holder.index()]) {
            list.sort_unstable();
            list.dedup();
            list.retain(|part| self.has(*part, holder));
        }
        self.lists[holder.index()] = Some(list.clone());
        list
    }

    /// Lists the parts of several holders in one pass, before a phase asks for them one by one.
    pub(crate) fn list_parts(&mut self, wanted: impl Fn(HolderId) -> bool) {
        let unknown: Vec<bool> = (0..)
            .map(HolderId::at)
            .zip(&self.lists)
            .map(|(holder, list)| wanted(holder) && list.is_none())
            .collect();
        if !unknown.contains(&true) {
            return;
        }
        let mean = self.owners.len() / self.lists.len().max(1);
        for (list, _) in self.lists.iter_mut().zip(&unknown).filter(|(_, unknown)| **unknown) {
            *list = Some(Vec::with_capacity(mean));
        }
        for (part, owners) in self.owners.iter().enumerate() {
            for holder in owners.holders(&self.groups) {
                if unknown[holder.index()]
                    && let Some(list) = &mut self.lists[holder.index()]
                {
                    list.push(PartId::at(part));
                }
            }
        }
    }

    /// Appends a part with one holder.
    pub(super) fn push_one(&mut self, holder: HolderId) {
        self.owners.push(Owners::One(holder));
    }

    /// Appends a part.
    pub(super) fn push(&mut self, holders: Vec<HolderId>) {
        let part = PartId::at(self.owners.len());
        self.add_to_lists(part, &holders);
        let owners = self.store_owners(holders);
        self.owners.push(owners);
    }

    /// Replaces the holders of a part.
    pub(super) fn set(&mut self, part: PartId, holders: Vec<HolderId>) {
        self.of(part).to_vec().iter().for_each(|old| self.changed[old.index()] = true);
        self.add_to_lists(part, &holders);
        self.owners[part.index()] = self.store_owners(holders);
    }

    /// Replaces one holder of a part.
    pub(super) fn replace(&mut self, part: PartId, from: HolderId, to: HolderId) {
        self.changed[from.index()] = true;
        self.add_to_lists(part, &[to]);
        match &mut self.owners[part.index()] {
            Owners::Group(index) => {
                let group = &mut self.groups[*index as usize];
                let position = group.iter().position(|holder| *holder == from);
                group[position.expect("the giver of a part holds it")] = to;
            }
            owners => *owners = Owners::One(to),
        }
    }

    /// Adds a part to the lists of its new holders.
    fn add_to_lists(&mut self, part: PartId, holders: &[HolderId]) {
        for holder in holders {
            if let Some(list) = &mut self.lists[holder.index()] {
                list.push(part);
                self.changed[holder.index()] = true;
            }
        }
    }

    fn store_owners(&mut self, holders: Vec<HolderId>) -> Owners {
        match holders[..] {
            [] => Owners::Nobody,
            [one] => Owners::One(one),
            _ => {
                self.groups.push(holders);
                Owners::Group((self.groups.len() - 1) as u32)
            }
        }
    }
}
