//! The scripts of routes.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use mandoline_core::named_enum;
use mandoline_lua::budget::CallLimits;
use mandoline_lua::error::ScriptError;
use mandoline_lua::sandbox::Sandbox;
use mlua::{Lua, Table};

/// A script in Lua. It defines a function for each stage at which it acts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptConfig {
    /// The name of its file, for errors.
    pub name: Arc<str>,
    /// Its text.
    pub text: Arc<str>,
}

named_enum! {
    /// A stage at which a script can act, with the name of the function.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum ScriptStage {
        /// `admit(request)`, before the key is known.
        Admit = "admit",
        /// `key(request)`, which returns the key.
        Key = "key",
        /// `store(request, response)`, before the cache gets the response.
        Store = "store",
        /// `respond(request, response)`, before the client gets the response.
        Respond = "respond",
    }
}

/// The proxy's own functions. Each suspends the script until the proxy has carried out the action.
const HOST_FUNCTIONS: [&str; 7] = ["answer", "body", "count", "lookup", "pause", "redirect", "tag"];

impl ScriptConfig {
    /// Returns an error if no route could use the script.
    pub fn check(&self) -> Result<(), ScriptError> {
        self.load(CallLimits::default()).map(drop)
    }

    /// Returns true if the script finds the key of a request.
    pub(crate) fn finds_key(&self) -> bool {
        let loaded = self.load(CallLimits::default());
        loaded.is_ok_and(|sandbox| sandbox.function(ScriptStage::Key.as_str()).is_some())
    }

    /// Returns the names of the functions that the script defines.
    pub fn function_names(&self) -> Vec<String> {
        let loaded = self.load(CallLimits::default());
        loaded.map_or_else(|_| Vec::new(), |sandbox| sandbox.function_names())
    }

    /// Loads the script into a state of its own.
    pub(crate) fn load(&self, limits: CallLimits) -> Result<Sandbox, ScriptError> {
        let sandbox = Sandbox::load(&self.name, &self.text, limits, &HOST_FUNCTIONS, add_clock)?;
        if ScriptStage::ALL.iter().all(|stage| sandbox.function(stage.as_str()).is_none()) {
            return Err(ScriptError::new(format!(
                "{}: the script has no function for a stage: define admit(request), key(request), store(request, response) or respond(request, response)",
                self.name
            )));
        }
        Ok(sandbox)
    }
}

/// Adds `now()`, which returns the seconds since 1970 as Lua's `os.time()` does.
fn add_clock(lua: &Lua, globals: &Table) -> mlua::Result<()> {
    let now = |_: &Lua, ()| {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        Ok(since.unwrap_or_default().as_secs())
    };
    globals.set("now", lua.create_function(now)?)
}
