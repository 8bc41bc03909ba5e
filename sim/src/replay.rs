//! A recorded load as requests in order of time. The first lines show whether it is a trace or an
//! access log.
//!
//! A trace has our own format, so any fault in it is an error with its line. Access logs come from
//! servers over months. So malformed lines are counted and skipped, unless they are more than half,
//! and lines out of order are sorted (`timeline`). A lenient reader treats a damaged trace in the
//! same way.

use std::path::Path;
use std::time::Duration;

use crate::access_log::{AccessLogFormat, AccessLogParser, KeyPart};
use crate::input_lines::{InputError, InputLine, InputLines, InputProblem};
use crate::log_reader::{LogReader, LoggedResponse, ReadingNotes, text};
use crate::timed_request::TimedRequest;
use crate::trace;

/// The requests of a file in order of time, the first at zero. The iterator ends after the first
/// error.
pub struct LoadReplay {
    source: RequestReader,
    // The time of the first request. All others count from it.
    origin: Option<Duration>,
    has_ended: bool,
}

enum RequestReader {
    Trace(Box<TraceReader>),
    Log(Box<LogReader<KeyPart>>),
}

impl LoadReplay {
    /// Opens a trace or an access log; `-` is standard input. `key` names the part of a log line
    /// that is the key, by default the path. A trace takes none.
    pub fn open(path: &Path, key: Option<&KeyPart>) -> Result<Self, InputError> {
        Self::open_as(path, key, None)
    }

    /// Opens an access log in a given format, for lines that do not reveal it. Without a format
    /// this is `open`.
    pub fn open_as(
        path: &Path,
        key: Option<&KeyPart>,
        format: Option<&AccessLogFormat>,
    ) -> Result<Self, InputError> {
        let mut lines = InputLines::open(path)?;
        let part = key.unwrap_or(&KeyPart::Path);
        let found = match format {
            Some(format) => Some(AccessLogParser::new(format.clone(), part.clone())),
            None => detect(&mut lines, part)?,
        };
        let source = match found {
            Some(parser) => RequestReader::Log(Box::new(LogReader::new(lines, parser))),
            None if key.is_some() => return Err(lines.error(None, InputProblem::KeyOfTrace)),
            None => RequestReader::Trace(Box::new(TraceReader::new(lines))),
        };
        Ok(Self { source, origin: None, has_ended: false })
    }

    /// Skips malformed lines of a trace and corrects times that run backwards, where it would
    /// otherwise stop. Access logs are always read like this.
    #[must_use]
    pub fn lenient(mut self) -> Self {
        if let RequestReader::Trace(trace) = &mut self.source {
            trace.lenient = true;
        }
        self
    }

    /// Returns the format of an access log; `None` for a trace.
    pub fn format(&self) -> Option<&AccessLogFormat> {
        match &self.source {
            RequestReader::Trace(_) => None,
            RequestReader::Log(log) => Some(log.format()),
        }
    }

    /// Returns the notes about the lines so far.
    pub fn notes(&self) -> &ReadingNotes {
        match &self.source {
            RequestReader::Trace(trace) => &trace.notes,
            RequestReader::Log(log) => log.notes(),
        }
    }

    fn read(&mut self) -> Result<Option<TimedRequest>, InputError> {
        let event = match &mut self.source {
            RequestReader::Trace(trace) => trace.read()?,
            RequestReader::Log(log) => {
                log.read()?.map(|(at, (key, LoggedResponse { bytes, took }))| TimedRequest {
                    at,
                    key,
                    weight: 1,
                    bytes,
                    took,
                })
            }
        };
        let Some(mut event) = event else {
            let lines = match &self.source {
                RequestReader::Trace(trace) => &trace.lines,
                RequestReader::Log(log) => &log.lines,
            };
            let is_empty = self.origin.is_none();
            return if is_empty { Err(lines.error(None, InputProblem::Empty)) } else { Ok(None) };
        };
        let origin = *self.origin.get_or_insert(event.at);
        event.at = event.at.saturating_sub(origin);
        Ok(Some(event))
    }
}

impl Iterator for LoadReplay {
    type Item = Result<TimedRequest, InputError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }
        let next = self.read().transpose();
        self.has_ended = !matches!(next, Some(Ok(_)));
        next
    }
}

/// Finds the format by the first valid line of a trace or a known log. So even a trace with a
/// malformed first line is recognised, and the error names that line. `None` is a trace.
fn detect(
    lines: &mut InputLines,
    part: &KeyPart,
) -> Result<Option<AccessLogParser<KeyPart>>, InputError> {
    let mut problem = None;
    let (found, first) = lines.detect(|line| match trace::parse(&line.bytes) {
        _ if line.is_cut => None,
        Ok(_) => Some(None),
        Err(trace) => {
            problem.get_or_insert((line.number, trace));
            AccessLogParser::detect(&text(line), part).map(Some)
        }
    })?;
    found.ok_or_else(|| match problem {
        Some((line, trace)) => lines.error(Some(line), InputProblem::Unknown(trace)),
        None => lines.error(Some(first), InputProblem::Long),
    })
}

