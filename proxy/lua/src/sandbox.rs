//! A state of Lua for one script, and the calls of its functions.

use std::cell::RefCell;
use std::rc::Rc;

use mlua::chunk::ChunkMode;
use mlua::thread::ThreadStatus;
use mlua::{
    Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table,
    Thread, Value, VmState,
};

use crate::budget::{Budget, CallLimits, Remaining};
use crate::error::ScriptError;
use crate::strings;

/// A state of Lua with one script. It belongs to one thread.
#[derive(Debug)]
pub struct Sandbox {
    lua: Lua,
    name: Box<str>,
    /// The functions and values that the script has defined.
    defined: Table,
    budget: Rc<Budget>,
    limits: CallLimits,
    /// Coroutines that have finished a call. Using them again saves more than a microsecond.
    idle: RefCell<Vec<Thread>>,
}

/// A function that a script has defined.
#[derive(Debug)]
pub struct ScriptFunction {
    function: Function,
    /// Its first line.
    line: Option<u32>,
}

/// The call of a function. A call that is dropped early does not continue.
#[derive(Debug)]
pub struct ScriptCall {
    sandbox: Rc<Sandbox>,
    thread: Thread,
    remaining: Remaining,
    line: Option<u32>,
}

/// How far a call has come.
#[derive(Debug)]
pub enum Progress {
    /// The function has returned these values.
    Returned(MultiValue),
    /// The script has called a host function that suspends it: its name, and the arguments.
    /// Continue the call with the result.
    Suspended(String, MultiValue),
}

/// How many instructions run between two checks of the limits. Even if each copies a string of 1
/// MiB, that takes 10 ms.
const TICK: u32 = 100;

/// Loading a script gets this many times the budget of a call, because it may build tables.
const LOAD_FACTOR: u32 = 100;

/// The most idle coroutines. Each takes about a kilobyte.
const IDLE_MAX: usize = 64;

/// The memory of a script beyond which calls fail, however little they use themselves. Many
/// suspended calls may add up.
const STATE_BYTES: usize = 64 << 20;

impl Sandbox {
    /// Loads a script. `name` appears in errors. Functions named in `suspending` suspend the script
    /// when it calls them, and `add` may add others to its globals.
    pub fn load(
        name: &str,
        text: &str,
        limits: CallLimits,
        suspending: &[&str],
        add: impl FnOnce(&Lua, &Table) -> mlua::Result<()>,
    ) -> Result<Self, ScriptError> {
        let budget = Rc::new(Budget::default());
        let loaded = Self::new_lua(&budget, limits.bytes, suspending, add)
            .and_then(|lua| Ok((run(&lua, name, text, &budget, limits)?, lua)));
        let (defined, lua) = loaded.map_err(|error| ScriptError::of(name, None, &error))?;
        budget.set_limit(limits.instructions, 1);
        Ok(Self { lua, name: name.into(), defined, budget, limits, idle: RefCell::default() })
    }

    /// Creates a Lua state with the safe libraries, the host functions and the budget checks.
    fn new_lua(
        budget: &Rc<Budget>,
        bytes: usize,
        suspending: &[&str],
        add: impl FnOnce(&Lua, &Table) -> mlua::Result<()>,
    ) -> mlua::Result<Lua> {
        let libraries = StdLib::COROUTINE | StdLib::STRING | StdLib::TABLE | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let globals = lua.globals();
        let strings: Table = globals.get("string")?;
        let quick = lua.create_table()?;
        for name in ["find", "match"] {
            quick.set(name, strings.get::<Function>(name)?)?;
        }
        strings::install(&lua, budget, bytes)?;
        let quick_length =
            |_: &Lua, pattern: LuaString| Ok(strings::quick_length(&pattern.as_bytes()));
        globals.set("quick_length", lua.create_function(quick_length)?)?;
        let shared_budget = Rc::clone(budget);
        let check = move |_: &Lua, ()| shared_budget.check().map_err(mlua::Error::external);
        globals.set("check", lua.create_function(check)?)?;
        let shared_budget = Rc::clone(budget);
        let spend = move |_: &Lua, instructions: f64| {
            // The conversion has bounds, and a negative number has no cost.
            shared_budget.spend_on_work(instructions as u64).map_err(mlua::Error::external)
        };
        globals.set("spend", lua.create_function(spend)?)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=mandoline");
        let suspends: Function = prelude.call(quick)?;
        for name in suspending {
            globals.set(*name, suspends.call::<Function>(*name)?)?;
        }
        add(&lua, &globals)?;
        install_budget_hook(&lua, budget)?;
        Ok(lua)
    }

    /// Returns a function that the script has defined.
    pub fn function(&self, name: &str) -> Option<ScriptFunction> {
        let function: Function = self.defined.raw_get(name).ok()?;
        let line = function.info().line_defined.and_then(|line| u32::try_from(line).ok());
        Some(ScriptFunction { function, line })
    }

