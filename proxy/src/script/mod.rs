//! Scripts of routes: what they see of a request, and what they ask the proxy to do.
//!
//! A script never waits by itself. It asks for an [`Action`], and `scripted` carries that out.

pub(crate) mod counts;
pub(crate) mod objects;
pub(crate) mod action;

use std::cell::RefCell;
use std::rc::Rc;

use mandoline_lua::budget::CallLimits;
use mandoline_lua::error::ScriptError;
use mandoline_lua::sandbox::{Progress, Sandbox, ScriptCall, ScriptFunction};
use mandoline_plumbing::log_throttle::LogThrottle;
use mlua::{BString, MultiValue};

use crate::config::script::{ScriptConfig, ScriptStage};
use crate::script::action::Action;
use crate::script::objects::{LentMessages, Objects};

/// A script as loaded by one worker.
#[derive(Debug)]
pub(crate) struct RouteScript {
    pub(crate) config: ScriptConfig,
    /// A script that draws random numbers may load once and fail the next time.
    loaded: Result<LoadedScript, ScriptError>,
    /// The objects of finished calls. Making new ones takes longer than a short script.
    idle: RefCell<Vec<Rc<Objects>>>,
    pub(crate) log_throttle: LogThrottle,
}

#[derive(Debug)]
struct LoadedScript {
    sandbox: Rc<Sandbox>,
    /// The function of each stage, in the order of `ScriptStage::ALL`.
    functions: [Option<ScriptFunction>; 4],
}

/// A function that is running.
#[derive(Debug)]
pub(crate) struct ScriptRun {
    script: Rc<RouteScript>,
    call: ScriptCall,
    objects: Rc<Objects>,
}

/// The state of a function when it stops running.
#[derive(Debug)]
pub(crate) enum ScriptStep {
    /// It has returned.
    Returned(MultiValue),
    /// It waits for the result of an action.
    Suspended(Action),
}

/// The result of an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ActionResult {
    Nothing,
    Text(Vec<u8>),
    Number(u64),
    /// The action failed. The script can catch this error.
    Failed(String),
}

/// The most idle objects. Each takes less than a kilobyte.
const IDLE_MAX: usize = 64;

impl RouteScript {
    pub(crate) fn load(config: &ScriptConfig, limits: CallLimits) -> Self {
        let loaded = config.load(limits).map(|sandbox| LoadedScript {
            functions: ScriptStage::ALL.map(|stage| sandbox.function(stage.as_str())),
            sandbox: Rc::new(sandbox),
        });
        let idle = RefCell::default();
        let log_throttle = LogThrottle::default();
        Self { config: config.clone(), loaded, idle, log_throttle }
    }

    /// Returns true if the script acts at this stage. One that cannot be loaded fails at the first.
    pub(crate) fn acts_at(&self, stage: ScriptStage) -> bool {
        match &self.loaded {
            Ok(loaded) => loaded.functions[stage as usize].is_some(),
            Err(_) => stage == ScriptStage::Admit,
        }
    }

    /// Makes an error of the script, for a result that the proxy cannot use.
    pub(crate) fn error(&self, why: &str) -> ScriptError {
        ScriptError::new(format!("{}: {why}", self.config.name))
    }

    /// Prepares the function of a stage, which must exist.
    pub(crate) fn run(self: &Rc<Self>, stage: ScriptStage) -> Result<ScriptRun, ScriptError> {
        let LoadedScript { sandbox, functions } = self.loaded.as_ref().map_err(Clone::clone)?;
        let function = functions[stage as usize].as_ref();
        let call = sandbox.call(function.expect("the script acts at this stage"))?;
        let idle = self.idle.borrow_mut().pop();
        let objects = idle.map_or_else(|| Objects::new(sandbox.lua()).map(Rc::new), Ok);
        let objects = objects.map_err(|error| self.error(&format!("cannot begin: {error}")))?;
        Ok(ScriptRun { script: Rc::clone(self), call, objects })
    }
}

impl ScriptRun {
    /// Calls the function, which sees the request and the response that it was lent.
    pub(crate) fn begin(&mut self) -> Result<ScriptStep, ScriptError> {
        let progress = self.call.begin(self.objects.arguments())?;
        self.step(progress)
    }

    /// Continues the function with the result of its action.
    pub(crate) fn resume(&mut self, result: ActionResult) -> Result<ScriptStep, ScriptError> {
        let progress = match result {
            ActionResult::Nothing => self.call.resume(()),
            ActionResult::Text(text) => self.call.resume(BString::from(text)),
            ActionResult::Number(number) => self.call.resume(number),
            ActionResult::Failed(why) => self.call.fail(&why),
        }?;
        self.step(progress)
    }

    /// Parses the next action. A script that calls a function with wrong arguments gets an error
    /// there.
    fn step(&mut self, mut progress: Progress) -> Result<ScriptStep, ScriptError> {
        loop {
            let (name, arguments) = match progress {
                Progress::Returned(values) => return Ok(ScriptStep::Returned(values)),
                Progress::Suspended(name, arguments) => (name, arguments),
            };
            match Action::parse(self.call.lua(), &name, arguments) {
                Ok(action) => return Ok(ScriptStep::Suspended(action)),
                Err(why) => progress = self.call.fail(&why)?,
            }
        }
    }

    /// Returns what the script can read and change. It is lent to the script until somebody takes
    /// it back.
    pub(crate) fn lent(&self) -> &LentMessages {
        &self.objects.lent
    }
}

impl Drop for ScriptRun {
    fn drop(&mut self) {
        self.lent().request.take();
        self.lent().response.take();
        let mut idle = self.script.idle.borrow_mut();
        if idle.len() < IDLE_MAX {
            idle.push(Rc::clone(&self.objects));
        }
    }
}
