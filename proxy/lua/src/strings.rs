//! `string.find`, `match`, `gmatch` and `gsub`, with patterns that count against the budget of the
//! call.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ops::Range;
use std::rc::Rc;

use mlua::{Error, Function, Lua, LuaString, MultiValue, Result, Table, Value};

use crate::budget::Budget;
use crate::pattern::{Capture, Pattern, PatternMatch};

/// What the functions share: the budget of the call, and the latest patterns.
struct Matcher {
    budget: Rc<Budget>,
    patterns: RefCell<HashMap<Box<[u8]>, Rc<Pattern>>>,
}

/// The most patterns to remember. A script has few, unless it builds them from the request.
const PATTERNS_MAX: usize = 1_000;

/// Replaces Lua's own functions, which have no limit.
pub(crate) fn install(lua: &Lua, budget: &Rc<Budget>, max_bytes: usize) -> Result<()> {
    let strings: Table = lua.globals().get("string")?;
    let matcher = Matcher { budget: Rc::clone(budget), patterns: RefCell::default() };
    let matcher = Rc::new(matcher);
    let shared_matcher = Rc::clone(&matcher);
    let find = move |lua: &Lua, (text, pattern, init, is_plain): FindArguments| {
        find(lua, &shared_matcher, &text, &pattern, init, is_plain.unwrap_or(false))
    };
    strings.set("find", lua.create_function(find)?)?;
    let shared_matcher = Rc::clone(&matcher);
    let matches = move |lua: &Lua, (text, pattern, init): (LuaString, LuaString, Option<i64>)| {
        let text = text.as_bytes();
        let Some(from) = start(init, text.len()) else { return Ok(none()) };
        let found = shared_matcher.search(&text, &shared_matcher.pattern(&pattern), from, None)?;
        found.map_or_else(|| Ok(none()), |found| captures(lua, &text, &found))
    };
    strings.set("match", lua.create_function(matches)?)?;
    let shared_matcher = Rc::clone(&matcher);
    let gmatch = move |lua: &Lua, (text, pattern, init): (LuaString, LuaString, Option<i64>)| {
        let next = Cell::new(start(init, text.as_bytes().len()));
        // An empty match may not begin where the last match has ended.
        let last = Cell::new(None);
        let shared_matcher = Rc::clone(&shared_matcher);
        shared_matcher.charge_if_long(&pattern.as_bytes());
        let pattern = Pattern::unanchored(&pattern.as_bytes());
        lua.create_function(move |lua, ()| {
            let (Some(from), text) = (next.get(), text.as_bytes()) else { return Ok(none()) };
            let found = shared_matcher.search(&text, &pattern, from, last.get())?;
            next.set(found.as_ref().map(|found| found.range.end));
            last.set(next.get());
            found.map_or_else(|| Ok(none()), |found| captures(lua, &text, &found))
        })
    };
    strings.set("gmatch", lua.create_function(gmatch)?)?;
    let gsub = move |lua: &Lua, (text, pattern, replacement, max_count): GsubArguments| {
        let replacement = Replacement::of(lua, replacement)?;
        replace(
            lua,
            &matcher,
            max_bytes,
            &text.as_bytes(),
            &matcher.pattern(&pattern),
            &replacement,
            max_count,
        )
    };
    strings.set("gsub", lua.create_function(gsub)?)
}

impl Matcher {
    fn pattern(&self, text: &LuaString) -> Rc<Pattern> {
        let text = text.as_bytes();
        let mut known = self.patterns.borrow_mut();
        if let Some(pattern) = known.get(&*text) {
            return Rc::clone(pattern);
        }
        self.charge_if_long(&text);
        // A long pattern may come from a client, so it is not cached.
        if text.len() > PATTERN_MAX_BYTES {
            return Rc::new(Pattern::parse(&text));
        }
        if known.len() == PATTERNS_MAX {
            known.clear();
        }
        let pattern = Rc::new(Pattern::parse(&text));
        known.insert(text.as_ref().into(), Rc::clone(&pattern));
        pattern
    }

