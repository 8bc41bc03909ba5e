//! Reads the lines of an access log. Logs come from servers over months, so malformed lines are
//! counted and skipped, unless they are more than half, and lines out of order are sorted
//! (`timeline`).

use std::borrow::Cow;
use std::path::Path;
use std::time::Duration;

use crate::access_log::log_part::{LogPart, WholeRequest};
use crate::access_log::{AccessLogFormat, AccessLogParser, LogProblem, PastRequest};
use crate::input_lines::{InputError, InputLine, InputLines, InputProblem};
use crate::timeline::Timeline;

pub use crate::timeline::{ReadingNotes, SkippedLines};

/// The size of a response and the server's time, if the log has them.
#[derive(Debug)]
pub(crate) struct LoggedResponse {
    pub(crate) bytes: Option<u64>,
    pub(crate) took: Option<Duration>,
}

/// The time of a request, the wanted part, and its response.
type LoggedPart<P> = (Duration, (<P as LogPart>::Value, LoggedResponse));

/// Reads an access log, in order of time.
pub(crate) struct LogReader<P: LogPart> {
    pub(crate) lines: InputLines,
    line: InputLine,
    parser: AccessLogParser<P>,
    /// The number of lines so far, without comments.
    read: u64,
    timeline: Timeline<(P::Value, LoggedResponse)>,
    at_end: bool,
}

impl<P: LogPart> LogReader<P> {
    pub(crate) fn new(lines: InputLines, parser: AccessLogParser<P>) -> Self {
        let line = InputLine::default();
        let timeline = Timeline::new();
        Self { lines, line, parser, read: 0, timeline, at_end: false }
    }

    /// Returns the notes about the lines so far.
    pub(crate) fn notes(&self) -> &ReadingNotes {
        &self.timeline.notes
    }

    /// Returns the format of the log.
    pub(crate) fn format(&self) -> &AccessLogFormat {
        self.parser.format()
    }

    /// Returns the next request with its size.
    pub(crate) fn read(&mut self) -> Result<Option<LoggedPart<P>>, InputError> {
        while !self.at_end {
            if let Some(next) = self.timeline.pop() {
                return Ok(Some(next));
            }
            self.at_end = !self.lines.next_into(&mut self.line)?;
            if !self.at_end {
                self.take_line()?;
            } else if let Some(error) = self.too_many_malformed() {
                return Err(error);
            }
        }
        let last = self.timeline.pop_at_end();
        match self.mostly_far_off() {
            Some(error) => Err(error),
            None => Ok(last),
        }
    }

