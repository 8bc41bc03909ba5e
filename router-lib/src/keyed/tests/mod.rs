//! Tests of maps, on the clock of a test service.

mod kit;
mod entries;
mod moves;
mod layers;
mod versions;
