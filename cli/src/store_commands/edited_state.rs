//! Turns what `store show` has printed, and an operator has edited, back into a state.

use ciborium::Value;
use mandoline_config_values::text::printable;
use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::text::decode;

use crate::store_commands::shown_state::{as_cbor, as_text, read_cbor, split};

/// The first bytes of an array and of a map whose length takes eight bytes. By those, a `Keyed<T>`
/// tells the values whose fields it must not drop from those of Mandoline 0.1.1.
const LONG_ARRAY: u8 = 0x9b;
const LONG_MAP: u8 = 0xbb;

/// Returns the input in the form that the old state has. Fails unless the old state would come back
/// whole from what `show` prints, because the new one would be damaged in the same way.
pub(super) fn in_form_of(old: &[u8], input: &[u8]) -> Result<Vec<u8>, UserError> {
    let (requests, value) = split(old);
    if old.is_empty() {
        return Err(UserError::new("the key has no readable state that shows which form it needs")
            .try_this(
                "add --cbor for the JSON of a Keyed<T>, or --raw to save the bytes unchanged",
            ));
    }
    let cbor = as_cbor(value);
    if cbor.is_some() || !requests.is_empty() {
        if !value.is_empty() && !cbor.is_some_and(|it| parse(&as_text(value)).ok() == Some(it)) {
            return Err(lossy(
                "JSON cannot hold all of the key's value, such as its bytes, or numbers as the keys of a map",
            ));
        }
        return as_value(old, input);
    }

    if read_cbor(value).is_some() {
        return Err(UserError::new("the key's state may be a text, or a value of a Keyed<T>")
            .try_this(
                "add --cbor for the JSON of a Keyed<T>, or --raw to save the bytes unchanged",
            ));
    }
    let old = str::from_utf8(value).ok().filter(|text| printable(text) == *text);
    let old = old.ok_or_else(|| lossy("`store show` escapes some bytes of the key's state"))?;
    // `show` ends a state with one newline, whatever it had.
    let end = &old[old.trim_end().len()..];
    Ok([text_of(input)?.trim_end(), end].concat().into_bytes())
}

/// Returns JSON as the state of a `Keyed<T>`, with the request ids of the old one.
pub(super) fn as_value(old: &[u8], input: &[u8]) -> Result<Vec<u8>, UserError> {
    let value = parse(&text_of(input)?)
        .map_err(|why| UserError::new("the new value is not valid JSON").because(why))?;
    let (requests, old) = split(old);
    let is_of_0_1_1 = as_cbor(old).is_some() && !matches!(old[0], LONG_ARRAY | LONG_MAP);

    let header = |first, length: usize| [&[first][..], &(length as u64).to_be_bytes()].concat();
    let (mut bytes, items): (_, Vec<&Value>) = match &value {
        Value::Array(items) if !is_of_0_1_1 => {
            (header(LONG_ARRAY, items.len()), items.iter().collect())
        }
        Value::Map(pairs) if !is_of_0_1_1 => {
            (header(LONG_MAP, pairs.len()), pairs.iter().flat_map(|it| [&it.0, &it.1]).collect())
        }
        other => (Vec::new(), vec![other]),
    };
    for item in items {
        ciborium::into_writer(item, &mut bytes).map_err(UserError::new)?;
    }
    Ok(requests.join(bytes))
}

fn text_of(input: &[u8]) -> Result<String, UserError> {
    let text = decode(input).ok().filter(|text| !text.trim().is_empty());
    text.map(|text| text.to_string()).ok_or_else(|| {
        UserError::new("the new state is blank, or no text")
            .try_this("add --raw to save it as it is")
    })
}

fn lossy(why: &str) -> UserError {
    UserError::new("the key's state cannot be put back from its printed form").because(why).try_this(
        "edit the bytes from `store show --raw`, and put them with --raw; or edit the key's line of `store export`, and import it",
    )
}

/// Reads JSON, and keeps the order of its fields.
fn parse(json: &str) -> Result<Value, String> {
    let mut value = serde_json::from_str(json).map_err(|error| error.to_string())?;
    reread_floats(&mut value, &mut numbers(json))?;
    Ok(value)
}

