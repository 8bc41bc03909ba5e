//! The lines of a recorded load, with numbers and a length limit, without blank lines and `#`
//! comments.
//!
//! The load is a file, a pipe or standard input; plain, gzip or zstd; UTF-8, or UTF-16 with a byte
//! order mark. It is read once, from start to end.

use std::collections::VecDeque;
use std::error::Error;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::mem;
use std::path::{Path, PathBuf};

use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::bufread::MultiGzDecoder;
use zstd::stream::read::Decoder as ZstdDecoder;

use crate::access_log::{AccessLogFormat, LogProblem};
use crate::trace::TraceProblem;

/// The longest line in bytes: eight times the longest key, because a log line has more than its
/// key.
pub const LINE_MAX_BYTES: usize = 64 * 1024;

/// A recorded load cannot be read, or only in part.
#[derive(Debug, thiserror::Error)]
#[error("{}{}: {problem}", path.display(), line.map_or_else(String::new, |line| format!(":{line}")))]
pub struct InputError {
    /// The file.
    pub path: PathBuf,
    /// The line with the fault, or the last one before it.
    pub line: Option<u64>,
    /// The fault.
    pub problem: InputProblem,
    /// The error of the system or of the decoder.
    pub source: Option<io::Error>,
}

/// The fault in a recorded load.
#[derive(Debug, thiserror::Error)]
pub enum InputProblem {
    /// The file could not be opened.
    #[error("cannot be opened: check the path and its permissions")]
    Open,
    /// Reading failed.
    #[error("reading failed after this line")]
    Read,
    /// Another program must unpack the file first.
    #[error(
        "the file is {kind}: unpack it and pipe it in, such as with `{unpack} FILE | mandoline ... -`"
    )]
    Packed {
        /// The kind of file.
        kind: &'static str,
        /// The command that unpacks it.
        unpack: &'static str,
    },
    /// The file is compressed, by `gzip` or `zstd`, and damaged.
    #[error(
        "the {0} data is cut short or damaged after this line: fetch or compress the file again"
    )]
    Damaged(&'static str),
    /// A line is longer than `LINE_MAX_BYTES`.
    #[error("the line is longer than {LINE_MAX_BYTES} bytes: give a trace or an access log")]
    Long,
    /// The file has zero bytes in its text.
    #[error(
        "this is not a text file, or it is in UTF-16 without a byte order mark: give a trace or an access log in UTF-8"
    )]
    Binary,
    /// The file is one JSON array.
    #[error("the file is a JSON array: give one object a line, such as with `jq -c '.[]'`")]
    JsonArray,
    /// A line does not end within `ENDLESS_BYTES`.
    #[error("the line does not end within a gigabyte: give a trace or an access log")]
    Endless,
    /// The file has only blank lines and comments, or is a log without a single key.
    #[error(
        "the file has no requests: give lines `seconds key [weight [bytes]]`, or an access log with the key"
    )]
    Empty,
    /// The first lines belong neither to a trace nor to an access log.
    #[error("neither a trace nor an access log: as a trace, {0}; as a log, {log}", log = LogProblem::Unknown)]
    Unknown(TraceProblem),
    /// The first lines have no known log format.
    #[error("this is not an access log in a known format: name the format with --format")]
    NotALog,
    /// A trace was opened with a part of log lines as its key.
    #[error("--key is for access logs, and this is a trace: leave out --key")]
    KeyOfTrace,
    /// A line of a trace is malformed.
    #[error(transparent)]
    Trace(TraceProblem),
    /// A line of a trace is earlier than the one before.
    #[error("{at} s comes after {before} s: sort the trace by time, such as with `sort -s -g`")]
    Unsorted {
        /// Its time, in seconds.
        at: f64,
        /// The time before it.
        before: f64,
    },
    /// Most requests of a log are far from the others in time.
    #[error(
        "{far_off} of {lines} requests lie days or years before others, the first in line {first}: give the files of a log in order of time, the oldest first"
    )]
    FarOff {
        /// The number of those requests.
        far_off: u64,
        /// The number of all requests.
        lines: u64,
        /// The line of the first one.
        first: u64,
    },
    /// More than half of the lines of an access log are malformed.
    #[error(
        "{malformed} of the first {lines} lines are malformed, so this is not an access log in the format {format}; line {first}: {problem}"
    )]
    NoLog {
        /// The number of malformed lines.
        malformed: u64,
        /// The number of lines read.
        lines: u64,
        /// The format found in the first lines.
        format: AccessLogFormat,
        /// The first malformed line.
        first: u64,
        /// The fault in it.
        problem: String,
    },
    /// A line is not a valid round of `chaos`.
    #[error("{0}")]
    Round(Box<dyn Error + Send + Sync>),
    /// A recording for `chaos` has no round.
    #[error("the file has no round: give one JSON object a line for each round")]
    NoRound,
    /// A file or a line is not a valid trace of LLM requests.
    #[error("{0}")]
    LlmTrace(Box<dyn Error + Send + Sync>),
}

