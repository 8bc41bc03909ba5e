//! Reads the public formats of LLM traces: Mooncake, Qwen-Bailian and BurstGPT. The first line
//! shows the format.

use std::collections::HashMap;
use std::error::Error;
use std::path::Path;
use std::time::Duration;

use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::time::Time;
use serde::Deserialize;
use serde_json::{Number, Value};

use crate::input_lines::{InputError, InputLine, InputLines, InputProblem};
use crate::llm::trace::{LlmTrace, TraceRequest, TraceSize, combine};

/// Reads a trace. Its rows may be in any order.
pub fn read(path: &Path) -> Result<LlmTrace, InputError> {
    let mut lines = InputLines::open(path)?.with_line_limit(LINE_MAX_BYTES);
    let mut reader = RowReader::default();
    let mut line = InputLine::default();
    while lines.next_into(&mut line)? {
        if reader.ends_within_quotes(&line) && !lines.close_quote(&mut line)? {
            let unclosed = problem("a quote is opened here and never closed: close it".into());
            return Err(lines.error(Some(line.number), unclosed));
        }
        reader.take(&line).map_err(|error| lines.error(Some(line.number), problem(error)))?;
    }
    let empty = || problem(format!("the file has no successful request: give {FORMATS}").into());
    reader.finish().ok_or_else(|| lines.error(None, empty()))
}

type RowError = Box<dyn Error + Send + Sync>;

const fn problem(error: RowError) -> InputProblem {
    InputProblem::LlmTrace(error)
}

#[derive(Default)]
struct RowReader {
    format: Option<Format>,
    /// The `session` of a request with a parent is the id of its turn.
    requests: Vec<TraceRequest>,
    /// For the id of a turn, that of an earlier turn of its session.
    parents: HashMap<u64, u64>,
    failed: u64,
    size: TraceSize,
}

enum Format {
    Mooncake,
    Bailian,
    BurstGpt(CsvColumns),
}

struct Row {
    request: TraceRequest,
    /// The id of the turn before.
    parent: Option<u64>,
}

impl RowReader {
    /// Returns true if a quoted cell of CSV goes on in the next line.
    fn ends_within_quotes(&self, line: &InputLine) -> bool {
        let Some(Format::BurstGpt(columns)) = &self.format else { return false };
        let text = String::from_utf8_lossy(&line.bytes);
        text.matches('"').count() % 2 == 1
            && raw_cells(&text, columns.separator).last().is_some_and(|cell| cell.starts_with('"'))
    }

    fn take(&mut self, line: &InputLine) -> Result<(), RowError> {
        if line.is_cut {
            return Err(
                format!("the line is longer than {LINE_MAX_BYTES} bytes: give {FORMATS}").into()
            );
        }
        let text = String::from_utf8_lossy(&line.bytes);
        // Spreadsheets write an empty row as separators.
        if text.chars().all(|c| c.is_whitespace() || c == '"' || SEPARATORS.contains(&c)) {
            return Ok(());
        }
        let row = match &self.format {
            Some(Format::Mooncake) => Some(JsonRow::parse(&text)?.mooncake()?),
            Some(Format::Bailian) => Some(JsonRow::parse(&text)?.bailian()?),
            Some(Format::BurstGpt(columns)) => columns.row(&text, self.requests.len() as u64)?,
            None if text.trim_start().starts_with('{') => {
                let is_bailian = JsonRow::parse(&text)?.chat_id.is_some();
                self.format = Some(if is_bailian { Format::Bailian } else { Format::Mooncake });
                return self.take(line);
            }
            None => {
                self.format = Some(Format::BurstGpt(CsvColumns::of(&text)?));
                return Ok(());
            }
        };
        match row {
            Some(Row { request, parent }) => {
                self.size.add(request.blocks.len())?;
                self.parents.extend(parent.map(|parent| (request.session, parent)));
                self.requests.push(request);
            }
            None => self.failed += 1,
        }
        Ok(())
    }

    /// Sorts the rows by time, and gives each turn the session of its parent.
    fn finish(mut self) -> Option<LlmTrace> {
        self.requests.sort_by_key(|request| request.at);
        let start = self.requests.first()?.at;
        for request in &mut self.requests {
            request.at = Time::ZERO + request.at.since(start);
            request.session = first_turn(&mut self.parents, request.session);
        }
        let (format, block_tokens) = match self.format? {
            Format::Mooncake => ("Mooncake", MOONCAKE_BLOCK_TOKENS),
            Format::Bailian => ("Qwen-Bailian", SMALL_BLOCK_TOKENS),
            Format::BurstGpt(_) => ("BurstGPT", SMALL_BLOCK_TOKENS),
        };
        Some(LlmTrace { format, failed: self.failed, block_tokens, requests: self.requests })
    }
}

