//! The token of a cluster. Callers show it, and servers compare it in constant time, so that the
//! duration of a rejection reveals nothing about a guess.
//!
//! A file may have two tokens, one a line: callers show the first, and servers accept both. A
//! process reads its file again while it runs. So a token can change without an outage.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use mandoline_plumbing::problem_log::ProblemLog;
use mandoline_plumbing::text::decode;
use mandoline_proto::task_secret::shown_digest;
use subtle::{Choice, ConstantTimeEq as _};
use tokio::time::Instant;
use tonic::metadata::errors::InvalidMetadataValue;
use tonic::metadata::{Ascii, MetadataValue};
use tracing::{info, warn};

use crate::caller_token::TokenDigest;

/// The token that each caller needs. Never printed. Clones share what they read.
#[derive(Clone)]
pub struct JoinToken(Arc<TokenSource>);

struct TokenSource {
    /// The values of the header `authorization`. The first is shown.
    headers: ArcSwap<Vec<TokenHeader>>,
    file: Option<TokenFile>,
}

type TokenHeader = MetadataValue<Ascii>;

struct TokenFile {
    path: PathBuf,
    latest: Mutex<LatestRead>,
    read_problems: ProblemLog,
}

/// The content of the file at the latest read, even if it could not be used.
struct LatestRead {
    at: Instant,
    content: String,
}

/// A reason why a text is not a valid token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    /// The token could be guessed.
    #[error(
        "the token has only {0} characters: use at least {TOKEN_MIN}, for example from `openssl rand -hex 32`"
    )]
    Short(usize),
    /// The token does not fit into a header.
    #[error(
        "the token has more than {TOKEN_MAX} characters, or characters other than visible ASCII"
    )]
    Form,
    /// There are too many tokens.
    #[error("there are {0} tokens: use at most 2, one a line. Callers show the first")]
    Count(usize),
}

/// The fewest characters of a token. 16 hex digits are 64 bits, too many to guess over a network.
const TOKEN_MIN: usize = 16;
/// The most characters of a token. Servers limit a header line to some KiB.
const TOKEN_MAX: usize = 1_024;
/// The most tokens: the one in use, and the next one or the last one.
const TOKENS_MAX: usize = 2;
/// The largest file: far more than two tokens need in any encoding.
const FILE_MAX_BYTES: usize = 64 << 10;

