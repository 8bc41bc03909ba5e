//! Reads text files up to a size limit, with errors that say what to do.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use mandoline_core::model::user_error::UserError;
use mandoline_plumbing::text::decode;

/// The size limit of a file. It is far above any configuration, and keeps a wrong path from filling
/// the memory.
const FILE_MAX_BYTES: usize = 1 << 20;

/// Reads a file's text, up to the size limit.
pub fn read_text(path: &Path) -> Result<String, UserError> {
    let read = read_start(path, FILE_MAX_BYTES as u64 + 1);
    let bytes = read.map_err(|error| unreadable(path, &error))?;
    decode_within_limit(&bytes, &path.display().to_string())
}

/// Reads a stream, such as standard input, by the same rules as a file. Errors call it `name`.
pub fn read_stream(stream: impl Read, name: &str) -> Result<String, UserError> {
    let mut bytes = Vec::new();
    let read = stream.take(FILE_MAX_BYTES as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| UserError::new(format!("cannot read {name}")).because(error))?;
    decode_within_limit(&bytes, name)
}

fn decode_within_limit(bytes: &[u8], name: &str) -> Result<String, UserError> {
    if bytes.len() > FILE_MAX_BYTES {
        return Err(UserError::new(format!("{name} has more than {} MiB", FILE_MAX_BYTES >> 20))
            .because("a configuration file is never that large")
            .try_this("check that this is the right file"));
    }
    decode_text(bytes).map_err(|failure| failure.at(name))
}

/// Reads at most `max_bytes` from the start of a file. For a named pipe it prints a note, because
/// the read waits until another program writes.
pub fn read_start(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    if is_named_pipe(path) {
        eprintln!("waiting for a program that writes to the named pipe {}", path.display());
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(max_bytes).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns true for a pipe with a file of its own. The pipes behind `/dev/stdin` and `<(..)` have
/// none, and their writers are already running.
fn is_named_pipe(path: &Path) -> bool {
    let file = fs::canonicalize(path).and_then(fs::symlink_metadata);
    file.is_ok_and(|file| file.file_type().is_fifo())
}

fn unreadable(path: &Path, error: &io::Error) -> UserError {
    let hint = match error.kind() {
        io::ErrorKind::NotFound => "check the path",
        io::ErrorKind::PermissionDenied => "allow this user to read the file",
        io::ErrorKind::IsADirectory => "name a file in it",
        _ => "check the path, and whether this user may read it",
    };
    UserError::new(format!("cannot read {}", path.display())).because(error).try_this(hint)
}

/// Decodes the bytes of a file, without the byte-order mark.
pub fn decode_text(bytes: &[u8]) -> Result<String, UserError> {
    decode(bytes).map(String::from).map_err(UserError::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_has_the_limit_and_the_encodings_of_a_file() {
        let longest = io::repeat(b'a').take(FILE_MAX_BYTES as u64);
        assert_eq!(read_stream(longest, "input").unwrap().len(), FILE_MAX_BYTES);
        let endless = read_stream(io::repeat(b'a'), "input").unwrap_err().to_string();
        assert!(endless.contains("input has more than 1 MiB"), "{endless}");
        assert_eq!(read_stream(&b"\xff\xfea\0"[..], "input").unwrap(), "a");
    }

    #[test]
    fn a_file_that_cannot_be_read_says_what_to_do() {
        let folder = tempfile::tempdir().unwrap();
        let failure = |path: &Path| read_text(path).unwrap_err().to_string();
        assert!(failure(folder.path()).contains("name a file in it"));
        assert!(failure(&folder.path().join("none")).contains("check the path"));
        let long = folder.path().join("long");
        fs::write(&long, vec![b'a'; FILE_MAX_BYTES + 1]).unwrap();
        assert!(failure(&long).contains("has more than 1 MiB"));
        assert!(failure(Path::new("/dev/zero")).contains("has more than 1 MiB"));
    }
}
