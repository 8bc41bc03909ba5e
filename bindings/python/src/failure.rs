//! Converts errors to the exceptions of `mandoline_sharding._errors`. These are Python classes,
//! with attributes for handlers.

use std::error::Error;

use mandoline::slicelet::{NotOwner, NotReady};
use mandoline::snapshot::NoTask;
use mandoline_core::model::user_error::chain;
use pyo3::prelude::PyAnyMethods;
use pyo3::types::{PyModule, PyTuple};
use pyo3::{Bound, IntoPyObject, PyErr, PyResult, Python};

use crate::generation::Generation;

/// The reason why a call failed.
pub(crate) enum Failure {
    /// The task does not own a key.
    NotOwner(NotOwner),
    /// No task serves a key.
    NoTask(NoTask),
    /// A task cannot become ready.
    NotReady(NotReady),
    /// A wait ended without a result.
    TimedOut(String),
    /// An argument is invalid.
    Config(String),
}

impl Failure {
    /// Converts an error that the caller can fix by other arguments.
    pub(crate) fn config(error: &dyn Error) -> Self {
        Self::Config(chain(error))
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        Python::attach(|py| exception(py, failure).unwrap_or_else(|error| error))
    }
}

fn exception(py: Python<'_>, failure: Failure) -> PyResult<PyErr> {
    match failure {
        Failure::NotOwner(why) => {
            let message = why.to_string();
            match why {
                NotOwner::Elsewhere { owner, generation } => {
                    let owner = owner.map(|owner| owner.to_string());
                    make(py, "NotOwner", (message, owner, Generation(generation)))
                }
                NotOwner::InTransit { id, generation } => {
                    make(py, "InTransit", (message, id.to_string(), Generation(generation)))
                }
                NotOwner::NoLease { generation } => {
                    make(py, "NoLease", (message, Generation(generation)))
                }
                NotOwner::Cost(_) => make(py, "ConfigError", (message,)),
            }
        }
        Failure::NoTask(why) => {
            let generation = match why {
                NoTask::Unknown => None,
                NoTask::Nobody { generation, .. } => Some(Generation(generation)),
            };
            make(py, "NoTask", (why.to_string(), generation))
        }
        Failure::NotReady(why) => make(py, "NotReady", (chain(&why),)),
        Failure::TimedOut(message) => make(py, "TimedOut", (message,)),
        Failure::Config(message) => make(py, "ConfigError", (message,)),
    }
}

fn make<'py, A>(py: Python<'py>, name: &str, args: A) -> PyResult<PyErr>
where
    A: IntoPyObject<'py, Target = PyTuple, Output = Bound<'py, PyTuple>, Error = PyErr>,
{
    let class = PyModule::import(py, "mandoline_sharding._errors")?.getattr(name)?;
    Ok(PyErr::from_value(class.call1(args.into_pyobject(py)?)?))
}

/// Returns the text for a wait that has ended without a result.
pub(crate) fn late(what: &str, why: Option<String>) -> String {
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    format!("{what} within the timeout{why}")
}
