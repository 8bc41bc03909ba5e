//! Lua's patterns in the sandbox, compared with Lua's own functions. The input has four lines: a
//! pattern, a replacement, a position, and the text.

use std::rc::Rc;

use mandoline_lua::budget::CallLimits;
use mandoline_lua::sandbox::{Progress, Sandbox};
use mlua::{BString, Function, Lua, LuaString, Variadic};

use crate::common::fields;

thread_local! {
    static OURS: Rc<Sandbox> = {
        let sandbox = Sandbox::load("fuzz", SCRIPT, CallLimits::default(), &[], |_, _| Ok(()));
        Rc::new(sandbox.expect("the script loads"))
    };
    static THEIRS: Lua = {
        let lua = Lua::new();
        lua.load(SCRIPT).exec().expect("the script loads");
        lua
    };
}

pub(crate) fn check(input: &[u8]) -> bool {
    let fields = fields(input);
    // Lua's own functions have no limit, so they get only what ours finish within their budget.
    let Some(ours) = OURS.with(|sandbox| in_sandbox(sandbox, fields)) else { return false };
    let theirs = THEIRS.with(|lua| in_plain_lua(lua, fields));
    let is_too_deep = theirs.contains("pattern too complex");
    assert!(ours == theirs || is_too_deep, "we find {ours}, and Lua finds {theirs}");
    !ours.contains("error")
}

fn in_sandbox(sandbox: &Rc<Sandbox>, fields: [&[u8]; 4]) -> Option<String> {
    let function = sandbox.function("search").expect("the script has it");
    let mut call = sandbox.call(&function).expect("a call can begin");
    let Progress::Returned(values) = call.begin(arguments(fields)).ok()? else {
        panic!("the script waits for nothing");
    };
    let text = escaped(values[0].as_string().expect("the script returns a text"));
    (!text.contains("memory")).then_some(text)
}

fn in_plain_lua(lua: &Lua, fields: [&[u8]; 4]) -> String {
    let function: Function = lua.globals().get("search").expect("the script has it");
    escaped(&function.call(arguments(fields)).expect("the script catches all errors"))
}

fn arguments(fields: [&[u8]; 4]) -> Variadic<BString> {
    fields.into_iter().map(BString::from).collect()
}

fn escaped(text: &LuaString) -> String {
    text.as_bytes().escape_ascii().to_string()
}

/// Runs all four functions, and returns their results as one text.
const SCRIPT: &str = r#"
local function show(ok, ...)
  if not ok then
    local why = tostring(...)
    return why:find("memory", 1, true) and "memory" or why:match("pattern too complex") or "error"
  end
  local values = table.pack(...)
  for n = 1, values.n do values[n] = ("%q"):format(values[n]) end
  return table.concat(values, ",")
end

function search(pattern, replacement, position, text)
  local from = math.tointeger(tonumber(position) or 1)
  local function all()
    local found = {}
    for first, second in text:gmatch(pattern, from) do found[#found + 1] = show(true, first, second) end
    return table.concat(found, " ")
  end
  local function replace()
    -- Lua overlooks an unfinished capture unless it needs all captures, as for a function.
    text:gsub(pattern, function() end)
    return text:gsub(pattern, replacement)
  end
  return table.concat({
    show(pcall(string.find, text, pattern, from)),
    show(pcall(string.match, text, pattern, from)),
    show(pcall(replace)),
    show(pcall(all)),
  }, " | ")
end
"#;
