//! An assignment in the autosharding protocol (gRFC A119).
//!
//! Its clients compare the bytes of a header with the borders of slices, and hash nothing. So the
//! borders are slice keys as text: sixteen hex digits in lower case sort like the numbers.

use std::collections::BTreeMap;

use bytes::Bytes;
use mandoline_core::model::assignment::{Assignment, Replica, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::SessionId;
use prost::Message;

use crate::external::autosharding as pb;

/// The slices or endpoints in one chunk. That is some 50 KB, far below the 4 MiB that clients take
/// by default.
const ITEMS_PER_CHUNK: usize = 1_000;
/// The start of 2020, in seconds since 1970.
const EPOCH_SECONDS: u64 = 1_577_836_800;

/// Returns a generation as one growing number: 31 bits for the incarnation in seconds since 2020,
/// and 32 for the number. Returns `None` if one of them does not fit.
pub fn packed_generation(Generation { incarnation, number }: Generation) -> Option<i64> {
    let seconds = i32::try_from((incarnation / 1_000).saturating_sub(EPOCH_SECONDS)).ok()?;
    Some(i64::from(seconds) << 32 | i64::from(u32::try_from(number).ok()?))
}

/// Encodes an assignment as chunks: first the endpoints, then the slices.
pub fn encode_chunks(assignment: &Assignment) -> Vec<Bytes> {
    // The sessions of a task that reloads are one endpoint.
    let mut endpoints = Vec::new();
    let mut by_address = BTreeMap::new();
    let mut indices = BTreeMap::new();
    for (session, task) in &assignment.tasks {
        let next = by_address.len() as i32;
        let index = by_address.entry(&task.info.address).or_insert_with(|| {
            endpoints.push(pb::EndpointState { endpoint: task.info.address.to_string() });
            next
        });
        indices.insert(*session, *index);
    }
    let slices = assignment.slices.iter().map(|(slice, to)| slice_assignment(slice, to, &indices));
    let endpoints = chunks(endpoints.into_iter())
        .map(|endpoints| pb::AssignmentChunk { endpoints, ..Default::default() });
    let slices = chunks(slices)
        .map(|slice_assignments| pb::AssignmentChunk { slice_assignments, ..Default::default() });
    endpoints.chain(slices).map(|chunk| chunk.encode_to_vec().into()).collect()
}

fn chunks<T>(mut items: impl Iterator<Item = T>) -> impl Iterator<Item = Vec<T>> {
    std::iter::from_fn(move || {
        let chunk: Vec<T> = items.by_ref().take(ITEMS_PER_CHUNK).collect();
        (!chunk.is_empty()).then_some(chunk)
    })
}

fn slice_assignment(
    slice: Slice,
    assigned: &SliceAssignment,
    indices: &BTreeMap<SessionId, i32>,
) -> pb::SliceAssignment {
    let text = |key: SliceKey| Bytes::from(key.to_string());
    // The slices must cover all texts, not only slice keys. Otherwise clients report a gap.
    let start_key = if slice.first() == SliceKey::MIN { Bytes::new() } else { text(slice.first()) };
    let endpoint = |replica: &Replica| {
        Some(pb::PerSliceEndpointState { endpoint_index: *indices.get(&replica.session)? })
    };
    pb::SliceAssignment {
        slice: Some(pb::Slice { start_key, end_key: slice.last().next().map(text) }),
        endpoints: assigned.replicas.as_slice().iter().filter_map(endpoint).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_generations_grow_as_generations_do() {
        let founded = 1_798_261_695_343;
        let packed = |incarnation, number| packed_generation(Generation { incarnation, number });
        assert_eq!(packed(founded, 7), Some((1_798_261_695 - 1_577_836_800) << 32 | 7));
        let growing = [(1, 1), (1, 9), (founded, 1), (founded, 0xffff_ffff), (founded + 1_000, 1)];
        let growing = growing.map(|(incarnation, number)| packed(incarnation, number).unwrap());
        assert!(growing[0] > 0 && growing.is_sorted_by(|a, b| a < b), "{growing:?}");
        assert_eq!((packed(founded, 1 << 32), packed(u64::MAX, 1)), (None, None));
    }

    #[test]
    fn the_slices_cover_all_texts_without_a_gap() {
        let mut assignment = Assignment::new("kv".parse().unwrap(), Generation::ZERO);
        (1..2_500).for_each(|nth| assignment.slices.split(SliceKey(nth * 0x0007_0000_0000_00ab)));
        let chunks = encode_chunks(&assignment);
        assert_eq!(chunks.len(), 3);
        let decoded = chunks.into_iter().map(|chunk| pb::AssignmentChunk::decode(chunk).unwrap());
        let mut next = Some(Bytes::new());
        for assigned in decoded.flat_map(|chunk| chunk.slice_assignments) {
            let pb::Slice { start_key, end_key } = assigned.slice.unwrap();
            assert!(end_key.as_ref().is_none_or(|end| end.len() == 16 && *end > start_key));
            assert_eq!(std::mem::replace(&mut next, end_key), Some(start_key));
        }
        assert_eq!(next, None);
    }
}