    fn take_line(&mut self) -> Result<(), InputError> {
        let text = text(&self.line);
        if self.line.names_columns() {
            self.parser.comment(&text);
            return Ok(());
        }
        self.read += 1;
        let notes = &mut self.timeline.notes;
        let read = if self.line.is_cut { Err(LogProblem::Long) } else { self.parser.parse(&text) };
        match read {
            Ok(line) => match line.part {
                Some(part) => {
                    notes.is_timeless |= line.at.is_none();
                    let timeless = || DEFAULT_GAP * u32::try_from(self.read).unwrap_or(u32::MAX);
                    let at = line.at.unwrap_or_else(timeless);
                    self.timeline.push(
                        at,
                        self.line.number,
                        (part, LoggedResponse { bytes: line.bytes, took: line.took }),
                    );
                }
                None => notes.skipped.without_key += 1,
            },
            Err(problem) => {
                notes.skipped.malformed += 1;
                if notes.first_malformed.is_none() {
                    let problem = self.parser.explain(&text, problem).to_string();
                    notes.first_malformed = Some((self.line.number, problem));
                }
                // The first few lines may well be the odd ones.
                if self.read >= MALFORMED_CHECK_AFTER
                    && let Some(error) = self.too_many_malformed()
                {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    fn too_many_malformed(&self) -> Option<InputError> {
        let malformed = self.notes().skipped.malformed;
        let lines = self.read;
        let (first, problem) = self.notes().first_malformed.clone()?;
        let format = self.format().clone();
        let problem = InputProblem::NoLog { malformed, lines, format, first, problem };
        (malformed * 2 > lines).then(|| self.lines.error(None, problem))
    }

    fn mostly_far_off(&self) -> Option<InputError> {
        let far_off = self.notes().skipped.far_off;
        let lines = self.read;
        if far_off * 2 <= lines {
            return None;
        }
        let first = self.notes().first_far_off?;
        Some(self.lines.error(None, InputProblem::FarOff { far_off, lines, first }))
    }
}

/// The requests of an access log in order of time, with all that the log tells of them. The
/// iterator ends after the first error.
pub struct RequestLog {
    reader: LogReader<WholeRequest>,
    is_over: bool,
}

impl RequestLog {
    /// Opens a log; `-` is standard input. Without a format, the first lines show it.
    pub fn open(path: &Path, format: Option<&AccessLogFormat>) -> Result<Self, InputError> {
        let mut lines = InputLines::open(path)?;
        let parser = match format {
            Some(format) => AccessLogParser::new(format.clone(), WholeRequest),
            None => {
                let (found, line) =
                    lines.detect(|line| AccessLogParser::detect(&text(line), &WholeRequest))?;
                found.ok_or_else(|| lines.error(Some(line), InputProblem::NotALog))?
            }
        };
        Ok(Self { reader: LogReader::new(lines, parser), is_over: false })
    }

    /// Returns the notes about the lines so far.
    pub fn notes(&self) -> &ReadingNotes {
        self.reader.notes()
    }
}

impl Iterator for RequestLog {
    type Item = Result<(Duration, PastRequest), InputError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_over {
            return None;
        }
        let next = self.reader.read().transpose();
        self.is_over = !matches!(next, Some(Ok(_)));
        next.map(|read| read.map(|(at, (request, _))| (at, request)))
    }
}

/// The number of lines before the share of malformed ones is checked.
const MALFORMED_CHECK_AFTER: u64 = 100;
/// The time between two requests of a log without times.
const DEFAULT_GAP: Duration = Duration::from_millis(1);

/// Returns a line without its end. Bytes outside UTF-8 are replaced.
pub(crate) fn text(line: &InputLine) -> Cow<'_, str> {
    String::from_utf8_lossy(line.bytes.trim_ascii())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn read(text: &str) -> Result<Vec<PastRequest>, InputError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        RequestLog::open(file.path(), None)?.map(|read| Ok(read?.1)).collect()
    }

    #[test]
    fn formats_tell_the_same_of_a_request() {
        let expected = PastRequest {
            client: Some("10.0.0.1".parse().unwrap()),
            method: "POST".into(),
            host: Some("a.org".into()),
            target: "/x/%2e%2e?a=b".into(),
            agent: Some("curl/8".into()),
        };
        for log in [
            r#"a.org 10.0.0.1 - - [10/Oct/2000:13:55:36 -0700] "POST /x/%2e%2e?a=b HTTP/1.1" 200 5 "-" "curl/8""#,
            r#"{"time":"2025-07-20T08:26:40Z","client":"10.0.0.1","method":"POST","host":"a.org","path":"/x/%2e%2e","query":"a=b","status":200,"header:user-agent":"curl/8"}"#,
            r#"{"time_iso8601":"2025-07-20T08:26:40Z","remote_addr":"10.0.0.1","request":"POST /x/%2e%2e?a=b HTTP/1.1","http_host":"a.org","http_user_agent":"curl/8"}"#,
            "#Fields: date time c-ip cs-method cs-host cs-uri-stem cs-uri-query cs(User-Agent)\n2025-07-20 08:26:40 10.0.0.1 POST a.org /x/%2e%2e a=b curl/8",
            r#"https 2018-07-02T22:23:00.186641Z app/lb/5 10.0.0.1:2817 10.0.0.9:80 0.0 0.0 0.0 200 200 0 57 "POST https://a.org/x/%2e%2e?a=b HTTP/1.1" "curl/8" "#,
        ] {
            assert_eq!(read(log).unwrap(), std::slice::from_ref(&expected), "{log}");
        }
    }

    #[test]
    fn a_file_without_requests_is_refused() {
        let error = |text| read(text).unwrap_err().to_string();
        assert!(error("0 a\n1 b\n").contains(":1: this is not an access log"));
        assert!(error("").contains("no requests"));
        for array in ["[{\"path\": \"/a\"}]", "[\n  {\n    \"path\": \"/a\"\n  }\n]\n"] {
            assert!(error(array).contains("is a JSON array"), "{}", error(array));
        }
    }
}
