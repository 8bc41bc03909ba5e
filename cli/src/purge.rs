//! The command `purge`: makes the caches of all proxies forget responses.

use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::assigner_client::AdminStub;
use mandoline_core::model::user_error::UserError;
use mandoline_core::proxies::purges::{PURGES_DOCUMENT, Purge, PurgeError, PurgedResponses};
use mandoline_proto::pb;
use percent_encoding::{AsciiSet, utf8_percent_encode};
use serde_json::json;

use crate::admin_commands::AdminArgs;

/// Removes responses from the caches of all proxies, within a second
///
/// A path matches with any query string, and a `*` at its end matches everything that follows. A
/// proxy that is disconnected removes the responses when it reconnects.
///
/// Examples:
///   mandoline purge https://shop.example/products/17
///   mandoline purge '/products/*'
///   mandoline purge --group product-17
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct PurgeArgs {
    /// The URLs to purge; a path without a host is purged on all hosts
    #[arg(value_name = "URL", required_unless_present = "groups")]
    urls: Vec<String>,
    /// Purge the responses that name this group in `Cache-Groups`; repeat the option for more
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// Purge the groups and paths only on this host [default: all hosts]
    #[arg(long)]
    host: Option<String>,
    #[command(flatten)]
    ask: AdminArgs,
}

/// Runs `purge`.
pub(crate) async fn run(args: PurgeArgs) -> Result<ExitCode, UserError> {
    let PurgeArgs { urls, groups, host, ask } = args;
    let host = host.as_deref();
    let group = |group: String| Purge::new(host, PurgedResponses::Group(group.into()));
    let purges = urls.iter().map(|url| parse(url, host)).chain(groups.into_iter().map(group));
    let purges = purges.collect::<Result<Vec<_>, _>>().map_err(UserError::new)?;
    let request = pb::PurgeRequest { purges: purges.iter().map(pb::Purge::from).collect() };
    let check_command = format!("mandoline config get {PURGES_DOCUMENT}");
    let client = ask.client()?;
    let version = client.change(request, &check_command, AdminStub::purge).await?.version;
    let what = match purges.len() {
        1 => "1 purge is".to_owned(),
        number => format!("{number} purges are"),
    };
    ask.output.print(&json!({ "version": version }), format!("{what} on the way to all proxies\n"));
    Ok(ExitCode::SUCCESS)
}

/// Reads a URL, or a path on `host`.
fn parse(text: &str, host: Option<&str>) -> Result<Purge, PurgeError> {
    let lower = text.to_ascii_lowercase();
    let scheme = ["http://", "https://"].into_iter().find(|scheme| lower.starts_with(scheme));
    let (host, path) = match scheme.map(|scheme| &text[scheme.len()..]) {
        None => (host, text),
        Some(rest) => match rest.find(['/', '?']) {
            Some(end) => (Some(&rest[..end]), &rest[end..]),
            None => (Some(rest), "/"),
        },
    };
    let path = path.split('#').next().unwrap_or_default();
    // Clients encode spaces, and all that is not ASCII.
    const SPACE: &AsciiSet = &AsciiSet::EMPTY.add(b' ');
    let target = utf8_percent_encode(path, SPACE).to_string();
    Purge::new(host, PurgedResponses::Path(target.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_and_paths_are_purges() {
        let shown = |text: &str| parse(text, None).map(|purge| purge.to_string());
        for (text, expected) in [
            ("https://Shop.example/a?b=1#c", "shop.example path /a?b=1"),
            ("HTTP://shop.example:8080", "shop.example:8080 path /"),
            ("/caf\u{e9} au lait/*", "* path /caf%C3%A9%20au%20lait/*"),
        ] {
            assert_eq!(shown(text).as_deref(), Ok(expected));
        }
        for invalid in ["shop.example/a", "", "https:///a", "https://a b/", "/a\n", "https://a?b"] {
            assert!(shown(invalid).is_err(), "{invalid}");
        }
    }
}
