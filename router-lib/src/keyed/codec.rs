//! Values as CBOR. The user's implementations of serde run here, so they may fail or panic.

use std::any::type_name;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use ciborium::{de, ser};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::key_engine::STATE_MAX_BYTES;

/// Serialises a value. The error is for operators.
pub(super) fn encode<T: Serialize>(value: &T) -> Result<Bytes, String> {
    let mut buffer = LimitedBuffer(Vec::new());
    let cause = match catch_panic(|| ciborium::into_writer(value, &mut buffer)) {
        // Without spare capacity, because the engine limits its memory by the length.
        Some(Ok(())) => return Ok(buffer.0.into_boxed_slice().into()),
        Some(Err(ser::Error::Io(_))) => format!("it is over {} MiB", STATE_MAX_BYTES >> 20),
        Some(Err(ser::Error::Value(why))) => why,
        None => "its Serialize panicked".to_owned(),
    };
    let name = type_name::<T>();
    Err(format!("a value of {name} cannot be serialised ({cause}): change or remove the value"))
}

/// Reads a value that another version of the program may have written.
pub(super) fn decode<T: DeserializeOwned>(mut bytes: &[u8]) -> Result<T, String> {
    let cause = match catch_panic(|| ciborium::from_reader(&mut bytes)) {
        Some(Ok(value)) if bytes.is_empty() => return Ok(value),
        Some(Ok(_)) => "a part of it would be left over".to_owned(),
        Some(Err(de::Error::Semantic(_, why))) => why,
        Some(Err(de::Error::Io(_) | de::Error::Syntax(_))) => "it is not CBOR".to_owned(),
        Some(Err(de::Error::RecursionLimitExceeded)) => "it is nested too deeply".to_owned(),
        None => "its Deserialize panicked".to_owned(),
    };
    Err(format!(
        "this version cannot read a value as {} ({cause}): roll back, or let the type accept the old form, such as with #[serde(default)]",
        type_name::<T>()
    ))
}

/// Runs the user's code, and returns `None` if it panics. The panic hook has printed the message.
pub(super) fn catch_panic<R>(call: impl FnOnce() -> R) -> Option<R> {
    catch_unwind(AssertUnwindSafe(call)).ok()
}

/// A buffer that fails at the size limit, so that a huge value is never copied whole.
struct LimitedBuffer(Vec<u8>);

impl io::Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.len() > STATE_MAX_BYTES - self.0.len() {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nan_is_read_back() {
        assert!(decode::<f64>(&encode(&f64::NAN).unwrap()).unwrap().is_nan());
    }

    #[test]
    fn the_largest_value_fills_the_limit_exactly() {
        // The head of a long text takes five bytes.
        let largest = "x".repeat(STATE_MAX_BYTES - 5);
        assert_eq!(encode(&largest).unwrap().len(), STATE_MAX_BYTES);
        assert!(encode(&(largest + "x")).unwrap_err().contains("over 16 MiB"));
    }

    #[test]
    fn bytes_that_are_not_exactly_one_value_are_refused() {
        for (bytes, cause) in [
            (Bytes::new(), "not CBOR"),
            (encode(&(1, 2, 3)).unwrap(), "left over"),
            (encode(&"text").unwrap(), "invalid type"),
        ] {
            let error = decode::<(u8, u8)>(&bytes).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
