//! The requests that have changed a key lately, so that a repeated one takes effect only once.
//!
//! They are a part of the key's state, and so one commit saves a change together with its id.
//!
//! A `Keyed<T>` value that has any is stored in format 2: the CBOR tag 0x6d616e32 around the array
//! `[2, requests, value]`. Both are byte strings with a length of four bytes. `value` has the bytes
//! of format 1, or none after a deletion. Each request has the digests of its id and its content
//! (16 bytes each), the time at which it is forgotten (8), the length of its result (4), and that
//! result. Numbers are big-endian. A value without requests stays in format 1.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _};

use crate::model::wall_time::WallTime;

/// Proxies and clients repeat a request within a minute or two, even after the death of a host.
pub const REMEMBER_MIN: Duration = Duration::from_secs(300);
/// Each save writes all of a key's requests, so their number and their results are bounded.
pub const REQUESTS_MAX: usize = 10_000;
/// See [`REQUESTS_MAX`].
pub const RESULTS_MAX_BYTES: usize = 1 << 20;

/// The tag, the head of an array of three, and the format's number.
const PREFIX: &[u8] = b"\xdaman2\x83\x02";
/// The head of a byte string with a length of four bytes.
const LONG_BYTES: u8 = 0x5a;

/// The recent requests of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RememberedRequests(Vec<Remembered>);

/// What tells a request from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestDigest {
    /// The digest of its id.
    pub id: [u8; 16],
    /// The digest of its caller, method, path and body.
    pub content: [u8; 16],
}

/// Why a request must not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestRefusal {
    /// Its id is that of another request, whose result it must not see.
    IdReused,
    /// Its id could not be remembered. Forgetting an older one would let that run twice.
    Full,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Remembered {
    digest: RequestDigest,
    forget_at: WallTime,
    result: Box<[u8]>,
}

impl RememberedRequests {
    /// Takes a state apart into its requests and its value, which is empty after a deletion.
    /// Returns `None` if it is damaged.
    pub fn split(state: &[u8]) -> Option<(Self, &[u8])> {
        let Some(mut rest) = state.strip_prefix(PREFIX) else {
            return Some((Self::default(), state));
        };
        let mut byte_string = || {
            rest = rest.strip_prefix(&[LONG_BYTES])?;
            take_sized(&mut rest)
        };
        let (mut records, value) = (byte_string()?, byte_string()?);

        let mut requests = Vec::new();
        while !records.is_empty() {
            let mut half = || records.split_off(..16)?.try_into().ok();
            let digest = RequestDigest { id: half()?, content: half()? };
            let forget_at = WallTime::from_millis(records.try_get_u64().ok()?);
            let result = take_sized(&mut records)?.into();
            requests.push(Remembered { digest, forget_at, result });
        }
        rest.is_empty().then_some((Self(requests), value))
    }

    /// Makes the state that [`Self::split`] takes apart.
    pub fn join(&self, value: Vec<u8>) -> Vec<u8> {
        if self.is_empty() {
            return value;
        }
        let mut records = Vec::new();
        for Remembered { digest, forget_at, result } in &self.0 {
            records.put_slice(&digest.id);
            records.put_slice(&digest.content);
            records.put_u64(forget_at.as_millis());
            put_sized(&mut records, result);
        }

        let mut state = PREFIX.to_vec();
        for part in [records, value] {
            state.put_u8(LONG_BYTES);
            put_sized(&mut state, &part);
        }
        state
    }

    /// Counts the requests.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if there is no request.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the result of a request that has run before, or `None` if it may run now.
    pub fn result_of(
        &self,
        now: WallTime,
        request: RequestDigest,
    ) -> Result<Option<&[u8]>, RequestRefusal> {
        let (mut count, mut bytes) = (0, 0);
        for known in self.0.iter().filter(|it| it.forget_at > now) {
            if known.digest.id == request.id {
                let result = (known.digest == request).then_some(&*known.result);
                return result.map(Some).ok_or(RequestRefusal::IdReused);
            }
            count += 1;
            bytes += known.result.len();
        }
        let has_room = count < REQUESTS_MAX && bytes < RESULTS_MAX_BYTES;
        if has_room { Ok(None) } else { Err(RequestRefusal::Full) }
    }

    /// Records a request that has just run.
    pub fn remember(&mut self, digest: RequestDigest, result: Box<[u8]>, forget_at: WallTime) {
        self.0.push(Remembered { digest, forget_at, result });
    }

    /// Drops the requests whose time is over.
    pub fn forget_old(&mut self, now: WallTime) {
        self.0.retain(|it| it.forget_at > now);
    }

    /// Returns the time from which all requests can be dropped.
    pub fn all_forgotten_at(&self) -> Option<WallTime> {
        self.0.iter().map(|it| it.forget_at).max()
    }
}

fn take_sized<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = bytes.try_get_u32().ok()?;
    bytes.split_off(..length as usize)
}

fn put_sized(buffer: &mut Vec<u8>, bytes: &[u8]) {
    buffer.put_u32(bytes.len().try_into().expect("states and results are far below 4 GiB"));
    buffer.put_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(id: u128, content: u8) -> RequestDigest {
        RequestDigest { id: id.to_be_bytes(), content: [content; 16] }
    }

    fn at(millis: u64) -> WallTime {
        WallTime::from_millis(millis)
    }

    #[test]
    fn only_the_same_request_gets_a_result_and_only_until_it_is_forgotten() {
        let mut requests = RememberedRequests::default();
        requests.remember(request(1, 1), [7].into(), at(100));
        assert_eq!(requests.result_of(at(99), request(1, 1)), Ok(Some(&[7][..])));
        assert_eq!(requests.result_of(at(99), request(1, 2)), Err(RequestRefusal::IdReused));
        assert_eq!(requests.result_of(at(99), request(2, 1)), Ok(None));
        assert_eq!(requests.result_of(at(100), request(1, 2)), Ok(None));
    }

    #[test]
    fn a_full_list_refuses_new_ids_and_still_knows_the_old_ones() {
        for (count, result_bytes) in [(REQUESTS_MAX, 0), (2, RESULTS_MAX_BYTES / 2)] {
            let mut requests = RememberedRequests::default();
            for id in 1..=count as u64 {
                requests.remember(request(id.into(), 0), vec![0; result_bytes].into(), at(id));
            }
            assert_eq!(requests.result_of(at(0), request(0, 0)), Err(RequestRefusal::Full));
            assert!(matches!(requests.result_of(at(0), request(1, 0)), Ok(Some(_))));
            assert_eq!(requests.result_of(at(1), request(0, 0)), Ok(None));
        }
    }

    /// Never change these bytes: every later version has to open them.
    #[test]
    fn format_2_opens_and_no_part_of_it_does() {
        let state = [
            &b"\xda\x6d\x61\x6e\x32\x83\x02\x5a\0\0\0\x2d"[..],
            &1_u128.to_be_bytes(),
            &[9; 16],
            b"\0\0\0\0\0\0\x01\0\0\0\0\x01\xf5",
            b"\x5a\0\0\0\x01\x07",
        ]
        .concat();
        let (requests, value) = RememberedRequests::split(&state).unwrap();
        assert_eq!((value, requests.all_forgotten_at()), (&[7][..], Some(at(256))));
        assert_eq!(requests.result_of(at(0), request(1, 9)), Ok(Some(&[0xf5][..])));
        assert_eq!(requests.join(value.to_vec()), state);

        for length in PREFIX.len()..state.len() {
            assert_eq!(RememberedRequests::split(&state[..length]), None);
        }
    }
}
