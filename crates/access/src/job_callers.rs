//! The callers that may follow one job. The leader sends them to the tasks of the job, which have
//! no access file.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Arc;

use mandoline_core::model::name::JobName;
use mandoline_proto::pb;
use tracing::warn;

use crate::caller_list::{CallerList, NamedCaller};
use crate::caller_token::TokenDigest;
use crate::certificate_pattern::CertificatePattern;
use crate::error::CallersError;
use crate::rights::{Need, Right};

/// The name of callers that show a token of all callers.
const SHARED_TOKEN: &str = "shared-token";

/// Describes the callers that may follow a job, by their own tokens and certificates or by a
/// `shared` token. Other callers are left out, unless a wildcard would take them for one of these.
pub fn job_callers_message(
    callers: &CallerList,
    shared: BTreeSet<TokenDigest>,
    job: &JobName,
) -> pb::JobCallers {
    let (allowed, others): (Vec<_>, Vec<_>) =
        callers.all().partition(|caller| caller.allows(Need::Call(job.as_str())));
    let patterns = allowed.iter().flat_map(|caller| &caller.certificates);
    let rules: BTreeSet<_> = patterns.map(CertificatePattern::rule).collect();
    let is_covered = |pattern: &&CertificatePattern| {
        pattern.rule().wildcard().is_some_and(|wildcard| rules.contains(&wildcard))
    };
    let known: BTreeSet<_> =
        callers.all().flat_map(|caller| &caller.tokens).map(|token| token.digest).collect();
    let shared = shared.difference(&known).map(|digest| pb::JobCaller {
        name: SHARED_TOKEN.to_owned(),
        tokens: vec![digest.to_string()],
        certificates: vec![],
        may_call: true,
        only_calls: false,
    });
    let allowed = allowed.into_iter().map(|caller| pb::JobCaller {
        name: caller.name.clone(),
        tokens: caller.tokens.iter().map(ToString::to_string).collect(),
        certificates: caller.certificates.iter().map(ToString::to_string).collect(),
        may_call: true,
        only_calls: !caller.allows(Need::Proxy) && !caller.allows(Need::Serve(job.as_str())),
    });
    let others = others.into_iter().map(|caller| pb::JobCaller {
        name: caller.name.clone(),
        tokens: vec![],
        certificates: caller
            .certificates
            .iter()
            .filter(is_covered)
            .map(ToString::to_string)
            .collect(),
        may_call: false,
        only_calls: true,
    });
    let others = others.filter(|caller| !caller.certificates.is_empty());
    pb::JobCallers { are_named: true, callers: shared.chain(allowed).chain(others).collect() }
}

/// Reads the callers that may follow a job. Returns `None` if the assigners have no access file.
pub fn job_callers(message: pb::JobCallers, job: &JobName) -> Option<CallerList> {
    if !message.are_named {
        return None;
    }
    let mut callers = CallerList::default();
    for caller in message.callers {
        let name = caller.name.clone();
        let added = named_caller(caller, job).and_then(|caller| callers.add(Arc::new(caller)));
        if let Err(error) = added {
            warn!(%job, caller = name, %error, "This task cannot admit a caller of its job: correct the access file, or update the task");
        }
    }
    Some(callers)
}

fn named_caller(caller: pb::JobCaller, job: &JobName) -> Result<NamedCaller, CallersError> {
    // A task tells only two kinds of caller apart, so `serve` also stands for `proxy`.
    let verb = if caller.only_calls { "call" } else { "serve" };
    let may_call = || format!("{verb} {job}").parse::<Right>();
    Ok(NamedCaller {
        certificates: valid_entries(&caller.certificates, &caller.name),
        tokens: valid_entries(&caller.tokens, &caller.name),
        may: caller.may_call.then(may_call).transpose()?.into_iter().collect(),
        name: caller.name,
    })
}

/// Parses a caller's names or tokens, and skips those that prove nobody. An assigner of 0.1.1 sends
/// them on. The caller's other entries must still count, also to keep it out of a wildcard.
fn valid_entries<T: FromStr<Err = CallersError>>(texts: &[String], caller: &str) -> Vec<T> {
    let report = |error: &CallersError| {
        warn!(caller, %error, "This task ignores a name or a token: correct the access file");
    };
    texts.iter().filter_map(|text| text.parse().inspect_err(report).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificate::CertificateName;

    #[test]
    fn a_task_knows_the_same_callers_of_its_job_as_an_assigner() {
        let digest = |token: &str| TokenDigest::of(token.as_bytes()).to_string();
        let rows = [
            ("nodes", vec![digest("n")], vec!["n1"], "peer"),
            ("carts", vec![digest("c")], vec!["*.Carts.example.org"], "serve carts"),
            ("old", vec![format!("{} until 2020-01-01", digest("o"))], vec![], "call c*"),
            ("intern", vec![digest("i")], vec!["intern.carts.example.org", "i2"], "call sessions"),
            ("sessions", vec![digest("s")], vec!["sessions.example.org"], "serve sessions"),
        ];
        let all = CallerList::new(rows.map(|(name, tokens, certificates, may)| NamedCaller {
            name: name.to_owned(),
            certificates: certificates.iter().map(|name| name.parse().unwrap()).collect(),
            tokens: tokens.iter().map(|token| token.parse().unwrap()).collect(),
            may: vec![may.parse().unwrap()],
        }));
        let all = all.unwrap();
        let job = "carts".parse().unwrap();
        // A caller of the file may have a shared token as its own.
        let shared = ["shared", "i"].map(|token| TokenDigest::of(token.as_bytes())).into();
        let message = job_callers_message(&all, shared, &job);
        let received = job_callers(message.clone(), &job).unwrap();
        let names: Vec<_> = received.all().map(|caller| &*caller.name).collect();
        assert_eq!(names, ["carts", "intern", "nodes", "old", "shared-token"]);
        let admits = |callers: &CallerList, token: &str, host: &str| {
            let names = [CertificateName::Dns(host.to_owned())];
            let shown = format!("Bearer {token}");
            let found = callers.identify(Some(shown.as_bytes()), Some(Ok(&names)));
            found.is_ok_and(|it| it.is_some_and(|it| it.allows(Need::Call("carts"))))
        };
        for (token, host, admitted) in [
            ("n", "", true),
            ("c", "", true),
            ("o", "", false),
            ("i", "", false),
            ("s", "", false),
            ("", "n1", true),
            ("", "a.carts.example.org", true),
            ("", "intern.carts.example.org", false),
            ("", "sessions.example.org", false),
        ] {
            assert_eq!(admits(&all, token, host), admitted, "{token} {host}");
            assert_eq!(admits(&received, token, host), admitted, "{token} {host} at a task");
        }
        assert!(admits(&received, "shared", ""));
        assert_eq!(job_callers(pb::JobCallers::default(), &job), None);

        // An invalid entry neither locks its caller out, nor lets it in by a wildcard.
        let mut flawed = message;
        for caller in &mut flawed.callers {
            caller.tokens.push(format!("{} until 2027-02-31", digest(&caller.name)));
            caller.certificates.push(format!("DNS:{}.carts.example.org", caller.name));
        }
        let received = job_callers(flawed, &job).unwrap();
        assert!(admits(&received, "c", "") && admits(&received, "", "a.carts.example.org"));
        assert!(!admits(&received, "", "intern.carts.example.org"));
    }
}