    /// Charges the call one step for each byte of a pattern that is too long to cache.
    fn charge_if_long(&self, pattern: &[u8]) {
        if pattern.len() > PATTERN_MAX_BYTES {
            self.budget.set_left(self.budget.left().saturating_sub(pattern.len() as u64));
        }
    }

    /// Finds the first match from a position on, unless it ends where the `last` one has ended.
    fn search(
        &self,
        text: &[u8],
        pattern: &Pattern,
        from: usize,
        last: Option<usize>,
    ) -> Result<Option<PatternMatch>> {
        let mut steps = self.budget.left();
        let found = pattern.find(text, from, last, &mut steps);
        self.budget.set_left(steps);
        found.map_err(Error::external)
    }
}

type FindArguments = (LuaString, LuaString, Option<i64>, Option<bool>);
type GsubArguments = (LuaString, LuaString, Value, Option<i64>);

/// Returns the longest text in which Lua's own functions find a pattern within `QUICK_STEPS`. Each
/// repetition may begin and end anywhere, and so may the match.
pub(crate) fn quick_length(pattern: &[u8]) -> usize {
    let repetitions = pattern.iter().filter(|byte| b"*+-?".contains(byte)).count();
    let balanced = memchr::memmem::find_iter(pattern, b"%b").count();
    let freedoms = repetitions + balanced + usize::from(!pattern.starts_with(b"^"));
    match freedoms {
        _ if pattern.len() > PATTERN_MAX_BYTES => 0,
        // Our own functions say in which line of the script the pattern is.
        _ if !Pattern::parse(pattern).is_well_formed() => 0,
        0 | 1 => QUICK_STEPS,
        2 => 141,
        3 => 27,
        _ => 0,
    }
}

/// The longest pattern to remember. People write shorter ones.
const PATTERN_MAX_BYTES: usize = 256;

/// These take less than 0.1 ms.
const QUICK_STEPS: usize = 20_000;

/// Returns the captures of a match, or all of it if the pattern has none.
fn captures(lua: &Lua, text: &[u8], found: &PatternMatch) -> Result<MultiValue> {
    if found.captures.is_empty() {
        return Ok(MultiValue::from_vec(vec![first(lua, text, found)?]));
    }
    found.captures.iter().map(|capture| value(lua, text, *capture)).collect()
}

/// Returns the first capture of a match, or all of it.
fn first(lua: &Lua, text: &[u8], found: &PatternMatch) -> Result<Value> {
    let Range { start: from, end: to } = found.range;
    value(lua, text, found.captures.first().copied().unwrap_or(Capture::Text { from, to }))
}

fn value(lua: &Lua, text: &[u8], capture: Capture) -> Result<Value> {
    match capture {
        Capture::Text { from, to } => lua.create_string(&text[from..to]).map(Value::String),
        Capture::Position(at) => Ok(position(at + 1)),
    }
}

fn position(at: usize) -> Value {
    Value::Integer(i64::try_from(at).expect("a text in memory is shorter than 2^63 bytes"))
}

fn none() -> MultiValue {
    MultiValue::from_vec(vec![Value::Nil])
}

/// Returns the byte at which a search begins. Negative positions count from the end. `None` is
/// behind the end.
fn start(init: Option<i64>, length: usize) -> Option<usize> {
    let init = init.unwrap_or(1);
    let back = usize::try_from(init.unsigned_abs()).unwrap_or(usize::MAX);
    let from = match init {
        0 => 0,
        1.. => back - 1,
        _ => length.saturating_sub(back),
    };
    (from <= length).then_some(from)
}