/// Follows the parents of a turn, and shortens the way for the next call. A cycle ends where it
/// closes.
fn first_turn(parents: &mut HashMap<u64, u64>, mut turn: u64) -> u64 {
    let mut later = Vec::new();
    while let Some(parent) = parents.remove(&turn) {
        later.push(turn);
        turn = parent;
    }
    parents.extend(later.into_iter().filter(|other| *other != turn).map(|other| (other, turn)));
    turn
}

/// A line of Mooncake, or with the ids of chats a line of Bailian.
#[derive(Deserialize)]
#[serde(expecting = "a JSON object")]
struct JsonRow {
    timestamp: f64,
    input_length: f64,
    output_length: f64,
    hash_ids: Vec<Number>,
    /// Benchmark tools add it to the lines of Mooncake, as a text or a number.
    session_id: Option<Value>,
    chat_id: Option<u64>,
    /// -1 in a first turn.
    parent_chat_id: Option<i64>,
}

impl JsonRow {
    fn parse(text: &str) -> Result<Self, RowError> {
        serde_json::from_str(text.trim_end()).map_err(|error| {
            let error = error.to_string().replace(" at line 1 column ", " at column ");
            format!("{error}: give a JSON object in each line, with timestamp, input_length, output_length and hash_ids").into()
        })
    }

    /// The first block is often a system prompt that all sessions share. So without an id, a
    /// session is the first two.
    fn mooncake(&self) -> Result<Row, RowError> {
        let mut request = self.request(self.timestamp / 1_000.0, MOONCAKE_BLOCK_TOKENS)?;
        request.session = match &self.session_id {
            Some(id) => SliceKey::of(id.to_string().as_bytes()).0,
            None => request.blocks.iter().take(2).next_back().copied().unwrap_or(0),
        };
        Ok(Row { request, parent: None })
    }

    fn bailian(&self) -> Result<Row, RowError> {
        let session = self.chat_id.ok_or("chat_id is missing: give it in all lines or in none")?;
        let parent = self.parent_chat_id.and_then(|id| u64::try_from(id).ok());
        let request = self.request(self.timestamp, SMALL_BLOCK_TOKENS)?;
        Ok(Row { request: TraceRequest { session, ..request }, parent })
    }

    /// Chains the ids of the blocks, since those of Bailian do not depend on the blocks before
    /// them.
    fn request(&self, seconds: f64, block_tokens: u64) -> Result<TraceRequest, RowError> {
        let given = self.hash_ids.len();
        let prompt_tokens = tokens("input_length", self.input_length)?;
        if prompt_tokens.div_ceil(block_tokens).abs_diff(given as u64) > 1 {
            let hint = format!("give one for each {block_tokens} tokens");
            return Err(
                format!("{given} hash_ids do not fit {prompt_tokens} tokens: {hint}").into()
            );
        }
        let ids: Option<Vec<u64>> = self.hash_ids.iter().map(whole_number).collect();
        let ids = ids.ok_or("`hash_ids` is not valid: give whole numbers from 0")?;
        let chained = ids.into_iter().scan(0, |prefix, id| {
            *prefix = combine(*prefix, id);
            Some(*prefix)
        });
        Ok(TraceRequest {
            at: time(seconds)?,
            session: 0,
            prompt_tokens,
            output_tokens: tokens("output_length", self.output_length)?,
            blocks: chained.collect(),
        })
    }
}

/// The indexes of BurstGPT's columns.
struct CsvColumns {
    separator: char,
    count: usize,
    timestamp: usize,
    prompt: usize,
    output: usize,
    /// Older files have no sessions.
    session: Option<usize>,
}