/// Reads a file of tokens. It stops early if the file is too large.
pub fn read_token_file(path: &Path) -> io::Result<String> {
    let mut content = Vec::new();
    File::open(path)?.take(FILE_MAX_BYTES as u64 + 1).read_to_end(&mut content)?;
    if content.len() > FILE_MAX_BYTES {
        let why = format!("it has more than {FILE_MAX_BYTES} bytes, so it is no file with a token");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(decode(&content)?.into_owned())
}

/// The time between two reads of a file. A change has to count within ten seconds.
const READ_EVERY: Duration = Duration::from_secs(5);

impl JoinToken {
    /// Parses one or two tokens, one a line, without the white space around them.
    pub fn new(text: &str) -> Result<Self, JoinTokenError> {
        Ok(Self::with_headers(parse(text)?, None))
    }

    /// Parses the content of a file, and reads the file again while the process runs.
    pub fn from_file(path: &Path, text: &str) -> Result<Self, JoinTokenError> {
        let latest = LatestRead { at: Instant::now(), content: text.into() };
        let file = TokenFile {
            path: path.to_owned(),
            latest: Mutex::new(latest),
            read_problems: ProblemLog::default(),
        };
        Ok(Self::with_headers(parse(text)?, Some(file)))
    }

    /// Takes a token of any length.
    pub fn unchecked(token: &str) -> Result<Self, InvalidMetadataValue> {
        Ok(Self::with_headers(vec![header(token)?], None))
    }

    fn with_headers(headers: Vec<TokenHeader>, file: Option<TokenFile>) -> Self {
        Self(Arc::new(TokenSource { headers: ArcSwap::from_pointee(headers), file }))
    }

    /// Returns the value of the header `authorization` for a call.
    pub fn header(&self) -> MetadataValue<Ascii> {
        self.headers()[0].clone()
    }

    /// Returns true if a caller showed one of the tokens in the header `authorization`.
    pub fn is_shown(&self, authorization: &[u8]) -> bool {
        let same = |header: &TokenHeader| authorization.ct_eq(header.as_bytes());
        self.headers().iter().map(same).fold(Choice::from(0), |any, same| any | same).into()
    }

    /// Returns the digests of the tokens.
    pub fn digests(&self) -> Vec<TokenDigest> {
        let digest = |header: &TokenHeader| TokenDigest::of(&header.as_bytes()["Bearer ".len()..]);
        self.headers().iter().map(digest).collect()
    }

    /// Returns true if both have a token in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.headers().iter().any(|header| other.is_shown(header.as_bytes()))
    }

    /// Returns the proof that a process knows this token. It admits nobody as an operator, because
    /// the process shows it to each node that it calls.
    pub fn proof(&self) -> MetadataValue<Ascii> {
        let mut proof: MetadataValue<Ascii> =
            proof_of(&self.headers()[0]).parse().expect("hexadecimal digits fit into a header");
        proof.set_sensitive(true);
        proof
    }

    /// Returns true if a process has proved that it knows one of the tokens.
    pub fn is_proved_by(&self, proof: &[u8]) -> bool {
        let same = |header: &TokenHeader| proof.ct_eq(proof_of(header).as_bytes());
        self.headers().iter().map(same).fold(Choice::from(0), |any, same| any | same).into()
    }

    /// Returns the tokens, and first reads the file again if that is due.
    fn headers(&self) -> Guard<Arc<Vec<TokenHeader>>> {
        if let Some(file) = &self.0.file
            && let Some(headers) = file.read_if_due()
        {
            self.0.headers.store(Arc::new(headers));
        }
        self.0.headers.load()
    }
}

impl TokenFile {
    /// Returns the tokens if the file has changed. A file that is missing or invalid changes
    /// nothing.
    fn read_if_due(&self) -> Option<Vec<TokenHeader>> {
        // If another thread reads the file, this one goes on with the tokens from before.
        let mut latest = self.latest.try_lock().ok()?;
        if latest.at.elapsed() < READ_EVERY {
            return None;
        }
        latest.at = Instant::now();
        // A pipe gives its content once, and a second read would wait.
        if !self.path.is_file() {
            return None;
        }
        let file = self.path.display();
        let content = match read_token_file(&self.path) {
            Ok(content) => content,
            Err(error) => {
                if self.read_problems.is_new(&error.to_string()) {
                    warn!(%file, %error, "Cannot read the token file, so the token from before stays in use");
                }
                return None;
            }
        };
        self.read_problems.clear();
        if content == latest.content {
            return None;
        }
        let parsed = parse(&content);
        latest.content = content;
        match parsed {
            Ok(headers) => {
                info!(%file, tokens = headers.len(), "Read the changed token file");
                Some(headers)
            }
            Err(error) => {
                warn!(%file, %error, "The changed token file is invalid, so the token from before stays in use: correct the file");
                None
            }
        }
    }
}

fn parse(text: &str) -> Result<Vec<TokenHeader>, JoinTokenError> {
    let lines: Vec<&str> =
        text.split(['\r', '\n']).map(str::trim).filter(|it| !it.is_empty()).collect();
    match lines.len() {
        0 => Err(JoinTokenError::Short(0)),
        1..=TOKENS_MAX => lines.into_iter().map(parse_line).collect(),
        count => Err(JoinTokenError::Count(count)),
    }
}