    /// Returns the names of all functions that the script has defined, in alphabetical order.
    pub fn function_names(&self) -> Vec<String> {
        let defined = self.defined.pairs::<Value, Value>().filter_map(Result::ok);
        let mut names: Vec<String> = defined
            .filter(|(_, value)| value.is_function())
            .filter_map(|(name, _)| Some(name.as_string()?.to_string_lossy()))
            .collect();
        names.sort();
        names
    }

    /// Returns the state, for values that are passed to the script.
    pub const fn lua(&self) -> &Lua {
        &self.lua
    }

    /// Prepares the call of a function.
    pub fn call(self: &Rc<Self>, called: &ScriptFunction) -> Result<ScriptCall, ScriptError> {
        let ScriptFunction { function, line } = called;
        let idle = self.idle.borrow_mut().pop();
        let thread = match idle {
            Some(thread) => thread.reset(function.clone()).map(|()| thread),
            None => self.lua.create_thread(function.clone()),
        };
        let thread = thread.map_err(|error| ScriptError::of(&self.name, *line, &error))?;
        let sandbox = Rc::clone(self);
        let remaining = self.budget.whole();
        Ok(ScriptCall { sandbox, thread, remaining, line: *line })
    }
}

/// Checks the budget every `TICK` instructions. The error names the script's current line.
fn install_budget_hook(lua: &Lua, budget: &Rc<Budget>) -> mlua::Result<()> {
    let shared_budget = Rc::clone(budget);
    lua.set_global_hook(HookTriggers::new().every_nth_instruction(TICK), move |_, at| {
        shared_budget.tick(TICK.into()).map(|()| VmState::Continue).map_err(|exceeded| {
            let file = at.source().short_src;
            let line = at.current_line();
            let file = file.unwrap_or_default();
            let line = line.map_or_else(String::new, |line| format!(":{line}"));
            mlua::Error::runtime(format!("{file}{line}: {exceeded}"))
        })
    })
}

/// Runs the script, and returns what it has defined. From then on its globals cannot be assigned.
fn run(
    lua: &Lua,
    name: &str,
    text: &str,
    budget: &Budget,
    limits: CallLimits,
) -> mlua::Result<Table> {
    budget.set_limit(limits.instructions, LOAD_FACTOR);
    budget.begin(&budget.whole());
    lua.set_memory_limit(lua.used_memory() + STATE_BYTES)?;
    let script = lua.load(text).set_name(format!("={name}")).set_mode(ChunkMode::Text);
    // A coroutine has the hook, and the main thread does not.
    lua.create_thread(script.into_function()?)?.resume::<()>(())?;
    freeze_globals(lua)
}

/// Moves the globals into a new table, and returns it. Scripts can then only read them.
fn freeze_globals(lua: &Lua) -> mlua::Result<Table> {
    let globals = lua.globals();
    let defined = lua.create_table()?;
    for pair in globals.pairs::<Value, Value>() {
        let (name, value) = pair?;
        defined.raw_set(name, value)?;
    }
    globals.clear()?;
    let refuse = |_: &Lua, (_, name): (Value, Value)| -> mlua::Result<()> {
        let name = name.to_string()?;
        Err(mlua::Error::runtime(format!(
            "the script assigns the global {name} during a request: write `local {name}`"
        )))
    };
    let meta = lua.create_table()?;
    meta.set("__index", &defined)?;
    meta.set("__newindex", lua.create_function(refuse)?)?;
    meta.set("__metatable", false)?;
    globals.set_metatable(Some(meta))?;
    Ok(defined)
}

impl ScriptCall {
    /// Returns the state, for values that are passed to the script.
    pub fn lua(&self) -> &Lua {
        &self.sandbox.lua
    }

    /// Begins the call with the arguments of the function.
    pub fn begin(&mut self, arguments: impl IntoLuaMulti) -> Result<Progress, ScriptError> {
        self.run(arguments)
    }

    /// Continues the call with the results of a host function.
    pub fn resume(&mut self, results: impl IntoLuaMulti) -> Result<Progress, ScriptError> {
        let results = results.into_lua_multi(&self.sandbox.lua);
        let mut results = results.map_err(|error| self.error(&error))?;
        results.push_front(Value::Nil);
        self.run(results)
    }

    /// Continues the call with an error of a host function. It names the line that called the
    /// function.
    pub fn fail(&mut self, why: &str) -> Result<Progress, ScriptError> {
        self.run(why)
    }

