//! The format of `store export` and `store import`: JSON Lines, with one object for each key.

use std::borrow::Cow;
use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead, Read as _, Write};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use mandoline_core::model::name::{JobName, KindName};
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::owner::store::{LAST_ALARM, STATE_MAX_BYTES, STORED_KEY_MAX_BYTES};
use mandoline_plumbing::text::decode;
use mandoline_store::{NamedKey, SavedKey};
use serde::{Deserialize, Serialize};

/// JSON needs up to six bytes for one of a text. The rest is for the key.
const LINE_MAX_BYTES: usize = 6 * STATE_MAX_BYTES + (64 << 10);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    /// A file that another program has written may leave it out.
    job: Option<Cow<'a, str>>,
    /// The unnamed kind has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<Cow<'a, str>>,
    key: Cow<'a, str>,
    /// In milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    alarm: Option<u64>,
    /// The state is in one of these two.
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
}

/// Writes the keys of a job. The end of each line goes out only together with the next one, so the
/// file of an export that fails or is killed ends within a line, and cannot be imported.
pub(super) struct LineWriter<'a, W> {
    file: W,
    job: &'a JobName,
    /// The end of the last line, if there is one.
    held: Vec<u8>,
}

impl<'a, W: Write> LineWriter<'a, W> {
    pub(super) const fn new(file: W, job: &'a JobName) -> Self {
        Self { file, job, held: Vec::new() }
    }

    pub(super) fn write(&mut self, saved: &SavedKey) -> io::Result<()> {
        let text = str::from_utf8(&saved.state).ok();
        let line = Line {
            job: Some(self.job.as_str().into()),
            kind: saved.key.kind.as_ref().map(|kind| kind.as_str().into()),
            key: Cow::from(&*saved.key.text),
            alarm: saved.alarm.map(WallTime::as_millis),
            text: text.map(Cow::from),
            base64: text.is_none().then(|| BASE64_STANDARD.encode(&saved.state)),
        };
        serde_json::to_writer(&mut self.held, &line)?;
        self.held.push(b'\n');
        let ready = self.held.drain(..self.held.len() - "}\n".len());
        self.file.write_all(ready.as_slice())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.file.write_all(&self.held)?;
        self.file.flush()
    }
}

/// Yields the keys of a file. An error names its line.
pub(super) struct LineReader<'a, R> {
    file: R,
    job: &'a JobName,
    line_number: u64,
    /// The keys so far, by a hash that nobody can predict. That takes 20 bytes for each at most.
    seen: HashSet<u64>,
    hasher: RandomState,
}

impl<'a, R: BufRead> LineReader<'a, R> {
    /// Reads an export of this job.
    pub(super) fn new(file: R, job: &'a JobName) -> Self {
        Self { file, job, line_number: 0, seen: HashSet::new(), hasher: RandomState::new() }
    }

    fn next_key(&mut self) -> Result<Option<SavedKey>, String> {
        loop {
            self.line_number += 1;
            let mut bytes = Vec::new();
            let mut line = self.file.by_ref().take(LINE_MAX_BYTES as u64);
            match line.read_until(b'\n', &mut bytes).map_err(|error| error.to_string())? {
                0 => return Ok(None),
                LINE_MAX_BYTES => return Err(too_large()),
                _ => {}
            }
            // In UTF-16, a line does not end with that byte.
            let text = decode(&bytes).ok().filter(|_| !bytes.contains(&0));
            let text = text.ok_or(
                "it is not UTF-8: the file is cut off or compressed, or has another encoding",
            )?;
            if !text.trim().is_empty() {
                return self.parse(&text).map(Some);
            }
        }
    }

