//! Mandoline for Python. It uses the same clerk and slicelet as Rust, so both give the same
//! answers.
//!
//! Calls that never wait hold the interpreter's lock for some hundred nanoseconds. The others
//! (`wait`) run as futures on a separate runtime. A Python thread waits for them without the lock,
//! or asyncio gets a callback. Users see Python classes (`python/mandoline_sharding`), which choose
//! between the two.

mod failure;
mod generation;
mod key;
mod calls;
mod wait;
mod connect;
mod clerk;
mod guard;
mod slicelet;

use pyo3::prelude::{PyModule, PyResult};
use pyo3::types::PyModuleMethods;
use pyo3::{Bound, pymodule, wrap_pyfunction};

/// Mandoline's clerk and slicelet. Use `mandoline_sharding` or `mandoline_sharding.aio`, not this
/// module.
#[pymodule]
fn _mandoline(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<generation::Generation>()?;
    module.add_class::<key::Slice>()?;
    module.add_class::<wait::Waiting>()?;
    module.add_class::<clerk::Clerk>()?;
    module.add_class::<clerk::Target>()?;
    module.add_class::<guard::Guard>()?;
    module.add_class::<slicelet::Slicelet>()?;
    module.add_class::<slicelet::Owner>()?;
    module.add_function(wrap_pyfunction!(calls::_end_calls, module)?)?;
    module.add_function(wrap_pyfunction!(calls::_forget_calls, module)?)?;
    module.add_function(wrap_pyfunction!(key::slice_key, module)?)?;
    module.add_function(wrap_pyfunction!(key::grouped_slice_key, module)?)
}
