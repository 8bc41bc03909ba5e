//! The holders of each part, and the parts of each holder.

/// The replicas of all parts.
///
/// Nearly every part has one holder, stored as a number in a list. The few parts with several holders keep them in
/// `groups`.
pub(crate) struct PartReplicas {
    owners: Vec<u32>,
    groups: Vec<Vec<u32>>,
    /// The parts of each holder, if a phase asked for them.
    lists: Vec<Option<Vec<u32>>>,
    /// The holders that got or lost a part since their list was made. Such a list may be out of order, and name
    /// parts that have left.
    changed: Vec<bool>,
}

impl PartReplicas {
    /// Makes room for a number of parts and holders.
    pub(super) fn new(parts: usize, holders: usize) -> Self {
        let (lists, changed) = (vec![None; holders], vec![false; holders]);
        Self { owners: Vec::with_capacity(parts), groups: Vec::new(), lists, changed }
    }

    /// Returns the holders of a part.
    pub(crate) fn of(&self, part: u32) -> &[u32] {
        match &self.owners[part as usize] {
            &NOBODY => &[],
            owner if owner & GROUP != 0 => &self.groups[(owner & !GROUP) as usize],
            owner => std::slice::from_ref(owner),
        }
    }

    /// Returns true if a holder holds a part.
    #[inline]
    pub(crate) fn has(&self, part: u32, holder: u32) -> bool {
        let owner = self.owners[part as usize];
        owner == holder || (owner & GROUP != 0 && self.of(part).contains(&holder))
    }

    /// Divides an amount among the holders of a part.
    #[inline]
    pub(super) fn share(&self, part: u32, amount: u64) -> u64 {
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
    pub(crate) fn parts_of(&mut self, holder: u32) -> Vec<u32> {
        if self.lists[holder as usize].is_none() {
            self.list_parts(|other| other == holder);
        }
        let mut list = self.lists[holder as usize].take().unwrap_or_default();
        if std::mem::take(&mut self.changed[holder as usize]) {
            list.sort_unstable();
            list.dedup();
            list.retain(|part| self.has(*part, holder));
        }
        self.lists[holder as usize] = Some(list.clone());
        list
    }

    /// Lists the parts of several holders in one pass, before a phase asks for them one by one.
    pub(crate) fn list_parts(&mut self, wanted: impl Fn(u32) -> bool) {
        let unknown: Vec<bool> =
            (0..).zip(&self.lists).map(|(holder, list)| wanted(holder) && list.is_none()).collect();
        if !unknown.contains(&true) {
            return;
        }
        let mean = self.owners.len() / self.lists.len().max(1);
        for (list, _) in self.lists.iter_mut().zip(&unknown).filter(|(_, unknown)| **unknown) {
            *list = Some(Vec::with_capacity(mean));
        }
        let mut add = |holder: u32, part: usize| {
            if unknown[holder as usize]
                && let Some(list) = &mut self.lists[holder as usize]
            {
                list.push(part as u32);
            }
        };
        for (part, owner) in self.owners.iter().enumerate() {
            if owner & GROUP == 0 {
                add(*owner, part);
            } else if *owner != NOBODY {
                self.groups[(owner & !GROUP) as usize].iter().for_each(|holder| add(*holder, part));
            }
        }
    }

    /// Appends a part with one holder.
    pub(super) fn push_one(&mut self, holder: u32) {
        self.owners.push(holder);
    }

    /// Appends a part.
    pub(super) fn push(&mut self, holders: Vec<u32>) {
        let part = self.owners.len() as u32;
        self.note(part, &holders);
        let owner = self.owner(holders);
        self.owners.push(owner);
    }

    /// Replaces the holders of a part.
    pub(super) fn set(&mut self, part: u32, holders: Vec<u32>) {
        self.of(part).to_vec().iter().for_each(|old| self.changed[*old as usize] = true);
        self.note(part, &holders);
        self.owners[part as usize] = self.owner(holders);
    }

    /// Replaces one holder of a part.
    pub(super) fn replace(&mut self, part: u32, from: u32, to: u32) {
        self.changed[from as usize] = true;
        self.note(part, &[to]);
        match &mut self.owners[part as usize] {
            owner if *owner & GROUP == 0 => *owner = to,
            owner => {
                let group = &mut self.groups[(*owner & !GROUP) as usize];
                let place = group.iter().position(|holder| *holder == from);
                group[place.expect("the giver of a part holds it")] = to;
            }
        }
    }

    /// Adds a part to the lists of its new holders.
    fn note(&mut self, part: u32, holders: &[u32]) {
        for holder in holders {
            if let Some(list) = &mut self.lists[*holder as usize] {
                list.push(part);
                self.changed[*holder as usize] = true;
            }
        }
    }

    fn owner(&mut self, holders: Vec<u32>) -> u32 {
        match holders[..] {
            [] => NOBODY,
            [one] => one,
            _ => {
                self.groups.push(holders);
                GROUP | (self.groups.len() - 1) as u32
            }
        }
    }
}

/// Marks a part without a holder.
const NOBODY: u32 = u32::MAX;
/// Marks a part with several holders. The other bits are its index in `groups`.
const GROUP: u32 = 1 << 31;