impl CsvColumns {
    fn of(header: &str) -> Result<Self, RowError> {
        let separator = SEPARATORS.into_iter().find(|c| header.contains(*c)).unwrap_or(',');
        let names = cells(header, separator);
        let find = |name: &str| names.iter().position(|cell| cell.eq_ignore_ascii_case(name));
        let need = |name: &str| {
            find(name).ok_or_else(|| {
                format!(
                    "this is neither JSON nor a header with the column `{name}`: give {FORMATS}"
                )
            })
        };
        Ok(Self {
            separator,
            count: names.len(),
            timestamp: need("Timestamp")?,
            prompt: need("Request tokens")?,
            output: need("Response tokens")?,
            session: find("Session ID"),
        })
    }

    /// Returns `None` for a failed request. The format has no blocks, so all prompts of a session
    /// begin alike. A row without a session is a session of its own, named by its `index`.
    fn row(&self, text: &str, index: u64) -> Result<Option<Row>, RowError> {
        let cells = cells(text, self.separator);
        if cells.len() != self.count {
            let given = cells.len();
            let count = self.count;
            return Err(format!("the row has {given} columns: give {count}, as the header").into());
        }
        // The checks of the ranges refuse a cell that is no number.
        let number = |column: usize| self.number(cells[column]).unwrap_or(f64::NAN);
        let at = time(number(self.timestamp))?;
        let prompt_tokens = tokens("Request tokens", number(self.prompt))?;
        let output_tokens = tokens("Response tokens", number(self.output))?;
        if output_tokens == 0 {
            return Ok(None);
        }
        let id = self.session.map(|column| cells[column]).filter(|id| !id.is_empty());
        let session = id.map_or(index, |id| SliceKey::of(id.as_bytes()).0);
        let ends = (0..prompt_tokens.div_ceil(SMALL_BLOCK_TOKENS))
            .map(|block| prompt_tokens.min((block + 1) * SMALL_BLOCK_TOKENS));
        let blocks = ends.map(|end| combine(session, end)).collect();
        let request = TraceRequest { at, session, prompt_tokens, output_tokens, blocks };
        Ok(Some(Row { request, parent: None }))
    }

    /// Reads a number with a decimal point or comma. `1,000` may be a thousand, except between
    /// semicolons, which spreadsheets write where the comma is decimal.
    fn number(&self, cell: &str) -> Option<f64> {
        match cell.split_once(',') {
            None => cell.parse().ok(),
            Some((_, fraction)) if fraction.len() == 3 && self.separator != ';' => None,
            Some((whole, fraction)) => format!("{whole}.{fraction}").parse().ok(),
        }
    }
}

/// Returns the cells of a row without their quotes.
fn cells(row: &str, separator: char) -> Vec<&str> {
    raw_cells(row, separator).map(|cell| cell.trim_matches('"')).collect()
}

/// Splits a row at the separators outside of quotes.
fn raw_cells(row: &str, separator: char) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let cells = row.split(move |c| {
        is_quoted ^= c == '"';
        c == separator && !is_quoted
    });
    cells.map(str::trim)
}

/// Programs for tables write 7 as `7.0`.
fn whole_number(number: &Number) -> Option<u64> {
    let as_float = || number.as_f64().filter(|it| *it >= 0.0 && it.fract() == 0.0);
    number.as_u64().or_else(|| as_float().map(|it| it as u64))
}

fn time(seconds: f64) -> Result<Time, RowError> {
    if !(0.0..=SECONDS_MAX).contains(&seconds) {
        return Err(format!("the timestamp is not valid: give 0 to {SECONDS_MAX} seconds").into());
    }
    Ok(Time::ZERO + Duration::from_secs_f64(seconds))
}

fn tokens(name: &str, count: f64) -> Result<u64, RowError> {
    if !(0.0..=TOKENS_MAX).contains(&count) || count.fract() != 0.0 {
        return Err(format!("`{name}` is not valid: give a whole number up to {TOKENS_MAX}").into());
    }
    Ok(count as u64)
}

const FORMATS: &str = "a trace of Mooncake, Qwen-Bailian or BurstGPT";
/// Spreadsheets choose among these by their language.
const SEPARATORS: [char; 3] = [',', ';', '\t'];
/// A million tokens in blocks of 16, with ids of ten digits.
const LINE_MAX_BYTES: usize = 1 << 20;
const MOONCAKE_BLOCK_TOKENS: u64 = 512;
/// The blocks of Bailian, and those of vLLM.
const SMALL_BLOCK_TOKENS: u64 = 16;
/// Enough for seconds since 1970, and within the range of `Time`.
const SECONDS_MAX: f64 = 1e10;
/// The longest context of any model.
const TOKENS_MAX: f64 = 1e7;
