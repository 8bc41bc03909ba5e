//! The functions around the snippets of docs/library.md and docs/library-reference.md. `build`
//! writes each snippet into its file. The comment after an `include!` is how the snippet begins on
//! its page.

#![allow(unused_variables, missing_docs)]

use std::error::Error;

use mandoline::http::channel::Channel;
use mandoline::http::key::KeyFrom;
use mandoline::keyed::Keyed;
use mandoline::{Address, Clerk, Generation, Slicelet, Verdict};

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Cart {
    items: Vec<String>,
}

pub async fn own_entry(carts: &Keyed<Cart>) -> Result<(), Box<dyn Error>> {
    include!("own_entry.rs"); // let cart = carts.entry(
    Ok(())
}

/// Stands for a client that tonic makes of a `.proto`.
struct KvClient;

impl KvClient {
    fn new(_: Channel) -> Self {
        Self
    }
}

pub fn grpc_client() -> Result<(), Box<dyn Error>> {
    include!("grpc_client.rs"); // let clerk = Clerk::builder("kv")
    Ok(())
}

pub async fn http_client() -> Result<(), Box<dyn Error>> {
    include!("http_client.rs"); // use axum::{body::Body, http::Request};
    Ok(())
}

async fn work(_: Generation) -> Result<String, Box<dyn Error>> {
    Ok(String::new())
}

fn reply(_: String) {}

pub async fn one_owner(slicelet: &Slicelet) -> Result<(), Box<dyn Error>> {
    include!("one_owner.rs"); // let guard = slicelet.acquire(
    Ok(())
}

async fn send(_: &Address) -> Result<(), Box<dyn Error>> {
    Ok(())
}

pub async fn own_protocol(clerk: &Clerk) -> Result<(), Box<dyn Error>> {
    include!("own_protocol.rs"); // let target = clerk.route(
    Ok(())
}
