//! `mandoline proxy explain`: explains how a running proxy, or a configuration file, would treat a
//! request.

use std::fmt::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use mandoline_cli_support::output::OutputArgs;
use mandoline_config_values::text::Text;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::{UserError, chain};
use mandoline_proxy::explain::dry_run::{DryRun, Explanation};
use mandoline_proxy::explain::explain_request::ExplainRequest;
use mandoline_proxy::file::settings::ProxySettings;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout for the proxy's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Explains how a proxy would treat a request, stage by stage
///
/// No request is sent to a task. A running proxy bases the explanation on its configuration, its
/// pauses and the state of its tasks. With --config, the explanation comes from the file alone and
/// is less complete.
///
/// The output shows the route and why similar routes do not match, the caller, what rules and
/// scripts do, the key, the pauses that hold the request, the chosen task and the timeouts. The
/// proxy does not query lookup tables or an auth service for this, and changes no counter.
///
/// Examples:
///   mandoline proxy explain --url http://shop.example.com/carts/1 --header 'x-user: bob'
///   mandoline proxy explain --url http://shop.example.com/carts/1 --config proxy.yaml
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ExplainArgs {
    /// The request's URL
    #[arg(long)]
    url: String,
    /// The request's method
    #[arg(long, default_value = "GET")]
    method: String,
    /// A header of the request; repeat the option for more headers
    #[arg(long = "header", value_name = "NAME: VALUE")]
    headers: Vec<String>,
    /// The client's address
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    client: IpAddr,
    /// The proxy's admin address
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7480")]
    proxy: Text<Address>,
    /// Use this configuration file instead of a running proxy
    #[arg(long, value_name = "FILE", conflicts_with = "proxy")]
    config: Option<PathBuf>,
    /// Folder with the documents that the configuration file includes
    #[arg(long, value_name = "DIR", requires = "config")]
    documents: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn run(args: ExplainArgs) -> Result<ExitCode, UserError> {
    let client = args.client.to_string();
    let mut parts = vec![("url", &*args.url), ("method", &*args.method), ("client", &*client)];
    parts.extend(args.headers.iter().map(|header| ("header", &**header)));
    let query = ExplainRequest::query(parts);
    let request = ExplainRequest::of(&query).map_err(UserError::new)?;
    let explanation = match args.config {
        Some(file) => explain_from_file(file, args.documents.as_deref(), request)?,
        None => explain_from_proxy(&args.proxy.0, &query).await?,
    };
    args.output.print(&explanation, text(&explanation));
    Ok(ExitCode::SUCCESS)
}

fn explain_from_file(
    file: PathBuf,
    documents: Option<&Path>,
    request: ExplainRequest,
) -> Result<Value, UserError> {
    let settings = ProxySettings::of_file(file, documents)?;
    let dry_run = DryRun::new(settings.build()?.idle()?);
    let Explanation(explanation) = dry_run.explain(request.head, request.client);
    Ok(explanation)
}

async fn explain_from_proxy(proxy: &Address, query: &str) -> Result<Value, UserError> {
    let failed = |why: String| {
        UserError::new(format!("the proxy at {proxy} gives no explanation"))
            .because(why)
            .try_this("set --proxy to the admin address of a proxy, or give a configuration file with --config")
    };
    let body = match timeout(RESPONSE_TIMEOUT, get(proxy, &format!("/explain?{query}"))).await {
        Ok(body) => body.map_err(failed)?,
        Err(_) => return Err(failed(format!("no response within {RESPONSE_TIMEOUT:?}"))),
    };
    serde_json::from_slice(&body).map_err(|error| failed(error.to_string()))
}

async fn get(address: &Address, target: &str) -> Result<Bytes, String> {
    let describe = |error: hyper::Error| chain(&error);
    let stream = TcpStream::connect(address.as_str()).await.map_err(|error| error.to_string())?;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(describe)?;
    let request = http::Request::get(target)
        .header("host", address.as_str())
        .header("connection", "close")
        .body(Empty::<Bytes>::new())
        .map_err(|error| error.to_string())?;
    let exchange = async {
        let response = sender.send_request(request).await.map_err(describe)?;
        let status = response.status();
        let body = response.into_body().collect().await.map_err(describe)?.to_bytes();
        if status.is_success() {
            return Ok(body);
        }
        Err(format!("it answers {status}: {}", String::from_utf8_lossy(&body).trim_end()))
    };
    let (response, _) = tokio::join!(exchange, connection);
    response
}

/// Returns a line for each sentence. The first line of a stage begins with the name of the stage.
fn text(explanation: &Value) -> String {
    let mut all = String::new();
    for stage in explanation["stages"].as_array().into_iter().flatten() {
        let mut name = stage["stage"].as_str().unwrap_or_default();
        for sentence in stage["says"].as_array().into_iter().flatten() {
            let sentence = sentence.as_str().unwrap_or_default();
            writeln!(all, "{name:<9} {sentence}").expect("writing to a string cannot fail");
            name = "";
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain(yaml: &str, url: &str, headers: &[&str]) -> (Value, String) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("proxy.yaml");
        std::fs::write(&path, yaml).unwrap();
        std::fs::write(folder.path().join("secret"), "open sesame\n").unwrap();
        let parts = headers.iter().map(|header| ("header", *header)).chain([("url", url)]);
        let explanation = explain_from_file(
            path,
            None,
            ExplainRequest::of(&ExplainRequest::query(parts)).unwrap(),
        )
        .unwrap();
        let text = text(&explanation);
        (explanation, text)
    }

    #[tokio::test]
    async fn a_file_explains_as_far_as_it_can() {
        let yaml = "id: p1
routes:
  - {name: carts, host: shop.example.com, path: /carts/*, job: carts, key: 'header:x-user'}
  - {name: canary, host: shop.example.com, path: /carts/*, headers: {x-canary: 'yes'}, job: next, key: 'header:x-user'}
  - {name: writes, host: shop.example.com, path: /carts/*, methods: [PUT], job: carts, key: 'header:x-user'}
  - {name: others, job: kv}
  - {name: elsewhere, host: b.org, path: /b, job: kv}
  - {name: inside, host: b.org, path: /in, job: kv, key: json(/id)}
pauses: {exempt_header: {name: x-open, secret_file: secret}}
access_log: {to: stdout, share: 1%}
debug: {networks: ['10.0.0.0/8']}
";
        let url = "http://shop.example.com/carts/1";
        let (value, output) = explain(yaml, url, &["x-user: bob"]);
        let expected = "\
identify  it is for the host shop.example.com, and can be passed on
admit     the route \"carts\" takes it
          not \"writes\": it takes PUT
          not \"canary\": it requires a certain value of the header x-canary
          not \"others\": it matches, but is less specific
          its body may have 104857600 bytes
key       the key is the value of the header x-user
          it lies at KEY
pause     only a running proxy knows whether a pause holds it
route     no assignment of the job carts has come in yet
          only a running proxy knows who owns the key: ask one with --proxy
observe   the access log tells of 1% of such requests, and of any that fails
          127.0.0.1 is not trusted to use the header mandoline-explain
";
        let key = mandoline_core::model::key_hash::SliceKey::of(b"bob").to_string();
        assert_eq!(output, expected.replace("KEY", &key));
        assert_eq!(value["stages"][2]["key"], key);
        assert_eq!(value["end"], Value::Null);

        let (value, output) = explain(yaml, "http://b.org/in", &[]);
        let expected = "the key is the field /id of the JSON body\n          the key is in the body, which this request does not include\n";
        assert!(output.contains(expected), "{output}");
        assert_eq!(value["end"], Value::Null);

        let (value, output) = explain(yaml, url, &[]);
        assert!(output.contains("answers 400: the request has no key"), "{output}");
        assert_eq!(value["end"]["answers"]["status"], 400);
        let (value, output) = explain(yaml, "http://shop.example.com/carts/../1", &[]);
        assert!(output.contains("admit     answers 400: the path has a . or .."), "{output}");
        assert_eq!(value["stages"].as_array().unwrap().len(), 3);
    }
}
