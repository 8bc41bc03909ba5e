//! The data path of a tunnel. The agent's gate uses it, too.

pub mod frames;
mod direction;
pub mod flow;
#[cfg(test)]
mod tests;
