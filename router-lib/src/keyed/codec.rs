//! Values as CBOR. The user's implementations of serde run here, so they may fail or panic.

use std::any::type_name;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use ciborium::{de, ser};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_test::Configure as _;

use crate::key_engine::STATE_MAX_BYTES;
use crate::keyed::cbor::{content, has_long_header};
use crate::keyed::fields::{RoundTrip, UnknownFields, is_struct};

/// Turns values into bytes and back. Its errors are for operators.
#[derive(Clone, Copy, Default)]
pub(super) struct Codec {
    /// Whether a value is read even if that loses fields.
    pub(super) may_drop_fields: bool,
}

/// The two forms that serde has for types such as `IpAddr`.
#[derive(Clone, Copy)]
enum Form {
    Compact,
    /// Only for values that cannot be read back otherwise. Below `flatten`, `tag` and `untagged`,
    /// serde writes the form that the format asks for, but always expects this one.
    Text,
}

impl Codec {
    /// Serialises a value with its unknown fields. Fails unless the result can be read back.
    pub(super) fn encode<T: Serialize + DeserializeOwned>(
        self,
        value: &T,
        unknown: &UnknownFields,
    ) -> Result<Box<[u8]>, String> {
        let name = type_name::<T>();
        let compact = write(value, Form::Compact).map_err(|cause| {
            format!("a value of {name} cannot be serialised ({cause}): change or remove the value")
        })?;
        self.finish::<T>(&compact, Form::Compact, unknown).or_else(|cause| {
            let text = write(value, Form::Text);
            text.and_then(|text| self.finish::<T>(&text, Form::Text, unknown)).map_err(|_| {
                format!("a value of {name} cannot be read back ({cause}): change it or its type")
            })
        })
    }

    /// Reads a value that another version of the program may have written.
    pub(super) fn decode<T: Serialize + DeserializeOwned>(
        self,
        bytes: &[u8],
    ) -> Result<(T, UnknownFields), String> {
        let name = type_name::<T>();
        let (value, form) = read_any_form(bytes).map_err(|cause| {
            format!(
                "this version cannot read a value as {name} ({cause}): roll back, or let the type accept the old form, such as with #[serde(default)]"
            )
        })?;
        match self.unknown_fields(bytes, &value, form) {
            Ok(unknown) => Ok((value, unknown)),
            Err(cause) => {
                discard(value);
                Err(format!(
                    "this version cannot read all of a value as {name} ({cause}): run a version that knows its fields, or call allow_dropped_fields on the map's builder"
                ))
            }
        }
    }

    /// Adds the unknown fields to a serialised value, and checks that it can be read back whole.
    fn finish<T: Serialize + DeserializeOwned>(
        self,
        known: &[u8],
        form: Form,
        unknown: &UnknownFields,
    ) -> Result<Box<[u8]>, String> {
        let bytes = unknown.add_to(known)?;
        if bytes.len() > STATE_MAX_BYTES {
            return Err(too_large());
        }
        let (copy, _) = read_any_form::<T>(&bytes)?;
        let rewritten = write(&copy, form);
        discard(copy);

        // The same type has written both, so the same length means the same fields.
        let rewritten = rewritten?;
        if rewritten.len() != known.len() && !self.may_drop_fields {
            let round_trip = RoundTrip { rewritten: &rewritten, rewrite: &rewriter::<T>(form) };
            round_trip.check_nothing_is_lost(known)?;
        }
        // Without spare capacity, because the engine limits its memory by the length.
        Ok(bytes.into())
    }

    /// Returns the fields to keep beside a value that was just read. Fails if others are lost.
    fn unknown_fields<T: Serialize + DeserializeOwned>(
        self,
        stored: &[u8],
        value: &T,
        form: Form,
    ) -> Result<UnknownFields, String> {
        // Version 0.1.1 wrote short headers. Its programs were free to remove fields, and their
        // values have to open all the same.
        let is_strict = has_long_header(stored) && !self.may_drop_fields;
        let rewritten = match write(value, form) {
            Ok(rewritten) if content(&rewritten) != content(stored) => rewritten,
            Err(cause) if is_strict => return Err(cause),
            _ => return Ok(UnknownFields::default()),
        };

        let round_trip = RoundTrip { rewritten: &rewritten, rewrite: &rewriter::<T>(form) };
        let (unknown, known) = match catch_panic(is_struct::<T>) {
            Some(true) => round_trip.split(stored),
            _ => (UnknownFields::default(), stored.to_vec()),
        };
        if is_strict {
            round_trip.check_nothing_is_lost(&known)?;
        }
        Ok(unknown)
    }
}

/// Serialises a call's message, or a result. Its reader may ignore unknown fields.
pub(super) fn write_message<M: Serialize + DeserializeOwned>(
    message: &M,
) -> Result<Box<[u8]>, String> {
    Codec { may_drop_fields: true }.encode(message, &UnknownFields::default())
}