/// A line, with its line break if it has one.
#[derive(Clone, Debug, Default)]
pub(crate) struct InputLine {
    /// Its number from 1, with blank lines and comments.
    pub(crate) number: u64,
    pub(crate) bytes: Vec<u8>,
    /// True if it was longer than `LINE_MAX_BYTES`, and the rest is lost.
    pub(crate) is_cut: bool,
}

impl InputLine {
    /// Returns true for the comment that names the columns of a log.
    pub(crate) fn names_columns(&self) -> bool {
        self.bytes.starts_with(COLUMNS)
    }
}

/// The lines of a file, without blank lines and comments.
pub(crate) struct InputLines {
    path: PathBuf,
    text: Box<dyn BufRead + Send>,
    /// The kind of compression, if any.
    compression: Option<&'static str>,
    number: u64,
    line_max_bytes: usize,
    /// The byte that ends a line: LF, or CR as in a spreadsheet's "CSV (Macintosh)".
    line_end: u8,
    // Lines that were read ahead and put back, in order.
    ahead: VecDeque<InputLine>,
    is_json_array: bool,
    /// True if the first line has zero bytes, as a binary file and UTF-16 have.
    is_binary: bool,
}

impl InputLines {
    /// Opens a file, compressed or not: its first bytes decide, not its name. `-` is standard
    /// input.
    pub(crate) fn open(path: &Path) -> Result<Self, InputError> {
        let error =
            |problem, source| InputError { path: path.to_owned(), line: None, problem, source };
        let opened = |source| error(InputProblem::Open, Some(source));
        let file: Box<dyn Read + Send> = if path == Path::new("-") {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(path).map_err(opened)?)
        };
        let (head, file) = peek(file).map_err(opened)?;
        let file = BufReader::with_capacity(BUFFER_BYTES, file);
        if let Some((_, kind, unpack)) = PACKED.iter().find(|(magic, ..)| head.starts_with(magic)) {
            return Err(error(InputProblem::Packed { kind, unpack }, None));
        }
        let (text, compression) = if is_zstd(&head) {
            (text(ZstdDecoder::with_buffer(file).map_err(opened)?), Some("zstd"))
        } else if head.starts_with(&GZIP) {
            (text(MultiGzDecoder::new(file)), Some("gzip"))
        } else {
            (text(file), None)
        };
        let path = path.to_owned();
        let ahead = VecDeque::new();
        Ok(Self {
            path,
            text,
            compression,
            number: 0,
            line_max_bytes: LINE_MAX_BYTES,
            line_end: b'\n',
            ahead,
            is_json_array: false,
            is_binary: false,
        })
    }

    /// Replaces `LINE_MAX_BYTES`.
    pub(crate) fn with_line_limit(self, line_max_bytes: usize) -> Self {
        Self { line_max_bytes, ..self }
    }

    /// Returns an error about the file, or about a line of it. If the file is a JSON array or no
    /// text, the error names that in place of the malformed line.
    pub(crate) fn error(&self, line: Option<u64>, problem: InputProblem) -> InputError {
        use InputProblem::{Binary, JsonArray, LlmTrace, Long, NoLog, NotALog, Round, Unknown};
        let is_malformed =
            matches!(problem, LlmTrace(_) | Long | NoLog { .. } | NotALog | Round(_) | Unknown(_));
        let problem = match problem {
            _ if is_malformed && self.is_binary => Binary,
            _ if is_malformed && self.is_json_array => JsonArray,
            problem => problem,
        };
        InputError { path: self.path.clone(), line, problem, source: None }
    }

    /// Reads ahead until `find` knows the format by a line. Returns it, and the number of the first
    /// line.
    pub(crate) fn detect<T>(
        &mut self,
        mut find: impl FnMut(&InputLine) -> Option<T>,
    ) -> Result<(Option<T>, u64), InputError> {
        let mut seen = Vec::new();
        let mut found = None;
        while found.is_none() && seen.len() < DETECT_LINES {
            let mut line = InputLine::default();
            if !self.next_into(&mut line)? {
                break;
            }
            found = find(&line);
            seen.push(line);
        }
        let first = seen.first().map(|line| line.number);
        let first = first.ok_or_else(|| self.error(None, InputProblem::Empty))?;
        seen.extend(self.ahead.drain(..));
        self.ahead = seen.into();
        Ok((found, first))
    }

    /// Reads the next line with content into `line`. Returns false at the end.
    pub(crate) fn next_into(&mut self, line: &mut InputLine) -> Result<bool, InputError> {
        if let Some(ahead) = self.ahead.pop_front() {
            *line = ahead;
            return Ok(true);
        }
        loop {
            let read = self.read_into(line).map_err(|source| self.read_error(source))?;
            match read {
                // A log's line may have a prefix, so a one-line array would pass for a request.
                LineRead::End if self.is_json_array && self.number == 1 => {
                    return Err(self.error(None, InputProblem::JsonArray));
                }
                LineRead::End => return Ok(false),
                LineRead::Endless => {
                    return Err(self.error(Some(self.number), InputProblem::Endless));
                }
                LineRead::Line => {
                    let text = line.bytes.trim_ascii();
                    self.is_binary |= line.number == 1 && text.contains(&0);
                    self.is_json_array |= line.number == 1 && begins_json_array(text);
                    let is_row =
                        || SPREADSHEET_ERRORS.iter().any(|it| text.starts_with(it.as_bytes()));
                    if !text.is_empty() && (text[0] != b'#' || line.names_columns() || is_row()) {
                        return Ok(true);
                    }
                }
            }
        }
    }

    /// Adds lines to a row of CSV that ends within quotes, up to the line that closes them. Returns
    /// false if none does within the limit of a line.
    pub(crate) fn close_quote(&mut self, row: &mut InputLine) -> Result<bool, InputError> {
        let mut next = InputLine::default();
        while row.bytes.len() < self.line_max_bytes {
            let read = self.read_into(&mut next).map_err(|source| self.read_error(source))?;
            if !matches!(read, LineRead::Line) || next.is_cut {
                break;
            }
            row.bytes.extend(&next.bytes);
            if next.bytes.iter().fold(false, |is_odd, byte| is_odd ^ (*byte == b'"')) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read_error(&self, source: io::Error) -> InputError {
        // Errors of the disk and of the decoder look alike here. Damaged data is far more likely.
        let problem = self.compression.map_or(InputProblem::Read, InputProblem::Damaged);
        InputError { source: Some(source), ..self.error(Some(self.number), problem) }
    }

    fn read_into(&mut self, line: &mut InputLine) -> io::Result<LineRead> {
        line.bytes.clear();
        line.is_cut = false;
        let (reader, line_end) = (&mut self.text, self.line_end);
        // A log that was truncated while a server wrote to it begins with zeros in place of the
        // lost part.
        let zeros = skip(reader, |bytes| bytes.iter().position(|b| *b != 0))?;
        let limit = self.line_max_bytes as u64;
        let read = reader.by_ref().take(limit).read_until(line_end, &mut line.bytes)?;
        if read == 0 && !zeros.is_endless {
            return Ok(LineRead::End);
        }
        if let Some(last) = line.bytes.last_mut().filter(|last| **last == line_end) {
            *last = b'\n';
        } else if self.number == 0 && line.bytes.trim_ascii().contains(&b'\r') {
            // The file seems to be one line with CRs in it, so these end its lines.
            let rest = mem::replace(reader, Box::new(io::empty()));
            self.text = Box::new(Cursor::new(mem::take(&mut line.bytes)).chain(rest));
            self.line_end = b'\r';
            return self.read_into(line);
        }
        self.number += 1;
        line.number = self.number;
        let mut is_endless = zeros.is_endless;
        if read == self.line_max_bytes && !line.bytes.ends_with(b"\n") {
            let rest = skip(reader, |bytes| bytes.iter().position(|b| *b == line_end))?;
            line.is_cut = rest.skipped > 0;
            is_endless |= rest.is_endless;
        }
        Ok(if is_endless { LineRead::Endless } else { LineRead::Line })
    }
}

/// Returns true for the start of an array of objects. Many logs begin with a time in brackets.
fn begins_json_array(line: &[u8]) -> bool {
    line.strip_prefix(b"[").is_some_and(|rest| matches!(rest.trim_ascii(), [] | [b'{', ..]))
}

/// A spreadsheet writes these in place of a value. A row that begins with one is no comment.
const SPREADSHEET_ERRORS: [&str; 7] =
    ["#N/A", "#VALUE!", "#REF!", "#DIV/0!", "#NAME?", "#NUM!", "#NULL!"];

/// The result of reading a line.
enum LineRead {
    Line,
    Endless,
    End,
}

/// The skipped bytes.
struct SkippedBytes {
    skipped: u64,
    is_endless: bool,
}

/// Skips bytes until `find` returns a position, or `ENDLESS_BYTES` are skipped.
fn skip(
    reader: &mut dyn BufRead,
    find: impl Fn(&[u8]) -> Option<usize>,
) -> io::Result<SkippedBytes> {
    let mut skipped = 0;
    loop {
        let bytes = reader.fill_buf()?;
        let (length, found) = match find(bytes) {
            Some(length) => (length, true),
            None => (bytes.len(), bytes.is_empty()),
        };
        reader.consume(length);
        skipped += length as u64;
        if found || skipped > ENDLESS_BYTES {
            return Ok(SkippedBytes { skipped, is_endless: !found });
        }
    }
}

/// Returns true if a file that starts with `head` is Zstandard: by its magic number, or that of a
/// skippable frame (RFC 8878, 3.1).
fn is_zstd(head: &[u8]) -> bool {
    head.starts_with(&[0x28, 0xB5, 0x2F, 0xFD])
        || matches!(head, [first, 0x2A, 0x4D, 0x18, ..] if first & 0xF0 == 0x50)
}

/// Reads text as UTF-8, or as UTF-16 after its byte order mark, as PowerShell writes it.
fn text(reader: impl Read + Send + 'static) -> Box<dyn BufRead + Send> {
    let decoded = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(reader);
    Box::new(BufReader::with_capacity(BUFFER_BYTES, decoded))
}

/// Reads the first bytes; fewer only if the source ends. A pipe may return them one by one.
fn peek<R: Read>(mut reader: R) -> io::Result<(Vec<u8>, impl Read + use<R>)> {
    let mut head = Vec::with_capacity(HEAD_BYTES as usize);
    reader.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok((head.clone(), Cursor::new(head).chain(reader)))
}

/// More than the longest line of any log, and still read in less than a second.
const ENDLESS_BYTES: u64 = 1 << 30;
/// Enough lines to get past a torn first line and a few odd ones.
const DETECT_LINES: usize = 16;
const COLUMNS: &[u8] = b"#Fields:";
/// The length of the longest magic number below.
const HEAD_BYTES: u64 = 6;
const BUFFER_BYTES: usize = 64 * 1024;
/// RFC 1952, 2.3.1, with deflate, the only method.
const GZIP: [u8; 3] = [0x1F, 0x8B, 8];
/// Other formats in which logs are kept.
const PACKED: [(&[u8], &str, &str); 3] = [
    (&[0xFD, b'7', b'z', b'X', b'Z', 0], "compressed by xz", "xz -dc"),
    (b"BZh", "compressed by bzip2", "bzip2 -dc"),
    (b"PK\x03\x04", "a zip archive", "unzip -p"),
];
