//! The texts of hot keys. A task counts keys only by their hash, but people want to read them.
//!
//! One request in seventeen stores its key's text in a table, in a slot chosen by the hash. A hot
//! key comes often, so mostly its text is the last one there. Nothing waits and nothing allocates:
//! while the table is being read, new texts are dropped.

use std::cell::Cell;
use std::sync::Mutex;

use mandoline_core::model::key_hash::{KeyText, SliceKey, TEXT_MAX};
use mandoline_plumbing::lock::lock;

/// The slots of the table: four for each key of a report, so that few hot keys collide. 80 KB.
const SLOTS: usize = 1_024;
/// One request in this many stores its key's text. A prime, so that clients that repeat the same
/// few keys in turn hide none of them.
const EVERY: u32 = 17;

/// The texts of recently requested keys. The table is empty before the first text, since many
/// callers have none.
#[derive(Default)]
pub(crate) struct KeyTexts(Mutex<Box<[KeyTextSlot]>>);

#[derive(Clone, Copy)]
struct KeyTextSlot {
    key: SliceKey,
    length: usize,
    text: [u8; TEXT_MAX],
}

const FREE: KeyTextSlot = KeyTextSlot { key: SliceKey::MIN, length: 0, text: [0; TEXT_MAX] };

thread_local! {
    static COUNT: Cell<u32> = const { Cell::new(0) };
}

/// Returns true if this request stores its key's text.
#[inline]
pub(crate) fn is_due() -> bool {
    COUNT.with(|count| count.replace(count.get().wrapping_add(1))).is_multiple_of(EVERY)
}

impl KeyTexts {
    /// Stores the text of a key.
    #[cold]
    #[inline(never)]
    pub(crate) fn note(&self, key: SliceKey, text: &[u8]) {
        let Ok(mut slots) = self.0.try_lock() else { return };
        if slots.is_empty() {
            *slots = vec![FREE; SLOTS].into();
        }
        let slot = &mut slots[key.0 as usize % SLOTS];
        if slot.key != key || slot.length == 0 {
            let length = text.len().min(TEXT_MAX);
            slot.key = key;
            slot.length = length;
            slot.text[..length].copy_from_slice(&text[..length]);
        }
    }

    /// Returns the known texts of `keys`.
    pub(crate) fn of(&self, keys: impl Iterator<Item = SliceKey>) -> Vec<(SliceKey, KeyText)> {
        let slots = lock(&self.0);
        let known = |key: SliceKey| {
            let slot = slots.get(key.0 as usize % SLOTS)?;
            let is_known = slot.key == key && slot.length > 0;
            let text = KeyText::unless_drawn(&slot.text[..slot.length]).filter(|_| is_known)?;
            Some((key, text))
        };
        keys.filter_map(known).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_is_asked_for_often_is_known_by_its_text() {
        let names = KeyTexts::default();
        let key = |n: u32| if n.is_multiple_of(4) { "hot".to_owned() } else { format!("cold-{n}") };
        for n in 0..100_000 {
            let key = key(n / 3);
            if is_due() {
                names.note(SliceKey::of(key.as_bytes()), key.as_bytes());
            }
        }
        let hot = SliceKey::of(b"hot");
        let other = SliceKey(hot.0 ^ 1 << 40);
        assert_eq!(names.of([hot, other].into_iter()), [(hot, KeyText::new(b"hot"))]);
    }

    #[test]
    fn noting_allocates_nothing() {
        let names = KeyTexts::default();
        names.note(SliceKey(1), b"x");
        let note = || (0..1_000).for_each(|n| names.note(SliceKey(n), &[b'x'; 200]));
        assert_eq!(allocation_counter::measure(note).count_total, 0);
    }
}
