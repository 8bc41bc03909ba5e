//! The restart check over plain HTTP, because a Kubernetes preStop hook has curl at best. Any node
//! answers; the leader decides.
//!
//! A granted restart counts the task as leaving, so the request is a `POST`. Deployed hooks ask
//! with `GET`, so `GET` works too, but not for browsers: any web page can make a browser send a
//! `GET` without naming its origin.

use axum::Router;
use axum::extract::{Path, State};
use axum::http::header::{CONTENT_TYPE, USER_AGENT};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use mandoline_control_port::admission::{SEC_FETCH_SITE, may_change};
use mandoline_control_port::guard::AccessGuard;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_server::Admin;
use serde_json::json;
use tonic::{Code, Status};

use crate::api::admin::AdminService;

#[derive(Clone)]
struct RestartCheck {
    admin: AdminService,
    guard: AccessGuard,
}

/// Returns the route of the check. It needs the same credentials as every call.
pub(crate) fn routes(admin: AdminService, guard: AccessGuard) -> Router {
    Router::new()
        .route("/api/jobs/{job}/tasks/{task}/may-restart", get(by_get).post(by_post))
        .with_state(RestartCheck { admin, guard })
}

async fn by_get(
    check: State<RestartCheck>,
    names: Path<(String, String)>,
    request: Parts,
) -> Response {
    let header_check = if is_browser(&request.headers) {
        Err(Status::permission_denied(
            "a granted restart counts the task as leaving, so browsers may not ask with GET: use `curl -X POST` or \
             `mandoline task may-restart`",
        ))
    } else {
        Ok(())
    };
    may_restart(check, names, request, header_check).await
}

async fn by_post(
    check: State<RestartCheck>,
    names: Path<(String, String)>,
    request: Parts,
) -> Response {
    let header_check = if may_change(&request.headers) {
        Ok(())
    } else {
        Err(Status::permission_denied("send no body, or set the content type to application/json"))
    };
    may_restart(check, names, request, header_check).await
}

/// Every browser sends one of these headers. Scripts do not, unless their authors add them.
fn is_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).map_or(&b""[..], |agent| agent.as_bytes());
    headers.contains_key(SEC_FETCH_SITE) || agent.starts_with(b"Mozilla/")
}

async fn may_restart(
    State(check): State<RestartCheck>,
    Path((job, task)): Path<(String, String)>,
    request: Parts,
    header_check: Result<(), Status>,
) -> Response {
    let reply = match header_check {
        Ok(()) => check.ask(&job, &task, &request).await,
        Err(status) => Err(status),
    };
    let warning = reply.as_ref().ok().map(|it| it.warning.clone()).filter(|it| !it.is_empty());
    let (status, yes, reason) = match reply {
        Ok(pb::MayRestartReply { yes: true, .. }) => (StatusCode::OK, true, None),
        Ok(pb::MayRestartReply { reason, .. }) => (StatusCode::CONFLICT, false, Some(reason)),
        Err(status) => (http_status(status.code()), false, Some(status.message().to_owned())),
    };
    let mut page = json!({ "job": job, "task": task, "may_restart": yes, "reason": reason });
    if let Some(warning) = warning {
        page["warning"] = warning.into();
    }
    (status, [(CONTENT_TYPE, "application/json")], format!("{page}\n")).into_response()
}

impl RestartCheck {
    async fn ask(
        self,
        job: &str,
        task: &str,
        request: &Parts,
    ) -> Result<pb::MayRestartReply, Status> {
        let caller = self.guard.admit(&request.headers, &request.extensions)?;
        let message = pb::MayRestartRequest { job: job.to_owned(), task: task.to_owned() };
        Ok(self.admin.may_restart(caller.request(message)).await?.into_inner())
    }
}

/// Returns the HTTP status for a gRPC code.
const fn http_status(code: Code) -> StatusCode {
    match code {
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}
