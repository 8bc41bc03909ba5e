//! The driver for the Rust library. It runs on a thread of the test.

use std::io::{BufRead as _, BufReader, PipeReader, PipeWriter, Write as _};

use axum::body::{Body, to_bytes};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mandoline::Clerk;
use mandoline::http::key::{Key, KeyFrom};
use mandoline::http::route::{RouteLayer, Routing};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_tests::command::text;
use mandoline_tests::wait::TEST_TIMEOUT;
use tower::{Layer as _, ServiceExt as _};

/// Answers commands until the input or the output ends.
pub(super) fn run(sources: &str, input: PipeReader, mut output: PipeWriter) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let clerk = Clerk::builder("kv").sources(sources.split(',')).start().unwrap();
    for line in BufReader::new(input).lines().map(Result::unwrap) {
        let answer = match line.split(' ').collect::<Vec<_>>()[..] {
            ["hash", key] => SliceKey::of(&bytes(key)).to_string(),
            ["group", group, member] => {
                SliceKey::grouped(&bytes(group), &bytes(member)).to_string()
            }
            ["generation"] => clerk
                .assignment()
                .map_or_else(|| "none".to_owned(), |known| known.generation.to_string()),
            ["route", key] => clerk
                .route(&bytes(key))
                .map_or_else(|_| "none".to_owned(), |to| to.address().to_string()),
            ["send", method, key] => runtime.block_on(send(&clerk, method, key)),
            _ => panic!("unknown command {line:?}"),
        };
        if writeln!(output, "{answer}").is_err() {
            return;
        }
    }
}

async fn send(clerk: &Clerk, method: &str, key: &str) -> String {
    let routing = Routing::with_timeout(clerk.clone(), KeyFrom::typed(), TEST_TIMEOUT);
    let client = Client::builder(TokioExecutor::new()).build_http();
    let request = http::Request::builder().method(method).uri(format!("/{key}"));
    let request = request.extension(Key::of(&bytes(key))).body(Body::empty()).unwrap();
    match RouteLayer::from(routing).layer(client).oneshot(request).await {
        Ok(response) => {
            let status = response.status().as_u16();
            let body = to_bytes(Body::new(response.into_body()), usize::MAX).await.unwrap();
            format!("{status} {}", text(&body))
        }
        Err(error) => format!("error {error}"),
    }
}

fn bytes(hex: &str) -> Vec<u8> {
    let byte = |pair: &[u8]| u8::from_str_radix(&text(pair), 16).unwrap();
    // The empty key, `-`, has no pair.
    hex.as_bytes().chunks_exact(2).map(byte).collect()
}