    fn run(&mut self, values: impl IntoLuaMulti) -> Result<Progress, ScriptError> {
        let Sandbox { lua, budget, limits, .. } = &*self.sandbox;
        let limit = (lua.used_memory() + limits.bytes).min(STATE_BYTES);
        lua.set_memory_limit(limit).map_err(|error| self.error(&error))?;
        budget.begin(&self.remaining);
        let values: mlua::Result<MultiValue> = self.thread.resume(values);
        self.remaining = budget.end();
        let mut values = values.map_err(|error| self.error(&error))?;
        if self.thread.status() == ThreadStatus::Finished {
            return Ok(Progress::Returned(values));
        }
        let Some(Value::String(host_call)) = values.pop_front() else {
            unreachable!("only host functions can suspend a script");
        };
        Ok(Progress::Suspended(host_call.to_string_lossy(), values))
    }

    fn error(&self, error: &mlua::Error) -> ScriptError {
        ScriptError::of(&self.sandbox.name, self.line, error)
    }
}

impl Drop for ScriptCall {
    fn drop(&mut self) {
        let mut idle = self.sandbox.idle.borrow_mut();
        if self.thread.status() == ThreadStatus::Finished && idle.len() < IDLE_MAX {
            idle.push(self.thread.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: CallLimits = CallLimits { instructions: 100_000, bytes: 1 << 20 };

    fn load(text: &str) -> Result<Rc<Sandbox>, ScriptError> {
        Sandbox::load("shop.lua", text, LIMITS, &["ask"], |_, _| Ok(())).map(Rc::new)
    }

    /// Calls the function `f` of a script without arguments.
    fn call(text: &str) -> Result<Progress, ScriptError> {
        let sandbox = load(text)?;
        let f = sandbox.function("f").expect("the script defines f");
        sandbox.call(&f)?.begin(())
    }

    fn returned(text: &str) -> String {
        match call(text).unwrap() {
            Progress::Returned(values) => {
                let texts = values.iter().map(|value| value.to_string().unwrap());
                texts.collect::<Vec<_>>().join("|")
            }
            suspended => panic!("{suspended:?}"),
        }
    }

    fn fault(text: &str) -> String {
        call(text).unwrap_err().to_string()
    }

    #[test]
    fn a_script_has_no_way_out() {
        for name in [
            "io",
            "os",
            "debug",
            "package",
            "require",
            "load",
            "loadfile",
            "dofile",
            "print",
            "coroutine",
            "collectgarbage",
            "warn",
            "xpcall",
            "_G",
            "check",
            "spend",
            "utf8",
            "loadstring",
            "module",
            "string.dump",
        ] {
            assert_eq!(returned(&format!("function f() return {name} end")), "nil", "{name}");
        }
        assert_eq!(returned("function f() return getmetatable('') end"), "false");
        assert_eq!(returned("function f() return getmetatable(_ENV) end"), "false");
        let fault = load("\x1bLua").unwrap_err().to_string();
        assert!(fault.contains("binary chunk"), "{fault}");
    }

    #[test]
    fn a_long_string_is_named_as_the_cause() {
        let fault = fault("function f() return string.rep('x', 1e9) end");
        assert!(fault.contains("it builds a long string"), "{fault}");
    }

    #[test]
    fn a_fault_names_its_line() {
        let begins = |text: &str, with: &str| {
            let fault = fault(text);
            assert!(fault.starts_with(with) && !fault.contains('\n'), "{fault}");
        };
        begins("function f()\n  return x.y\nend", "shop.lua:2: attempt to index a nil value");
        begins("function f()\n\n  error('no shop')\nend", "shop.lua:3: no shop");
        begins("function f()\n  error({})\nend", "shop.lua");
        begins("function f()\n  local x = ('a'):match('[')\nend", "shop.lua:2: malformed pattern");
        begins(
            "\nfunction f()\n  return ('a'):match('[')\nend",
            "shop.lua:2: in this function: malformed pattern",
        );
        begins(
            "function f()\n  local x = ('a'):rep({})\nend",
            "shop.lua:2: bad argument #2 to 'rep'",
        );
        begins("function f()\n  x = 1\nend", "shop.lua:2: the script assigns the global x");
        let syntax = load("function f(\n").unwrap_err().to_string();
        assert!(syntax.starts_with("shop.lua:1:") || syntax.starts_with("shop.lua:2:"), "{syntax}");
    }

    #[test]
    fn a_call_ends_at_its_limits() {
        for (what, body) in [
            ("a loop", "while true do end"),
            (
                "a loop that catches errors",
                "while true do pcall(function() while true do end end) end",
            ),
            ("recursion", "local function g() return g() end return g()"),
            ("a sort", "table.sort({3, 2, 1}, function() while true do end end)"),
            ("upper case", "local x = ('xxxxxxxx'):rep(50000) while true do x:upper() end"),
            (
                "a sort that catches errors",
                "table.sort({3, 2, 1}, function() while true do pcall(function() while true do end end) end end)",
            ),
            ("long strings", "while true do local x = ('xxxx'):rep(99999) end"),
            (
                "joined strings",
                "local x = ('xxxxxxxx'):rep(50000) while true do local y = x .. 'y' end",
            ),
            ("a pattern", "return ('a'):rep(9000):match('.-.-.-.-b')"),
            ("a short pattern", "return ('a'):rep(300):rep(300):match('.-b')"),
            ("a longer pattern", "return ('a'):rep(300):rep(300):match('.-.-b')"),
            ("a pattern for gsub", "return ('a'):rep(9000):gsub('.-.-.-.-b', '')"),
            ("a pattern for gmatch", "for x in ('a'):rep(9000):gmatch('.-.-.-.-b') do end"),
            ("a move", "table.move({}, 1, 1 << 60, 2)"),
            (
                "a length",
                "table.insert(setmetatable({}, {__len = function() return 1 << 60 end}), 1, 1)",
            ),
            ("a finaliser", "setmetatable({}, {__gc = function() while true do end end})"),
        ] {
            let fault = fault(&format!("function f() {body} end"));
            assert!(
                ["was stopped", "cannot use the metamethod"].iter().any(|why| fault.contains(why)),
                "{what}: {fault}"
            );
        }
    }

    #[test]
    fn slow_instructions_end_at_the_limit_of_cpu_time() {
        // With so many instructions, each of these loops would run for hours.
        let limits = CallLimits { instructions: u32::MAX, ..LIMITS };
        for work in ["x:upper()", "local y = x .. 'y'", "local y = ('xxxx'):rep(99999)"] {
            let text = format!(
                "function f() local x = ('xxxxxxxx'):rep(25000) while true do {work} end end"
            );
            let sandbox = Sandbox::load("shop.lua", &text, limits, &[], |_, _| Ok(()));
            let sandbox = Rc::new(sandbox.unwrap());
            let f = sandbox.function("f").unwrap();
            let fault = sandbox.call(&f).unwrap().begin(()).unwrap_err().to_string();
            assert!(fault.contains("it had used a processor for 3 ms"), "{work}: {fault}");
        }
    }

    #[test]
    fn memory_is_limited_for_each_call() {
        let hoard = "local t, x = {}, ('xxxxxxxxx'):rep(1000) for n = 1, 999 do t[n] = x .. n end return #t";
        let fault = fault(&format!("function f() {hoard} end"));
        assert!(
            fault.contains("the script was stopped because it used too much memory"),
            "{fault}"
        );
        // What one call has used is free for the next one.
        let sandbox = load("function f() return #('xxxxxxxx'):rep(50000) end").unwrap();
        let f = sandbox.function("f").unwrap();
        for _ in 0..100 {
            sandbox.call(&f).unwrap().begin(()).unwrap();
        }
    }

    #[test]
    fn calls_wait_side_by_side() {
        let sandbox = load("function f(n) return ask('a', n) + ask('b', n) end").unwrap();
        let f = sandbox.function("f").unwrap();
        let mut calls: Vec<_> = (0..3).map(|_| sandbox.call(&f).unwrap()).collect();
        let host_call = |progress| match progress {
            Progress::Suspended(name, arguments) => {
                let texts = arguments.iter().map(|value| value.to_string().unwrap());
                format!("{name} {}", texts.collect::<Vec<_>>().join(" "))
            }
            Progress::Returned(values) => format!("{values:?}"),
        };
        for (n, call) in calls.iter_mut().enumerate() {
            assert_eq!(host_call(call.begin(n).unwrap()), format!("ask a {n}"));
        }
        for (n, call) in calls.iter_mut().enumerate() {
            assert_eq!(host_call(call.resume(n * 10).unwrap()), format!("ask b {n}"));
        }
        for (n, call) in calls.iter_mut().enumerate() {
            assert_eq!(
                host_call(call.resume(n).unwrap()),
                format!("{:?}", MultiValue::from_iter([Value::Integer(11 * n as i64)]))
            );
        }
        // Finished coroutines are used again, and one that was dropped early is not.
        drop(calls.pop());
        let mut early = sandbox.call(&f).unwrap();
        early.begin(1).unwrap();
        drop(early);
        assert_eq!(host_call(sandbox.call(&f).unwrap().begin(7).unwrap()), "ask a 7");
    }

    #[test]
    fn an_error_of_the_host_names_the_line_that_called_it() {
        let sandbox = load("function f()\n  return 1 + ask('x')\nend").unwrap();
        let mut call = sandbox.call(&sandbox.function("f").unwrap()).unwrap();
        call.begin(()).unwrap();
        assert_eq!(
            call.fail("no such table").unwrap_err().to_string(),
            "shop.lua:2: no such table"
        );
    }

    #[test]
    fn a_script_that_does_not_end_is_not_loaded() {
        let fault = load("while true do end").unwrap_err().to_string();
        assert!(fault.starts_with("shop.lua:1: the script was stopped"), "{fault}");
    }
}