pub(super) fn read_message<M: DeserializeOwned>(bytes: &[u8]) -> Result<M, String> {
    let name = type_name::<M>();
    read_any_form(bytes).map(|(message, _)| message).map_err(|cause| {
        format!("a message cannot be read as {name} ({cause}): use the same type on both sides")
    })
}

/// Runs the user's code, and returns `None` if it panics. The panic hook has printed the message.
pub(super) fn catch_panic<R>(call: impl FnOnce() -> R) -> Option<R> {
    catch_unwind(AssertUnwindSafe(call)).ok()
}

/// Drops a value, whose `Drop` is the user's code too.
pub(super) fn discard<T>(value: T) {
    catch_panic(|| drop(value));
}

fn rewriter<T: Serialize + DeserializeOwned>(form: Form) -> impl Fn(&[u8]) -> Option<Vec<u8>> {
    move |bytes| {
        let (value, _) = read_any_form::<T>(bytes).ok()?;
        let rewritten = write(&value, form).ok();
        discard(value);
        rewritten
    }
}

fn write<T: Serialize>(value: &T, form: Form) -> Result<Vec<u8>, String> {
    let mut buffer = LimitedBuffer(Vec::new());
    let written = catch_panic(|| match form {
        Form::Compact => ciborium::into_writer(value, &mut buffer),
        Form::Text => ciborium::into_writer(&value.readable(), &mut buffer),
    });
    match written {
        Some(Ok(())) => Ok(buffer.0),
        Some(Err(ser::Error::Io(_))) => Err(too_large()),
        Some(Err(ser::Error::Value(why))) => Err(why),
        None => Err("its Serialize panicked".to_owned()),
    }
}

fn read_any_form<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, Form), String> {
    match read(bytes) {
        Ok(value) => Ok((value, Form::Compact)),
        Err(cause) => read(bytes).map(|FromText(value)| (value, Form::Text)).map_err(|_| cause),
    }
}

fn read<T: DeserializeOwned>(mut bytes: &[u8]) -> Result<T, String> {
    // ciborium fails if a type such as `Url` borrows a text that is longer than this buffer.
    let mut buffer = vec![0; bytes.len()];
    Err(match catch_panic(|| de::from_reader_with_buffer(&mut bytes, &mut buffer)) {
        Some(Ok(value)) if bytes.is_empty() => return Ok(value),
        Some(Ok(_)) => "a part of it would be left over".to_owned(),
        Some(Err(de::Error::Semantic(_, why))) => why,
        Some(Err(de::Error::Io(_) | de::Error::Syntax(_))) => "it is not CBOR".to_owned(),
        Some(Err(de::Error::RecursionLimitExceeded)) => "it is nested too deeply".to_owned(),
        None => "its Deserialize panicked".to_owned(),
    })
}

fn too_large() -> String {
    format!("it is over {} MiB", STATE_MAX_BYTES >> 20)
}

/// A value that is read in [`Form::Text`].
struct FromText<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for FromText<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer.readable()).map(Self)
    }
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
    use std::fmt::Debug;
    use std::net::{IpAddr, Ipv4Addr};

    use serde_json::json;

    use super::*;

    const HOME: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Box<[u8]>, String> {
        Codec::default().encode(value, &UnknownFields::default())
    }

    fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
        Codec::default().decode(bytes).map(|(value, _)| value)
    }

    #[track_caller]
    fn check_is_read_back<T: Serialize + DeserializeOwned + Debug + PartialEq>(value: &T) {
        assert_eq!(&decode::<T>(&encode(value).unwrap()).unwrap(), value);
    }

    #[test]
    fn a_nan_is_read_back() {
        assert!(decode::<f64>(&encode(&f64::NAN).unwrap()).unwrap().is_nan());
    }

    #[test]
    fn a_long_text_that_its_type_borrows_is_read_back() {
        check_is_read_back(&json!({"k".repeat(5_000): 1}));
    }

    #[test]
    fn an_address_is_read_back_wherever_it_is() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Peer {
            ip: IpAddr,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde(tag = "type")]
        enum Tagged {
            Login { ip: IpAddr },
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde(untagged)]
        enum Untagged {
            Ip(IpAddr),
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Flat<P> {
            #[serde(flatten)]
            peer: P,
        }

        check_is_read_back(&Tagged::Login { ip: HOME });
        check_is_read_back(&Untagged::Ip(HOME));
        check_is_read_back(&Flat { peer: Peer { ip: HOME } });
        // serde turns the error into `None` here.
        check_is_read_back(&Flat { peer: Some(Peer { ip: HOME }) });
        check_is_read_back(&(HOME, Tagged::Login { ip: HOME }, u128::MAX));

        // Version 0.1.1 reads like this, and knows only the compact form.
        let plain = encode(&Peer { ip: HOME }).unwrap();
        assert_eq!(ciborium::from_reader::<Peer, _>(&*plain).unwrap(), Peer { ip: HOME });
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
            (Box::default(), "not CBOR"),
            (encode(&(1, 2, 3)).unwrap(), "left over"),
            (encode(&"text".to_owned()).unwrap(), "invalid type"),
        ] {
            let error = decode::<(u8, u8)>(&bytes).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