/// `serde_json` may get a float's last digit wrong, and takes a large integer for a float.
fn reread_floats<'a>(
    value: &mut Value,
    numbers: &mut impl Iterator<Item = &'a str>,
) -> Result<(), String> {
    match value {
        Value::Array(items) => items.iter_mut().try_for_each(|it| reread_floats(it, numbers))?,
        Value::Map(pairs) => {
            pairs.iter_mut().try_for_each(|it| reread_floats(&mut it.1, numbers))?;
        }
        Value::Integer(_) => _ = numbers.next(),
        Value::Float(float) => {
            let text = numbers.next().unwrap_or_default();
            let exact = text.parse().ok().filter(|_| text.contains(['.', 'e', 'E']));
            *float = exact.ok_or_else(|| format!("{text} is no integer of 64 bits"))?;
        }
        _ => {}
    }
    Ok(())
}

/// Returns the numbers of valid JSON, in their order.
fn numbers(json: &str) -> impl Iterator<Item = &str> {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let is_separator = move |character: char| {
        let was_in_string = is_in_string;
        is_in_string ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        was_in_string || !(character.is_ascii_digit() || "+-.eE".contains(character))
    };
    // `true` and `false` leave an `e`.
    json.split(is_separator).filter(|word| word.contains(|it: char| it.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use ciborium::cbor;
    use mandoline_core::model::wall_time::WallTime;
    use mandoline_core::owner::remembered::{RememberedRequests, RequestDigest};

    use super::*;

    const SUM: &[u8] = b"\xbb\0\0\0\0\0\0\0\x01\x63sum\x19\x03\xe8";

    fn encode(value: &Value) -> Vec<u8> {
        let mut bytes = Vec::new();
        ciborium::into_writer(value, &mut bytes).unwrap();
        bytes
    }

    fn put_back(state: &[u8]) -> Result<Vec<u8>, UserError> {
        in_form_of(state, format!("{}\n", as_text(split(state).1)).as_bytes())
    }

    #[test]
    fn a_shown_state_comes_back_byte_for_byte() {
        let floats: Vec<f64> = (1..2_000).map(|it| f64::from(it).sqrt() * 1e-7).collect();
        let mixed = cbor!({
            "z" => ["1.5 \\\" 7\\", true, null, "\u{9b}\u{1b}", u64::MAX, i64::MIN, 1.0, -0.0],
            "a" => floats,
        });
        let mixed = encode(&mixed.unwrap());
        for state in [SUM, &mixed, b"\x03", b"12", b"{\"count\":4}", b"requests 1\n[]\n{ } \n\n"] {
            assert_eq!(put_back(state).unwrap(), state);
        }
    }

    #[test]
    fn an_edited_value_keeps_the_request_ids() {
        let mut requests = RememberedRequests::default();
        let digest = RequestDigest { id: [1; 16], content: [2; 16] };
        requests.remember(digest, [0xf6].into(), WallTime::from_millis(7));
        for old in [SUM.to_vec(), Vec::new()] {
            let new = in_form_of(&requests.join(old), b"\xef\xbb\xbf{\"sum\": 5}\r\n").unwrap();
            assert_eq!(split(&new), (requests.clone(), &b"\xbb\0\0\0\0\0\0\0\x01\x63sum\x05"[..]));
        }
    }

    #[test]
    fn a_state_that_show_cannot_print_whole_is_refused() {
        let values = [
            cbor!({ 1 => 2 }).unwrap(),
            Value::Array(vec![Value::Bytes(vec![1])]),
            cbor!([f64::NAN]).unwrap(),
            Value::Array(vec![Value::from(u128::MAX)]),
        ];
        for state in values.iter().map(encode).chain([b"\xff\0".into(), b"red\x1b[31m".into()]) {
            assert!(put_back(&state).unwrap_err().to_string().contains("--raw"), "{state:?}");
        }
    }

    #[test]
    fn bad_input_is_refused_with_its_cause() {
        for (old, input, cause) in [
            (SUM, &b"{\"sum\": 5"[..], "not valid JSON"),
            (SUM, b"[18446744073709551616]", "64 bits"),
            (b"text", b" \n", "blank"),
            (b"ehello", b"\"world\"", "--cbor"),
            (b"", b"1", "--cbor"),
        ] {
            let error = in_form_of(old, input).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
