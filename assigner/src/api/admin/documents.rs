//! Documents: changes by operators, and their history. Purges of stored responses travel as a
//! document, too.

use mandoline_access::caller::Caller;
use mandoline_access::rights::Need;
use mandoline_core::log::command::Command;
use mandoline_core::log::state::{ClusterState, CommandReply};
use mandoline_core::proxies::document_store::{DocumentEdit, DocumentError, DocumentVersion};
use mandoline_core::proxies::documents::DocumentName;
use mandoline_core::proxies::purges::Purge;
use mandoline_proto::documents::document_name;
use mandoline_proto::metadata::FORWARDED;
use mandoline_proto::pb;
use tonic::{Request, Status};

use crate::api::admin::context::{AdminContext, CATCH_UP_TIMEOUT};
use crate::api::admin::leader_router::at_leader;
use crate::api::admin::operator::operator_of;
use crate::api::admin::statuses::refused;
use crate::wall_clock::wall_time;

/// Sets or deletes a document.
pub(super) async fn set(
    context: &AdminContext,
    request: Request<pb::SetDocumentRequest>,
) -> Result<pb::SetDocumentReply, Status> {
    let pb::SetDocumentRequest { name, text, if_version, why } = request.get_ref().clone();
    let edit = DocumentEdit {
        name: document_name(&name)?,
        text: text.map(Into::into),
        if_version,
        set_at_ms: wall_time().as_millis(),
        why: why.into(),
    };
    edit.check().map_err(|error| refused(&error.into()))?;
    let by = operator_of(&request);
    let reply: pb::SetDocumentReply = at_leader!(context, request, set_document, async {
        let command = Command::EditDocument { edit: edit.clone() };
        match context.change(&by, command).await? {
            CommandReply::Version(version) => Ok(pb::SetDocumentReply { version }),
            other => unreachable!("a document is answered by its version, not {other:?}"),
        }
    })
    .await?;
    let has_applied = |state: &ClusterState| {
        let versions = state.documents.histories.get(&edit.name);
        let newest = versions.and_then(|versions| versions.last());
        newest.is_some_and(|newest| newest.number >= reply.version)
    };
    context.wait_until(CATCH_UP_TIMEOUT, has_applied).await;
    Ok(reply)
}

/// Makes all proxies forget responses.
pub(super) async fn purge(
    context: &AdminContext,
    request: Request<pb::PurgeRequest>,
) -> Result<pb::PurgeReply, Status> {
    let purges = request.get_ref().purges.iter().map(Purge::try_from);
    let purges = purges.collect::<Result<Vec<_>, _>>()?;
    if purges.is_empty() {
        return Err(Status::invalid_argument("there is nothing to purge"));
    }
    if !request.metadata().contains_key(FORWARDED) {
        Caller::of(request.extensions()).count_purge();
    }
    at_leader!(context, request, purge, async {
        let version = context.purges.store(purges.clone()).await?;
        Ok(pb::PurgeReply { version })
    })
    .await
}

/// Returns the text of a document at one version.
pub(super) async fn get(
    context: &AdminContext,
    request: Request<pb::GetDocumentRequest>,
) -> Result<pb::GetDocumentReply, Status> {
    let request = request.get_ref();
    let name = document_name(&request.name)?;
    let state = context.consensus.state();
    let version = match request.version {
        0 => state.documents.newest(&name),
        wanted => versions(&state, &name).iter().find(|version| version.number == wanted),
    };
    let found = version.and_then(|version| Some((version.number, version.text.as_ref()?)));
    let (version, text) = found.ok_or_else(|| match request.version {
        0 => refused(&DocumentError::NoSuchDocument(name.clone()).into()),
        wanted => Status::not_found(format!(
            "document {name} has no text at version {wanted}: `mandoline config history {name}` lists its versions"
        )),
    })?;
    Ok(pb::GetDocumentReply { version, text: text.to_string() })
}

/// Lists all documents, or all versions of one.
pub(super) async fn list(
    context: &AdminContext,
    request: Request<pb::ListDocumentsRequest>,
) -> Result<pb::ListDocumentsReply, Status> {
    let caller = Caller::of(request.extensions());
    let request = request.get_ref();
    let state = context.consensus.state();
    if request.name.is_empty() {
        let all = state.documents.histories.iter();
        let all = all.filter(|(name, _)| caller.may(Need::Read(name.as_str())));
        let newest = all.filter_map(|(name, versions)| Some((name, versions.last()?)));
        let existing = newest.filter(|(_, newest)| newest.text.is_some());
        let documents = existing.map(|(name, newest)| summary(name, newest)).collect();
        return Ok(pb::ListDocumentsReply { documents });
    }
    let name = document_name(&request.name)?;
    caller.require(Need::Read(name.as_str()))?;
    let versions = versions(&state, &name);
    if versions.is_empty() {
        return Err(refused(&DocumentError::NoSuchDocument(name).into()));
    }
    let documents = versions.iter().rev().map(|version| summary(&name, version)).collect();
    Ok(pb::ListDocumentsReply { documents })
}

fn versions<'a>(state: &'a ClusterState, name: &DocumentName) -> &'a [DocumentVersion] {
    state.documents.histories.get(name).map_or(&[], |versions| versions)
}

fn summary(name: &DocumentName, version: &DocumentVersion) -> pb::DocumentSummary {
    pb::DocumentSummary {
        name: name.to_string(),
        version: version.number,
        set_at_ms: version.set_at_ms,
        why: version.why.to_string(),
        bytes: version.text.as_ref().map(|text| text.len() as u64),
    }
}
