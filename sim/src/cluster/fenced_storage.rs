//! The storage of the tasks. It has a fence: for each range of keys the newest token, and it
//! refuses writes with older ones.
//!
//! The network delivers some writes very late. A new owner advances the fence before its first
//! read. After that, no write of an earlier owner gets through.

use mandoline_core::model::generation::Generation;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;

use crate::check::Observation;
use crate::cluster::environment::{Environment, ProcessInput};
use crate::cluster::event_counts::CountedEvent;
use crate::cluster::flaw::Flaw;
use crate::cluster::messages::Datagram;

/// Storage with a fence: the greatest token for each key.
#[derive(Debug)]
pub(crate) struct FencedStorage(SliceMap<Generation>);

impl Default for FencedStorage {
    fn default() -> Self {
        Self(SliceMap::uniform(Generation::ZERO))
    }
}

impl FencedStorage {
    /// Handles a datagram.
    pub(crate) fn handle(&mut self, env: &mut Environment, input: ProcessInput) {
        let ProcessInput::Datagram(from, datagram) = input else { return };
        match datagram {
            Datagram::Advance { slice, token } => {
                // With the flaw `NoAdvance`, the new owner reads without advancing the fence.
                if env.flaw != Some(Flaw::NoAdvance) {
                    if self.0.touching(slice).any(|(_, known)| *known > token) {
                        env.tally.count(CountedEvent::RefusedAdvances);
                        return;
                    }
                    self.0.set(slice, token);
                }
                env.check(&Observation::Read { slice, token });
                env.send_datagram(from, Datagram::Advanced { slice, token });
            }
            Datagram::Write { key, token } => {
                let (slice, known) = self.0.get(key);
                if *known > token {
                    env.tally.count(CountedEvent::RefusedWrites);
                    return;
                }
                // A write with a token above the known one raises the fence for its own key only.
                let (first, last) =
                    if *known < token { (key, key) } else { (slice.first(), slice.last()) };
                let slice = Slice::new(first, last).expect("a key is a slice");
                self.0.set(slice, token);
                env.tally.count(CountedEvent::Writes);
                env.check(&Observation::Wrote { key, token });
            }
            _ => {}
        }
    }
}
