//! Names that the library `mandoline` got by commit 45b1b9f7. This has to compile as it is.
#![allow(warnings)]

use std::error::Error;
use std::path::Path;

use http::{HeaderMap, HeaderValue};
use mandoline::flags::Follower;
use mandoline::http::headers::{OWNER, has_rare, remove_rare};
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline::slicelet::Builder;
use mandoline::snapshot::Snapshot;
use mandoline::transfer::pull::Puller;
use mandoline::transfer::serve::{Exports, PendingExport};
use mandoline::{Connector, Target};
use tonic::transport::{Certificate, CertificateDer};

fn access(connector: Connector, task: Builder, exports: Exports) -> Result<(), Box<dyn Error>> {
    let connector: Connector = connector.with_token_file(Path::new("token"))?.unshared();
    let _: Exports = exports.with_token(connector.admit());
    let _: Builder = task
        .client_authority(Certificate::from_pem(""))
        .client_check(|_: &[CertificateDer<'_>]| Err("revoked"));
    let _ = (Connector::with_join_token, Connector::with_node_proof, Puller::with_key);
    Ok(())
}

fn requests(input: &KeyInput<'_>, headers: &mut HeaderMap) -> Result<(), Box<dyn Error>> {
    let from: KeyFrom = "llm-session".parse()?;
    let _: bool = from.needs_body(input);
    let _: bool = from.reads_conversation();
    let _: bool = has_rare(headers, &OWNER);
    let _: Option<HeaderValue> = remove_rare(headers, &OWNER);
    Ok(())
}

fn state(target: Target<&Snapshot>, follower: &Follower, export: PendingExport) {
    let _: bool = target.is_releasing();
    let _: bool = export.key.is_some();
    follower.report_rejected([("routes/a.yaml", String::from("it has no route"))]);
}
