//! Reads and writes whole files, so that an interruption leaves the old content or the new one.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use mandoline_access::caller_token::TokenDigest;
use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::{atomic_file, text};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub(crate) use mandoline_plumbing::atomic_file::Readers;

/// Replaces a file, and creates its folders.
pub(crate) fn write(path: &Path, text: &str, readers: Readers) -> Result<(), UserError> {
    let replace = || {
        let folder = path.parent().expect("a file has a folder");
        fs::create_dir_all(folder)?;
        atomic_file::replace(path, text.as_bytes(), readers)
    };
    replace().map_err(cannot("write", path))
}

/// Returns the bytes of a file, if it exists.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>, UserError> {
    unless_missing(fs::read(path)).map_err(cannot("read", path))
}

/// Returns the text of a file, if it exists.
pub(crate) fn read_text(path: &Path) -> Result<Option<String>, UserError> {
    let decode = |bytes: Vec<u8>| Ok(text::decode(&bytes)?.into_owned());
    unless_missing(fs::read(path).and_then(decode)).map_err(cannot("read", path))
}

/// Removes a file, if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), UserError> {
    unless_missing(fs::remove_file(path)).map(drop).map_err(cannot("remove", path))
}

/// Writes `cluster.json`, `bundle.json` or `installed.json`, with the number of its format.
pub(crate) fn write_record(path: &Path, record: &impl Serialize) -> Result<(), UserError> {
    let mut json = serde_json::to_value(record).expect("records have only text as keys");
    json["format"] = FORMAT.into();
    write(path, &format!("{json:#}\n"), Readers::Nobody)
}

/// Reads one of our own records, if it exists.
pub(crate) fn read_record<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, UserError> {
    let Some(bytes) = read(path)? else { return Ok(None) };
    let name = path.display();
    let damaged = |error| {
        UserError::new(format!("{name} is damaged")).because(error).try_this("use a whole copy")
    };
    let json: Value = serde_json::from_slice(&bytes).map_err(damaged)?;
    if json["format"].as_u64() > Some(FORMAT) {
        return Err(UserError::new(format!("{name} is of a later version of Mandoline"))
            .try_this("update Mandoline on this machine"));
    }
    serde_json::from_value(json).map(Some).map_err(damaged)
}

/// Creates a folder, and keeps other commands out of it until the result is dropped.
pub(crate) fn lock(folder: &Path) -> Result<File, UserError> {
    let opened = fs::create_dir_all(folder).and_then(|()| File::open(folder));
    let file = opened.map_err(cannot("open", folder))?;
    if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
        return Err(UserError::new(format!("another command is changing {}", folder.display()))
            .try_this("run this again when it has ended"));
    }
    Ok(file)
}

/// Returns the SHA-256 digest, as `sha256sum` prints it.
pub(crate) fn digest(bytes: impl AsRef<[u8]>) -> String {
    TokenDigest::of(bytes.as_ref()).to_string()
}

pub(crate) fn cannot(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> UserError + use<> {
    let failure = UserError::new(format!("cannot {verb} {}", path.display()));
    |error| failure.because(error)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// The format that is written. Stored records of formats 1 and 2 only lack some of its fields.
const FORMAT: u64 = 3;