fn find(
    lua: &Lua,
    matcher: &Matcher,
    text: &LuaString,
    pattern: &LuaString,
    init: Option<i64>,
    is_plain: bool,
) -> Result<MultiValue> {
    let text = text.as_bytes();
    let plain = pattern.as_bytes();
    let Some(from) = start(init, text.len()) else { return Ok(none()) };
    if is_plain || !plain.iter().any(|byte| b"^$*+?.([%-".contains(byte)) {
        let found = memchr::memmem::find(&text[from..], &plain).map(|at| from + at);
        let Some(at) = found else { return Ok(none()) };
        return Ok(MultiValue::from_vec(vec![position(at + 1), position(at + plain.len())]));
    }
    let found = matcher.search(&text, &matcher.pattern(pattern), from, None)?;
    let Some(found) = found else { return Ok(none()) };
    let ends = [position(found.range.start + 1), position(found.range.end)];
    let captures = found.captures.iter().map(|capture| value(lua, &text, *capture));
    ends.into_iter().map(Ok).chain(captures).collect()
}

/// What `gsub` puts in the place of a match.
enum Replacement {
    Text(LuaString),
    Table(Table),
    Function(Function),
}

impl Replacement {
    fn of(lua: &Lua, value: Value) -> Result<Self> {
        match value {
            text @ (Value::String(_) | Value::Integer(_) | Value::Number(_)) => {
                Ok(Self::Text(lua.coerce_string(text)?.expect("numbers have a text")))
            }
            Value::Table(table) => Ok(Self::Table(table)),
            Value::Function(function) => Ok(Self::Function(function)),
            other => Err(Error::runtime(format!(
                "string.gsub: the replacement is a {}: use a string, a table or a function",
                other.type_name()
            ))),
        }
    }

    /// Appends the replacement of a match.
    fn append(
        &self,
        lua: &Lua,
        text: &[u8],
        found: &PatternMatch,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let replacement = match self {
            Self::Text(template) => return fill(lua, text, found, &template.as_bytes(), out),
            Self::Table(table) => table.get(first(lua, text, found)?)?,
            Self::Function(function) => function.call(captures(lua, text, found)?)?,
        };
        match replacement {
            Value::Nil | Value::Boolean(false) => {
                out.extend_from_slice(&text[found.range.clone()]);
            }
            text @ (Value::String(_) | Value::Integer(_) | Value::Number(_)) => {
                let text = lua.coerce_string(text)?.expect("numbers have a text");
                out.extend_from_slice(&text.as_bytes());
            }
            other => {
                let what = other.type_name();
                return Err(Error::runtime(format!("invalid replacement value (a {what})")));
            }
        }
        Ok(())
    }
}

/// Appends a template, in which `%0` to `%9` stand for captures.
fn fill(
    lua: &Lua,
    text: &[u8],
    found: &PatternMatch,
    template: &[u8],
    out: &mut Vec<u8>,
) -> Result<()> {
    let mut rest = template.iter();
    while let Some(&byte) = rest.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        match rest.next() {
            Some(b'%') => out.push(b'%'),
            Some(b'0') => out.extend_from_slice(&text[found.range.clone()]),
            Some(&digit @ b'1'..=b'9') => {
                let index = usize::from(digit - b'1');
                let captured = match found.captures.get(index) {
                    Some(capture) => value(lua, text, *capture)?,
                    None if index == 0 => first(lua, text, found)?,
                    None => {
                        return Err(Error::runtime(format!(
                            "invalid capture index %{} in replacement string",
                            char::from(digit)
                        )));
                    }
                };
                let captured = lua.coerce_string(captured)?.expect("captures have a text");
                out.extend_from_slice(&captured.as_bytes());
            }
            _ => return Err(Error::runtime("invalid use of '%' in replacement string")),
        }
    }
    Ok(())
}

