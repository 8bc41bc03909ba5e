//! The data path of a tunnel. The agent's gate uses it, too.

pub mod flow;
