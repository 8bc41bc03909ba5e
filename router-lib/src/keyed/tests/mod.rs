//! Tests of maps, on the clock of a test service.

mod kit;
mod entries;
mod changes;
mod alarms;
mod moves;
mod layers;
mod versions;
mod requests;
mod kinds;
