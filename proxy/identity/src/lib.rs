//! Finds out who sends a request, and tells services so that they can check it.
//!
//! A caller proves its identity by a JSON web token ([`token`]) or an API key ([`api_keys`]). A
//! service gets an assertion with the result, a token signed by the proxy. Nothing here does I/O:
//! the proxy fetches keys and reads files.

mod cryptography;
pub mod key_set;
pub mod api_keys;
pub mod token;

#[cfg(test)]
mod tests;