fn replace(
    lua: &Lua,
    matcher: &Matcher,
    max_bytes: usize,
    text: &[u8],
    pattern: &Pattern,
    replacement: &Replacement,
    max_count: Option<i64>,
) -> Result<(LuaString, usize)> {
    let max_count =
        max_count.map_or(usize::MAX, |max_count| usize::try_from(max_count).unwrap_or(0));
    let mut out = Vec::with_capacity(text.len());
    let mut count = 0;
    let mut at = 0;
    let mut last = None;
    while count < max_count && !(pattern.is_anchored && count > 0) {
        let Some(found) = matcher.search(text, pattern, at, last)? else { break };
        out.extend_from_slice(&text[at..found.range.start]);
        replacement.append(lua, text, &found, &mut out)?;
        count += 1;
        at = found.range.end;
        last = Some(found.range.end);
        // The memory limit sees only the finished string.
        if out.len() > max_bytes {
            return Err(Error::MemoryError("string.gsub".to_owned()));
        }
    }
    out.extend_from_slice(&text[at..]);
    Ok((lua.create_string(out)?, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Evaluates an expression with Lua's own functions and with ours.
    fn both(expression: &str) -> [std::result::Result<String, String>; 2] {
        let theirs = Lua::new();
        let ours = Lua::new();
        let budget = Rc::new(Budget::default());
        budget.set_left(1 << 20);
        install(&ours, &budget, 1 << 10).unwrap();
        [theirs, ours].map(|lua| {
            let script = format!(
                "local said = table.pack({expression})
                for n = 1, said.n do said[n] = tostring(said[n]) end
                return table.concat(said, '|')"
            );
            lua.load(script).eval::<String>().map_err(|error| error.to_string())
        })
    }

    #[test]
    fn the_functions_do_what_they_do_in_lua() {
        for expression in [
            "('a,b,,c'):gsub(',', ';')",
            "('a,b,,c'):gsub('(%w*),', '%1%%', 2)",
            "('hello world'):gsub('o', {o = 0})",
            "('hello world'):gsub('%w+', function(word) return word:upper() end)",
            "('hello world'):gsub('(h)(e)', '%2%1%0')",
            "('hello'):gsub('', '-')",
            "('hello'):gsub('^h', 'j')",
            "('hhh'):gsub('^h', 'j')",
            "('abc'):gsub('b*', 'x')",
            "('abc'):gsub('()', '%1')",
            "('abc'):gsub('b', 7)",
            "('abc'):gsub('b', false)",
            "('abc'):gsub('b', function() return {} end)",
            "('abc'):gsub('b', '%')",
            "('abc'):gsub('b', '%2')",
            "('abc'):gsub('b', 'x', 0)",
            "('abc'):gsub('b', 'x', -1)",
            "('a=1, b=2'):match('(%w)=(%w)', 3)",
            "('a=1, b=2'):match('%w=%w', -3)",
            "('abc'):match('()b()')",
            "('abc'):match('x')",
            "('abc'):match('', 10)",
            "('abc'):match('', 4)",
            "('a.b'):find('.', 1, true)",
            "('a.b'):find('.', 2, true)",
            "('a.b'):find('', 4)",
            "('a.b'):find('', 5)",
            "('a.b'):find('%.', -9)",
            "('a.b'):find('(.)%.')",
            "(function() local all = {} for k, v in ('a=1, b=2'):gmatch('(%w)=(%w)') do \
                all[#all + 1] = k .. v end return table.concat(all, ' ') end)()",
            "(function() local all = {} for k in ('abc'):gmatch('()') do \
                all[#all + 1] = k end return table.concat(all, ' ') end)()",
            "(function() local all = {} for k in ('one two'):gmatch('%a*') do \
                all[#all + 1] = '<' .. k .. '>' end return table.concat(all) end)()",
        ] {
            let [theirs, ours] = both(expression);
            match (&theirs, &ours) {
                (Ok(theirs), Ok(ours)) => assert_eq!(theirs, ours, "{expression}"),
                _ => assert!(theirs.is_err() && ours.is_err(), "{expression}: {theirs:?} {ours:?}"),
            }
        }
    }

    #[test]
    fn a_replacement_cannot_outgrow_the_memory_of_a_call() {
        let [theirs, ours] = both("#('a'):rep(100):gsub('a', ('b'):rep(100))");
        assert!(theirs.is_ok() && ours.unwrap_err().contains("memory"));
    }
}
