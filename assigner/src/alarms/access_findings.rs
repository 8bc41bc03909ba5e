//! What a node finds about the access of callers.

use std::time::Duration;

use mandoline_access::certificate;
use mandoline_control_port::guard::AccessGuard;
use mandoline_core::model::node_id::NodeId;

use crate::alarms::{AlarmKind, AlarmSubject, Finding};
use crate::raft::RaftStatus;

/// How long a use of the shared token counts after the end of its call.
const SHARED_TOKEN_ALARM_FOR: Duration = Duration::from_secs(3_600);

/// Returns the findings about the access file of this node, if it has one.
pub(super) fn access_findings(
    guard: &AccessGuard,
    revocation_problem: Option<String>,
    status: &RaftStatus,
) -> Vec<Finding> {
    let Some(file) = guard.file() else { return vec![] };
    let mut findings = Vec::new();
    let me = status.node.unwrap_or(NodeId(0));
    let mut add = |kind, node, what: String, advice: &str| {
        let about = AlarmSubject::Node(node);
        let advice = advice.to_owned();
        findings.push(Finding { kind, about, detail: String::new(), what, advice });
    };

    // Each caller sees this alarm, and the problem may quote the names of other callers.
    if file.problem().is_some() {
        let what = format!("the access file of {me} cannot be used");
        let advice = "see the node's log or run `mandoline access check FILE`, and correct the file. Until then the previous file stays in use";
        add(AlarmKind::AccessFileInvalid, me, what, advice);
    }
    if let Some(problem) = revocation_problem {
        let what = format!("the revocation list of {me} cannot be used: {problem}");
        let advice = "replace the file of --tls-crl. Until then the previous list stays in use";
        add(AlarmKind::AccessFileInvalid, me, what, advice);
    }

    let reports = status.members.iter().filter(|member| member.node != me);
    let reports = reports.filter_map(|member| Some((member.node, member.report.as_ref()?)));
    for (node, report) in reports.filter(|(_, it)| it.access_file != Some(file.fingerprint())) {
        let what = match report.access_file {
            None => format!("{node} has no access file, and {me} has one"),
            Some(_) => format!("{node} has a different access file from {me}"),
        };
        add(AlarmKind::AccessFilesDiffer, node, what, "give all assigners the same --access-file");
    }

    if let Some((at, client)) = guard.counts().latest_shared_token()
        && at.elapsed() < SHARED_TOKEN_ALARM_FOR
    {
        let client =
            client.map_or_else(String::new, |client| format!(", the latest from {client}"));
        let what = format!("callers of {me} still use the token that all share{client}");
        let advice = "give them tokens of their own, then restart this node: callers show a new token only when they connect";
        add(AlarmKind::SharedTokenUsed, me, what, advice);
    }

    let now = certificate::now();
    for (caller, day) in file.active().callers.ending_tokens(now) {
        let ends = if day.is_over(now) { "ended" } else { "ends" };
        findings.push(Finding {
            kind: AlarmKind::TokenExpires,
            about: AlarmSubject::Caller(caller.name.clone()),
            detail: String::new(),
            what: format!("the token of {} {ends} on {day}", caller.name),
            advice: "add its next token to the access file, and give it to the caller".to_owned(),
        });
    }
    findings
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use http::header::AUTHORIZATION;
    use http::{Extensions, HeaderMap, HeaderValue};
    use mandoline_access::caller_list::{CallerList, NamedCaller};
    use mandoline_access::caller_token::TokenDigest;
    use mandoline_access::join_token::JoinToken;
    use mandoline_control_port::access_config::AccessConfig;
    use mandoline_control_port::access_file::AccessFile;

    use super::*;
    use crate::alarms::node_findings::tests::healthy;

    fn callers(certificate: &str) -> CallerList {
        let nodes = NamedCaller {
            name: "nodes".to_owned(),
            certificates: vec![certificate.parse().unwrap()],
            tokens: vec![],
            may: vec!["peer".parse().unwrap()],
        };
        CallerList::new([nodes]).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_shared_token_is_in_use_while_a_call_lasts() {
        let file = AccessFile::new(callers("n1"), || Ok(callers("n1")));
        let token = Some(JoinToken::new("0123456789abcdef").unwrap());
        let access = AccessConfig { callers: Some(file), token, ..AccessConfig::default() };
        let guard = AccessGuard::new(&access);
        let mut status = healthy().status;
        status.members.truncate(1);
        let is_used = || !access_findings(&guard, None, &status).is_empty();
        assert!(!is_used());
        let shown = [(AUTHORIZATION, HeaderValue::from_static("Bearer 0123456789abcdef"))];
        let call = guard.admit(&HeaderMap::from_iter(shown), &Extensions::new()).unwrap();
        let day = Duration::from_secs(86_400);
        tokio::time::advance(day).await;
        assert!(is_used(), "a task shows its token only when it connects");
        drop(call);
        assert!(is_used());
        tokio::time::advance(SHARED_TOKEN_ALARM_FOR).await;
        assert!(!is_used());
    }

    #[test]
    fn a_token_that_ends_soon_is_found_unless_there_is_a_next_one() {
        let caller = |name: &str, untils: &[&str]| {
            let token = |(index, until): (usize, &&str)| {
                let digest = TokenDigest::of(format!("{name} {index}").as_bytes());
                format!("{digest}{until}").parse().unwrap()
            };
            NamedCaller {
                name: name.to_owned(),
                certificates: vec![],
                tokens: untils.iter().enumerate().map(token).collect(),
                may: vec!["peer".parse().unwrap()],
            }
        };
        let known = CallerList::new([
            caller("ended", &[" until 2020-01-01"]),
            caller("lasts", &[""]),
            caller("long", &[" until 2999-01-01"]),
            caller("renewed", &[" until 2020-01-01", ""]),
        ]);
        let known = known.unwrap();
        let file = AccessFile::new(known.clone(), move || Ok(known.clone()));
        let access = AccessConfig { callers: Some(file), ..AccessConfig::default() };
        let mut status = healthy().status;
        status.members.truncate(1);
        let found = access_findings(&AccessGuard::new(&access), None, &status);
        let found: Vec<_> = found.into_iter().map(|found| found.what).collect();
        assert_eq!(found, ["the token of ended ended on 2020-01-01"]);
    }

    #[test]
    fn a_file_that_is_wrong_or_differs_is_found() {
        let content = Arc::new(Mutex::new(Ok(callers("n1"))));
        let read = Arc::clone(&content);
        let file = AccessFile::new(callers("n1"), move || read.lock().unwrap().clone());
        let access = AccessConfig { callers: Some(file.clone()), ..AccessConfig::default() };
        let guard = AccessGuard::new(&access);
        let mut status = healthy().status;
        let mut found = |other: Option<u64>| {
            status.members[1].report.as_mut().unwrap().access_file = other;
            let found = access_findings(&guard, None, &status).into_iter();
            found.map(|finding| finding.what).collect::<Vec<_>>()
        };
        let ours = Some(file.fingerprint());
        assert_eq!(found(ours), Vec::<String>::new());
        assert_eq!(found(None), ["n2 has no access file, and n1 has one"]);
        let theirs = Some(callers("n2").fingerprint());
        assert_eq!(found(theirs), ["n2 has a different access file from n1"]);
        // The callers from before stay in force, so the files still agree.
        *content.lock().unwrap() = Err("no callers".to_owned());
        file.reload();
        assert_eq!(found(ours), ["the access file of n1 cannot be used"]);
        *content.lock().unwrap() = Ok(callers("n2"));
        file.reload();
        assert_eq!(found(ours), ["n2 has a different access file from n1"]);
        let broken = Some("crl.pem: it is empty".to_owned());
        let found = access_findings(&guard, broken, &healthy().status);
        assert_eq!(found[0].what, "the revocation list of n1 cannot be used: crl.pem: it is empty");
    }
}
