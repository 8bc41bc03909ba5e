//! gRPC channels, layers and backhaul over real sockets. The test sets the tasks' assignments.

mod backhauls;
mod bad_input;
mod regions;
mod kit;
mod losses;
mod repeated_writes;
mod layers;
mod choices;
mod stubs;
mod cuts;