    fn parse(&mut self, line: &str) -> Result<SavedKey, String> {
        let Line { job, kind, key, alarm, text, base64 } = serde_json::from_str(line.trim_end())
            .map_err(|error| match error.is_eof() {
                true => "it ends too early: the file is cut off, or has an object on several lines"
                    .into(),
                false => error.to_string().replace(" at line 1 ", " at "),
            })?;
        if let Some(other) = job.filter(|it| it != self.job.as_str()) {
            return Err(format!("it is of the job {other:?}: if you mean that, add --from-job"));
        }
        if !(1..=STORED_KEY_MAX_BYTES).contains(&key.len()) {
            return Err(format!("its key must have 1 to {STORED_KEY_MAX_BYTES} bytes"));
        }
        let kind = kind.map(|name| KindName::new(&name)).transpose();
        let kind = kind.map_err(|why| format!("its kind is invalid: {why}"))?;
        let key = NamedKey { kind, ..NamedKey::new(&key) };
        if !self.seen.insert(self.hasher.hash_one(&key)) {
            return Err(format!("an earlier line has the key {:?} too", key.text));
        }
        let alarm = alarm.map(WallTime::from_millis);
        if alarm > Some(LAST_ALARM) {
            return Err("its alarm is too late: give milliseconds since 1970".into());
        }

        let state = match (text, base64) {
            (Some(text), None) => text.into_owned().into_bytes(),
            (None, Some(encoded)) => BASE64_STANDARD
                .decode(encoded)
                .map_err(|why| format!("its base64 is invalid: {why}"))?,
            _ => return Err("it needs its state in either `text` or `base64`".into()),
        };
        match state.len() {
            0 => Err("its state is empty: leave the line out".into()),
            1..=STATE_MAX_BYTES => Ok(SavedKey { key, state: state.into(), alarm }),
            _ => Err(too_large()),
        }
    }
}

impl<R: BufRead> Iterator for LineReader<'_, R> {
    type Item = Result<SavedKey, String>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_key().map_err(|why| format!("line {}: {why}", self.line_number)).transpose()
    }
}

fn too_large() -> String {
    format!("its state has over {} MiB", STATE_MAX_BYTES >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: &str = r#"{"job":"kv","key":"ann","text":"cart"}"#;

    fn read(file: &[u8]) -> Result<Vec<SavedKey>, String> {
        LineReader::new(file, &"kv".parse().unwrap()).collect()
    }

    #[test]
    fn any_key_and_state_come_back_however_the_file_was_saved() {
        let saved = |key: &str, state: &[u8], alarm| SavedKey {
            key: NamedKey::new(key),
            state: state.to_vec().into(),
            alarm,
        };
        let wallet = NamedKey { kind: "wallet".parse().ok(), ..NamedKey::new("ann") };
        let keys = [
            SavedKey { key: wallet, ..saved("", b"7", None) },
            saved("ann", b"a\r\n\0\"", None),
            saved("\u{feff}\0\n\u{1f980}", &[0xff, 0], Some(LAST_ALARM)),
            saved("007", "\u{feff}1e3".as_bytes(), Some(WallTime::ZERO)),
        ];
        let mut file = Vec::new();
        let job = "kv".parse().unwrap();
        let mut writer = LineWriter::new(&mut file, &job);
        for key in &keys {
            writer.write(key).unwrap();
            assert!(read(writer.file).unwrap_err().contains("cut off"));
        }
        writer.finish().unwrap();
        let clean = String::from_utf8(file).unwrap();
        let edited = format!("\u{feff}{}", clean.replace('\n', "\r\n\r\n"));
        for file in [&clean, clean.trim_end(), &edited] {
            assert_eq!(read(file.as_bytes()).unwrap(), keys);
        }
    }

    #[test]
    fn a_bad_line_is_named_with_its_cause() {
        let long_key = format!(r#"{{"key":"{}","text":"x"}}"#, "k".repeat(1_025));
        for (line, cause) in [
            (&ANN[..20], "cut off"),
            (ANN, r#"an earlier line has the key "ann""#),
            (r#"{"job":"other","key":"bob","text":"x"}"#, "--from-job"),
            (r#"{"key":"bob","state":"x"}"#, "unknown field `state`"),
            (r#"{"kind":"","key":"bob","text":"x"}"#, "its kind is invalid"),
            (r#"{"key":"bob"}"#, "either `text` or `base64`"),
            (r#"{"key":"bob","text":""}"#, "is empty"),
            (r#"{"key":"bob","base64":"?"}"#, "base64 is invalid"),
            (r#"{"key":"bob","text":"x","alarm":"soon"}"#, "invalid type"),
            (r#"{"key":"bob","text":"x","alarm":9223372036854775808}"#, "too late"),
            (&long_key, "1 to 1024 bytes"),
            ("{\0}\0", "not UTF-8"),
        ] {
            let error = read(format!("{ANN}\n{line}").as_bytes()).unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains(cause), "{error}");
        }
    }
}
