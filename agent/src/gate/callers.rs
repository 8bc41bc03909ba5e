//! Decides whether a caller may call the job, and which headers it may send.
//!
//! A server believes the headers in which a proxy names a user. Any other caller could name any
//! user there, and a load balancer passes on whatever its clients send.

use http::HeaderMap;
use mandoline::Generation;
use mandoline::http::headers::{HOPS, has_rare, identity_header};
use mandoline::http::rejection::Rejection;
use mandoline::slicelet::{CallerCheck, CallerTrust};
use mandoline_access::certificate::CertificateName;
use tonic::Code;

use crate::gate::error::GateError;

/// Checks the names in a caller's certificate by the first of these lists that a leader has sent.
/// Returns `None` if there is none yet.
pub(super) fn check_names(
    checks: &[CallerCheck],
    names: &[CertificateName],
) -> Result<Option<CallerTrust>, GateError> {
    for check in checks {
        match check.admit(names) {
            Ok(trust) => return Ok(Some(trust)),
            Err(refusal) if refusal.code() == Code::Unavailable => {}
            Err(refusal) => return Err(GateError::Forbidden(refusal.message().to_owned())),
        }
    }
    Ok(None)
}

/// Returns the error for a request that has come before any list of callers.
pub(super) fn callers_unknown() -> GateError {
    Rejection::NoLease { generation: Generation::ZERO }.into()
}

/// Refuses the headers that only a proxy or another gate may send. A gate that `forwards` stands
/// behind a load balancer, so it believes no caller whose permissions it does not know.
pub(super) fn check_headers(
    headers: &HeaderMap,
    trust: CallerTrust,
    forwards: bool,
) -> Result<(), GateError> {
    let advice = match trust {
        CallerTrust::Untrusted if forwards && has_rare(headers, &HOPS) => {
            return Err(GateError::Forbidden(NO_GATE.to_owned()));
        }
        CallerTrust::Untrusted => "leave it out, or give the caller that permission",
        CallerTrust::Unknown if forwards => {
            "leave it out. A gate with --backhaul knows a proxy only by `--gate-tls mutual` and an access file"
        }
        CallerTrust::Unknown | CallerTrust::Trusted => return Ok(()),
    };
    match identity_header(headers) {
        Some(name) => Err(GateError::Forbidden(format!(
            "only a caller with the permission `proxy` may send the header {name}: {advice}"
        ))),
        None => Ok(()),
    }
}

const NO_GATE: &str = "only a gate may send the header mandoline-hops: leave it out, or give the certificate of the gates the permission `serve JOB`";

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn only_proxies_and_gates_name_a_user_where_anybody_else_could() {
        use CallerTrust::{Trusted, Unknown, Untrusted};
        for (name, trust, forwards, is_allowed) in [
            ("mandoline-subject", Trusted, true, true),
            ("mandoline-subject", Unknown, false, true),
            ("mandoline-subject", Unknown, true, false),
            ("mandoline_subject", Untrusted, false, false),
            ("mandoline.auth", Untrusted, false, false),
            ("mandoline-assertion", Untrusted, true, false),
            ("mandoline-subjects", Untrusted, true, true),
            ("mandoline-hops", Untrusted, true, false),
            ("mandoline-hops", Unknown, true, true),
        ] {
            let line = (HeaderName::from_static(name), HeaderValue::from_static("1"));
            let checked = check_headers(&HeaderMap::from_iter([line]), trust, forwards);
            assert_eq!(checked.is_ok(), is_allowed, "{name} {trust:?} {forwards}");
        }
    }
}