struct TraceReader {
    lines: InputLines,
    line: InputLine,
    before: Duration,
    lenient: bool,
    notes: ReadingNotes,
}

impl TraceReader {
    fn new(lines: InputLines) -> Self {
        let line = InputLine::default();
        let before = Duration::ZERO;
        let notes = ReadingNotes::default();
        Self { lines, line, before, lenient: false, notes }
    }

    fn read(&mut self) -> Result<Option<TimedRequest>, InputError> {
        while self.lines.next_into(&mut self.line)? {
            let line = self.line.number;
            let error = |problem| Err(self.lines.error(Some(line), problem));
            if self.line.names_columns() {
                continue;
            }
            if self.line.is_cut && !self.lenient {
                return error(InputProblem::Long);
            }
            let mut event = match trace::parse(&self.line.bytes) {
                Ok(event) => event,
                Err(problem) if self.lenient => {
                    self.notes.skipped.malformed += 1;
                    self.notes.first_malformed.get_or_insert_with(|| (line, problem.to_string()));
                    continue;
                }
                Err(problem) => return error(InputProblem::Trace(problem)),
            };
            if event.at < self.before {
                if !self.lenient {
                    let at = event.at.as_secs_f64();
                    let before = self.before.as_secs_f64();
                    return error(InputProblem::Unsorted { at, before });
                }
                self.notes.skipped.late += 1;
                event.at = self.before;
            }
            self.before = event.at;
            return Ok(Some(event));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::log_reader::SkippedLines;

    fn file(bytes: &[u8]) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn replay(bytes: &[u8]) -> Result<Vec<TimedRequest>, InputError> {
        LoadReplay::open(file(bytes).path(), None)?.collect()
    }

    /// Writes requests as a trace, the shortest form for expected values.
    fn text(events: &[TimedRequest]) -> String {
        let line = |event: &TimedRequest| {
            format!("{} {} {}", event.at.as_secs_f64(), event.key, event.weight)
        };
        events.iter().map(line).collect::<Vec<_>>().join("; ")
    }

    fn zstd(text: &[u8]) -> Vec<u8> {
        zstd::encode_all(text, 1).unwrap()
    }

    /// Returns the error for a file, without the path.
    fn error(bytes: &[u8]) -> String {
        let file = file(bytes);
        let path = file.path().display().to_string();
        let mut events = match LoadReplay::open(file.path(), None) {
            Ok(replay) => replay,
            Err(error) => return error.to_string().replace(&path, "FILE"),
        };
        let error = events.find_map(Result::err).expect("the file is bad");
        assert!(events.next().is_none(), "nothing follows an error");
        error.to_string().replace(&path, "FILE")
    }

    fn log(entries: &[(&str, &str)]) -> String {
        let line = |(time, path): &(&str, &str)| {
            format!("h - - [{time} +0000] \"GET {path} HTTP/1.1\" 200 5\n")
        };
        entries.iter().map(line).collect()
    }

    #[test]
    fn a_trace_is_read_plain_or_compressed_and_starts_at_zero() {
        let trace = b"\xEF\xBB\xBF# name: t\n\n1000 a 2\r\n1000.5\tb c\n  # note\n1002 a 1 77";
        let expected = "0 a 2; 0.5 b c 1; 2 a 1";
        assert_eq!(text(&replay(trace).unwrap()), expected);
        assert_eq!(text(&replay(&zstd(&trace[..])).unwrap()), expected);
    }

    #[test]
    fn a_bad_trace_is_an_error_that_names_its_line() {
        assert_eq!(
            error(b"0 a\n# x\n5 b\n4 c\n"),
            "FILE:4: 4 s comes after 5 s: sort the trace by time, such as with `sort -s -g`"
        );
        assert_eq!(
            error(b"0 a\nnan b\n"),
            "FILE:2: the time \"nan\" is not a number of seconds from 0 to 1e12"
        );
        assert!(error(b"-1 a\n1 b\n").starts_with("FILE:1: the time \"-1\""));
        assert!(error(b"0 a\n1 b -7\n").starts_with("FILE:2: the weight \"-7\""));
        assert!(
            error(&[b"0 a\n", &b"k".repeat(70_000)[..]].concat())
                .starts_with("FILE:2: the line is longer")
        );
    }

    #[test]
    fn a_lenient_reader_passes_over_bad_lines_and_counts_them() {
        let file = file(b"0 a\nnan b\n5 b\n4 c\n6 d x\n7 e\n");
        let mut replay = LoadReplay::open(file.path(), None).unwrap().lenient();
        let events: Vec<TimedRequest> = replay.by_ref().collect::<Result<_, _>>().unwrap();
        assert_eq!(text(&events), "0 a 1; 5 b 1; 5 c 1; 7 e 1");
        assert_eq!(
            replay.notes().skipped,
            SkippedLines { malformed: 2, late: 1, ..SkippedLines::default() }
        );
        let (line, problem) = replay.notes().first_malformed.clone().unwrap();
        assert!(line == 2 && problem.starts_with("the time \"nan\""), "{line}: {problem}");
    }

    #[test]
    fn what_is_no_load_at_all_is_told_so() {
        assert!(error(b"").starts_with("FILE: the file has no requests"));
        assert!(error(b"# only\n\n").starts_with("FILE: the file has no requests"));
        let prose = error(b"\nDear reader,\nhow are you?\n");
        assert!(
            prose.starts_with("FILE:2: neither a trace nor an access log: as a trace, the time"),
            "{prose}"
        );
        assert!(prose.contains("name the format with --format"), "{prose}");
        let missing = LoadReplay::open(Path::new("no/such/file"), None).err().unwrap();
        assert!(missing.to_string().starts_with("no/such/file: cannot be opened"));
        assert!(matches!(
            LoadReplay::open(&std::env::temp_dir(), None),
            Err(InputError { problem: InputProblem::Open, .. })
        ));
    }

    #[test]
    fn damaged_zstd_is_an_error_after_the_last_good_line() {
        let trace: String =
            (0..20_000).map(|n| format!("{n} key{}\n", n * 7_919 % 1_000)).collect();
        let whole = zstd(trace.as_bytes());
        let cut = error(&whole[..whole.len() / 2]);
        assert!(
            cut.starts_with("FILE:") && cut.contains("the zstd data is cut short or damaged"),
            "{cut}"
        );
        let mut damaged = whole.clone();
        // A block of the reserved type 3.
        damaged[whole.len() / 2..].fill(0xFF);
        assert!(!error(&damaged).is_empty());
        assert!(error(&whole[..3]).contains("neither"));
        let is_damaged =
            |bytes: &[u8]| error(bytes).contains("the zstd data is cut short or damaged");
        let short = zstd(b"0 a\n");
        for len in 5..short.len() {
            assert!(is_damaged(&short[..len]), "cut at {len}");
        }
        // What the program `zstd` makes of "0 a\n", with a checksum.
        let mut summed = *b"\x28\xB5\x2F\xFD\x24\x04\x21\x00\x000 a\n\x00\x6a\x6a\xe8";
        assert_eq!(text(&replay(&summed).unwrap()), "0 a 1");
        summed[9] = b'1';
        assert!(is_damaged(&summed), "a wrong checksum");
    }

    #[test]
    fn a_key_part_is_refused_for_a_trace() {
        let error = LoadReplay::open(file(b"0 a\n").path(), Some(&KeyPart::Client)).err().unwrap();
        assert!(error.to_string().contains("leave out --key"));
    }

    #[test]
    fn log_lines_are_sorted_and_odd_times_left_out() {
        let lines = log(&[
            ("10/Oct/2000:13:55:37", "/b"),
            ("10/Oct/2000:13:55:36", "/a"),
            ("10/Oct/2000:13:55:44", "/d"),
            ("01/Jan/1970:00:00:00", "/old"),
            ("10/Oct/2000:13:55:40", "/c"),
        ]);
        let file = file(lines.as_bytes());
        let mut replay = LoadReplay::open(file.path(), None).unwrap();
        let events: Vec<TimedRequest> = replay.by_ref().map(Result::unwrap).collect();
        assert_eq!(text(&events), "0 /a 1; 1 /b 1; 4 /c 1; 8 /d 1");
        assert_eq!(replay.notes().skipped, SkippedLines { far_off: 1, ..SkippedLines::default() });
        assert_eq!(replay.notes().first_far_off, Some(4));
        assert_eq!(events[0].bytes, Some(5));
    }

    #[test]
    fn files_of_a_log_in_the_wrong_order_are_told() {
        let day = |day: u32, count| {
            let time = format!("{day:02}/Oct/2000:13:55:36");
            log(&vec![(time.as_str(), "/a"); count])
        };
        let message = error(format!("{}{}", day(10, 10), day(2, 20)).as_bytes());
        assert!(
            message.starts_with("FILE: 20 of 30 requests lie days") && message.contains("line 11"),
            "{message}"
        );
    }

    #[test]
    fn the_same_log_is_read_however_it_is_kept() {
        let plain = log(&[("10/Oct/2000:13:55:36", "/a"), ("10/Oct/2000:13:55:37", "/é")]);
        let gzip = |bytes: &[u8]| {
            let mut encoder =
                flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(bytes).unwrap();
            encoder.finish().unwrap()
        };
        let utf16 = |mark: &str| -> Vec<u8> {
            format!("{mark}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect()
        };
        let (first, second) = plain.split_at(plain.find('\n').unwrap() + 1);
        let members = [gzip(first.as_bytes()), gzip(second.as_bytes())].concat();
        let skippable = [0x5A, 0x2A, 0x4D, 0x18, 3, 0, 0, 0, 9, 9, 9];
        let zeros = [&vec![0; 200_000][..], plain.as_bytes()].concat();
        let windows = plain.replace('\n', "\r\n");
        for (name, bytes) in [
            ("plain", plain.as_bytes().to_vec()),
            ("gzip in two members", members),
            (
                "zstd in two frames",
                [&skippable[..], &zstd(first.as_bytes()), &skippable, &zstd(second.as_bytes())]
                    .concat(),
            ),
            ("UTF-16 with a mark", utf16("\u{feff}")),
            ("gzip of UTF-16", gzip(&utf16("\u{feff}"))),
            ("after zeros of copytruncate", zeros),
            ("ends of lines as on Windows", windows.into_bytes()),
            ("ends of lines as on old Macs", plain.replace('\n', "\r").into_bytes()),
            ("blank lines", format!("\n\n{plain}\n").into_bytes()),
        ] {
            let events = replay(&bytes).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert_eq!(text(&events), "0 /a 1; 1 /é 1", "{name}");
        }
        let unmarked = error(&utf16(""));
        assert!(unmarked.contains("UTF-16 without a byte order mark"), "{unmarked}");
        let whole = gzip(plain.as_bytes());
        let cut = error(&whole[..whole.len() / 2]);
        assert!(cut.contains("the gzip data is cut short or damaged"), "{cut}");
        let packed = error(b"\xFD7zXZ\0 and so on");
        assert!(packed.contains("compressed by xz: unpack it and pipe it in"), "{packed}");
    }

    #[test]
    fn a_line_that_is_too_long_costs_a_log_one_line() {
        let good = log(&[("10/Oct/2000:13:55:36", "/a")]);
        let long = format!("{good}{}\n{good}", "x".repeat(3 * crate::input_lines::LINE_MAX_BYTES));
        let file = file(long.as_bytes());
        let mut replay = LoadReplay::open(file.path(), None).unwrap();
        assert_eq!(replay.by_ref().map(Result::unwrap).count(), 2);
        assert_eq!(replay.notes().first_malformed, Some((2, "the line is too long".to_owned())));
    }

    #[test]
    fn malformed_lines_of_a_log_are_counted_until_they_are_the_most() {
        let good = log(&[("10/Oct/2000:13:55:36", "/a")]);
        let no_key = log(&[("10/Oct/2000:13:55:36", "/a")]).replace("GET /a HTTP/1.1", "-");
        let file = file(format!("torn li\n{good}{no_key}junk\n{good}").as_bytes());
        let mut replay = LoadReplay::open(file.path(), None).unwrap();
        assert_eq!(replay.by_ref().map(Result::unwrap).count(), 2);
        assert_eq!(
            replay.notes().skipped,
            SkippedLines { malformed: 2, without_key: 1, ..SkippedLines::default() }
        );

        let mostly_junk = format!("{good}{}", "junk\n".repeat(3));
        assert!(error(mostly_junk.as_bytes()).starts_with(
            "FILE: 3 of the first 4 lines are malformed, so this is not an access log in the format common; line 2:"
        ));
        let endless = format!("{good}{}", "junk\n".repeat(1_000));
        assert!(
            error(endless.as_bytes()).starts_with("FILE: 99 of the first 100 lines"),
            "judged early"
        );
        assert!(error(no_key.as_bytes()).contains("no requests"));
    }

    #[test]
    #[ignore = "needs recorded traces"]
    fn recorded_traces_are_read_to_their_end() {
        // The expected numbers were counted by awk.
        for (name, events, keys) in [
            ("nasa_http_19950801.tsv.zst", 30_969, 2_088),
            ("cache2k_web12.tsv.zst", 95_607, 13_756),
            ("mooncake_conversation_session.tsv.zst", 12_031, 7_373),
        ] {
            let path = crate::recorded_traces::trace(name);
            let read: Vec<TimedRequest> =
                LoadReplay::open(&path, None).unwrap().map(Result::unwrap).collect();
            let distinct: std::collections::BTreeSet<&str> =
                read.iter().map(|event| &*event.key).collect();
            assert_eq!((read.len(), distinct.len()), (events, keys), "{name}");
        }
    }
}
