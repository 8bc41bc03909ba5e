//! `mandoline proxy check`: checks a configuration file before a proxy uses it.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use mandoline_cli_support::text_table::TextTable;
use mandoline_core::model::user_error::UserError;
use mandoline_proxy::config::CheckedConfig;
use mandoline_proxy::file::built_config::misspelt_stages;
use mandoline_proxy::file::settings::ProxySettings;
use mandoline_proxy::upstreams::certificate_review::CertificateReview;
use mandoline_proxy::upstreams::tls;

/// Checks a configuration file, and shows the order of its routes
///
/// The check does not contact assigners or tasks. If the file is invalid, it prints the line, the
/// column and a likely correction, and exits with 2.
///
/// Example:
///   mandoline proxy check proxy.yaml
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct CheckArgs {
    /// The configuration file
    file: PathBuf,
    /// Folder with the documents that the file includes; each file's path in the folder is its name
    #[arg(long, value_name = "DIR")]
    documents: Option<PathBuf>,
}

pub(crate) fn run(args: &CheckArgs) -> Result<ExitCode, UserError> {
    let settings = ProxySettings::of_file(args.file.clone(), args.documents.as_deref())?;
    if settings.document_cache().is_some() && args.documents.is_none() {
        eprintln!(
            "note: the documents are not checked; give the folder with them: --documents DIR"
        );
    }

    let config = settings.build()?.config;
    for listener in &config.listeners {
        tls::check(listener).map_err(|error| {
            UserError::new(format!("cannot use TLS at {}", listener.address)).because(error)
        })?;
    }
    let CertificateReview { faults, doubts } = CertificateReview::of(&config);
    if let Some((last, others)) = [settings.warnings(), faults].concat().split_last() {
        for warning in others {
            eprintln!("{warning}");
        }
        return Err(last.clone());
    }
    let notes = misspelt_stages(&config).into_iter().chain(unreachable_preflights(&config));
    for note in notes.chain(doubts) {
        eprintln!("note: {}", note.line());
    }

    let mut table = TextTable::new(&["#", "ROUTE", "TAKES", "TO", "KEY"]);
    for (rank, index) in config.table().order().enumerate() {
        let route = &config.routes[index];
        let (to, key) = route.describe();
        let rank = (rank + 1).to_string();
        let conditions = route.matches.to_string();
        table.row([rank, route.name.to_string(), conditions, to, key]);
    }
    print!("{table}");
    println!(
        "{} is valid: a request takes the first of these routes that matches it",
        args.file.display()
    );
    Ok(ExitCode::SUCCESS)
}

/// Finds routes with `cors` that a browser's preflight cannot reach. Another route may answer it,
/// so this is no error.
fn unreachable_preflights(config: &CheckedConfig) -> impl Iterator<Item = UserError> {
    let routes = config.routes.iter().filter(|route| route.options.cors.is_some());
    routes.filter(|route| !route.matches.headers.is_empty()).map(|route| {
        let name = &route.name;
        UserError::new(format!(
            "route {name} has cors and headers, but a browser's preflight has no such headers"
        ))
        .try_this("make sure that a route without headers takes the same paths, and has cors")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cors_on_a_route_with_headers_is_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let routes = "routes:\n- {name: a, job: kv, key: host, headers: {x-a: b}, cors: {origins: ['*']}}\n\
            - {name: b, job: kv, key: host, cors: {origins: ['*']}}";
        std::fs::write(file.path(), routes).unwrap();
        let settings = ProxySettings::of_file(file.path().to_owned(), None).unwrap();
        let config = settings.build().unwrap().config;
        let notes: Vec<String> = unreachable_preflights(&config).map(|note| note.line()).collect();
        assert!(matches!(&notes[..], [note] if note.starts_with("route a has cors")), "{notes:?}");
    }

    #[tokio::test]
    async fn a_misspelt_function_of_a_script_is_named_and_helpers_are_not() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("proxy.yaml");
        std::fs::write(&file, "routes: [{job: kv, key: 'path:1', script: a.lua}]").unwrap();
        let script = "function admit(r) plan(r) end\nfunction plan(r) end\nfunction repsond(a, b) end\nfunction admits() end";
        std::fs::write(folder.path().join("a.lua"), script).unwrap();
        let settings = ProxySettings::of_file(file.clone(), None).unwrap();
        let notes = misspelt_stages(&settings.build().unwrap().config);
        let notes: Vec<String> = notes.iter().map(UserError::line).collect();
        let [note] = &notes[..] else { panic!("{notes:?}") };
        assert!(note.ends_with("never calls repsond; did you mean \"respond\"?"), "{note}");
        // The file is valid all the same.
        assert_eq!(run(&CheckArgs { file, documents: None }).unwrap(), ExitCode::SUCCESS);
    }
}