fn parse_line(token: &str) -> Result<TokenHeader, JoinTokenError> {
    if token.len() > TOKEN_MAX || !token.bytes().all(|b| b.is_ascii_graphic()) {
        return Err(JoinTokenError::Form);
    }
    if token.len() < TOKEN_MIN {
        return Err(JoinTokenError::Short(token.len()));
    }
    header(token).map_err(|_| JoinTokenError::Form)
}

fn proof_of(header: &TokenHeader) -> String {
    let text = [b"mandoline node ", header.as_bytes()].concat();
    let digest = shown_digest(&text).expect("the text is not empty");
    format!("{:032x}", digest.0)
}

fn header(token: &str) -> Result<TokenHeader, InvalidMetadataValue> {
    let mut value: TokenHeader = format!("Bearer {token}").parse()?;
    value.set_sensitive(true);
    Ok(value)
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "0123456789abcdef";
    const NEW: &str = "fedcba9876543210";

    fn shows(token: &JoinToken, text: &str) -> bool {
        token.header().as_bytes() == format!("Bearer {text}").as_bytes()
    }

    fn accepts(token: &JoinToken, text: &str) -> bool {
        token.is_shown(format!("Bearer {text}").as_bytes())
    }

    #[test]
    fn a_token_is_long_visible_and_never_printed() {
        let token = JoinToken::new(" 0123456789abcdef\r\n\n").unwrap();
        assert_eq!(format!("{token:?}"), "Token(..)");
        let other = JoinToken::new(&format!("{NEW}\n{OLD}")).unwrap();
        assert!(other.overlaps(&token) && !token.overlaps(&JoinToken::new(NEW).unwrap()));
        assert!(other.is_proved_by(token.proof().as_bytes()));
        assert!(!token.is_proved_by(other.proof().as_bytes()) && !token.is_proved_by(b""));
        assert!(shows(&token, OLD) && !format!("{:?}", token.header()).contains(OLD));
        for (text, error) in [
            ("short", JoinTokenError::Short(5)),
            ("\n", JoinTokenError::Short(0)),
            ("0123456789abcdef é", JoinTokenError::Form),
            ("0123456789abcdef\nshort", JoinTokenError::Short(5)),
            (&[OLD, OLD, OLD].join("\n"), JoinTokenError::Count(3)),
        ] {
            assert_eq!(JoinToken::new(text).unwrap_err(), error, "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_changes_with_its_file_while_processes_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let token = JoinToken::from_file(&path, OLD).unwrap();
        // The token that is shown, and whether the old and the new one are accepted.
        for (content, shown, accepted) in [
            (Some(format!("{OLD}\n{NEW}\n")), OLD, (true, true)),
            (Some(format!("{NEW}\n{OLD}\n")), NEW, (true, true)),
            // Files may be missing or half written for a moment.
            (None, NEW, (true, true)),
            (Some("fedc".to_owned()), NEW, (true, true)),
            (Some(NEW.to_owned()), NEW, (false, true)),
        ] {
            match &content {
                Some(content) => std::fs::write(&path, content).unwrap(),
                None => std::fs::remove_file(&path).unwrap(),
            }
            tokio::time::advance(READ_EVERY).await;
            assert!(shows(&token, shown), "{content:?}");
            assert_eq!((accepts(&token, OLD), accepts(&token, NEW)), accepted, "{content:?}");
        }
    }

    #[test]
    fn a_token_reads_the_same_however_an_editor_saved_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).unwrap();
            read_token_file(file.path())
        };
        for line_end in ["\n", "\r\n", "\r"] {
            let marked = format!("\u{feff}{OLD}{line_end}{NEW}{line_end}");
            let wide = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect();
            for bytes in
                [marked.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)]
            {
                let token = JoinToken::new(&read(&bytes).unwrap()).unwrap();
                assert!(shows(&token, OLD) && accepts(&token, NEW), "{bytes:?}");
            }
        }
        let unmarked: Vec<u8> = OLD.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let error = read(&unmarked).unwrap_err().to_string();
        assert!(error.contains("UTF-16 without a byte order mark"), "{error}");
    }
}
