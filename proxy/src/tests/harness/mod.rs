//! Tasks, clients and assignments for the tests. Each wait has a deadline and names its purpose.
//!
//! A generic function is compiled again for each test's closure. To keep the build short, such
//! functions only box or call the closure, and leave the work to a function that all tests share.

mod waits;
mod assignments;
mod client;
mod backend;
mod proxy;

pub(super) use assignments::{Owners, build_assignment, exclusive_assignment, generation};
pub(super) use backend::{Backend, Body, show, status, text};
pub(super) use client::{RawConnection, talk};
pub(super) use proxy::{Fixture, Setup, SetupChange, config, debug, key_at};
pub(super) use waits::{DEADLINE, port_closed, until, within};
