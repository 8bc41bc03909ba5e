//! The callers of a cluster by name, and what each of them may do.
//!
//! A caller proves its name by a token or by a certificate. Without an access file there are no
//! names: every caller with the cluster's token has the rights of that token.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::caller_token::{CallerToken, LastDay, TokenDigest};
use crate::certificate::{self, CertificateName};
use crate::certificate_pattern::{CertificatePattern, NameRule};
use crate::error::{CALLER_NAME_MAX, CallersError};
use crate::rights::{Need, Right};

/// A caller, as an access file describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedCaller {
    /// Its name, for logs and the record of changes.
    pub name: String,
    /// The names in its certificates.
    pub certificates: Vec<CertificatePattern>,
    /// Its tokens.
    pub tokens: Vec<CallerToken>,
    /// What it may do.
    pub may: Vec<Right>,
}

/// A reason why a token or a certificate does not prove the name of a caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallerProofError {
    /// The last day of the token is over. No other token list may admit it.
    #[error("the token of {0} ended on {1}: show its next one, by --token-file or MANDOLINE_TOKEN")]
    TokenEnded(String, LastDay),
    /// The certificate is invalid.
    #[error("the caller has no name here: {0}")]
    Certificate(String),
    /// No caller has a name of the certificate.
    #[error(
        "the access file of this server has no caller with a name of the certificate: {0}. Add the name there, or show another certificate by --tls-cert"
    )]
    UnknownNames(String),
}

/// The callers of a cluster, checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallerList {
    all: BTreeMap<String, Arc<NamedCaller>>,
    tokens: BTreeMap<TokenDigest, (Arc<NamedCaller>, Option<LastDay>)>,
    certificates: BTreeMap<NameRule, Arc<NamedCaller>>,
}

impl CallerList {
    /// Checks the callers of a file.
    pub fn new(callers: impl IntoIterator<Item = NamedCaller>) -> Result<Self, CallersError> {
        let mut list = Self::default();
        for caller in callers {
            list.add(Arc::new(caller))?;
        }
        let may = |need| list.all.values().any(|caller| caller.allows(need));
        if !may(Need::Peer) {
            return Err(CallersError::Nobody("peer", "falls apart once the nodes have this file"));
        }
        Ok(list)
    }

    /// Adds a caller.
    pub(crate) fn add(&mut self, caller: Arc<NamedCaller>) -> Result<(), CallersError> {
        let name = caller.name.clone();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@/".contains(&byte);
        if name.is_empty() || name.len() > CALLER_NAME_MAX || !name.bytes().all(is_plain) {
            return Err(CallersError::Name(name));
        }
        if caller.tokens.is_empty() && caller.certificates.is_empty() {
            return Err(CallersError::NoProof(name));
        }
        if caller.tokens.len() > 2 {
            return Err(CallersError::Tokens(name, caller.tokens.len()));
        }
        for token in &caller.tokens {
            let entry = (Arc::clone(&caller), token.until);
            if let Some((other, _)) = self.tokens.insert(token.digest, entry) {
                return Err(CallersError::Shared(other.name.clone(), name, "token"));
            }
        }
        for pattern in &caller.certificates {
            if let Some(other) =
                self.certificates.insert(pattern.rule().clone(), Arc::clone(&caller))
            {
                return Err(CallersError::Shared(other.name.clone(), name, "certificate"));
            }
        }
        self.all.insert(name, caller);
        Ok(())
    }

    /// Returns all callers by name.
    pub fn all(&self) -> impl Iterator<Item = &NamedCaller> {
        self.all.values().map(|caller| &**caller)
    }

    /// Returns the caller with this name.
    pub fn named(&self, name: &str) -> Option<Arc<NamedCaller>> {
        self.all.get(name).cloned()
    }

    /// Returns the caller with this token, and the token's last day.
    pub fn with_token(&self, token: &[u8]) -> Option<(Arc<NamedCaller>, Option<LastDay>)> {
        self.tokens.get(&TokenDigest::of(token)).cloned()
    }

    /// Finds the caller by the token or the certificate that it shows. Returns `None` if it shows
    /// neither, or only a token that is not here.
    pub fn identify(
        &self,
        authorization: Option<&[u8]>,
        certificate: Option<Result<&[CertificateName], &str>>,
    ) -> Result<Option<Arc<NamedCaller>>, CallerProofError> {
        let shown = authorization.and_then(|shown| shown.strip_prefix(b"Bearer "));
        if let Some((caller, until)) = shown.and_then(|token| self.with_token(token)) {
            return match until.filter(|day| day.is_over(certificate::now())) {
                Some(day) => Err(CallerProofError::TokenEnded(caller.name.clone(), day)),
                None => Ok(Some(caller)),
            };
        }
        match certificate {
            None => Ok(None),
            Some(Err(why)) => Err(CallerProofError::Certificate(why.to_owned())),
            Some(Ok(names)) => match self.with_certificate(names) {
                Some(caller) => Ok(Some(caller)),
                None => Err(unknown_names(names)),
            },
        }
    }

    /// Returns the caller with one of these names in its certificate.
    pub fn with_certificate(&self, names: &[CertificateName]) -> Option<Arc<NamedCaller>> {
        names.iter().filter_map(NameRule::exactly).find_map(|exact| {
            let by_wildcard = || self.certificates.get(&exact.wildcard()?);
            self.certificates.get(&exact).or_else(by_wildcard).cloned()
        })
    }

    /// Returns the callers whose last token ends soon or has ended, and its last day.
    pub fn ending_tokens(&self, now: i64) -> impl Iterator<Item = (&NamedCaller, LastDay)> {
        self.all().filter_map(move |caller| {
            let days = caller.tokens.iter().map(|token| token.until);
            let last = days.collect::<Option<Vec<_>>>()?.into_iter().max()?;
            last.is_near(now).then_some((caller, last))
        })
    }

    /// Returns the number of tokens whose last day is over.
    pub fn ended_tokens(&self, now: i64) -> usize {
        self.tokens.values().filter(|(_, until)| until.is_some_and(|day| day.is_over(now))).count()
    }

    /// Returns a number that is the same for the same callers, to compare the files of nodes.
    pub fn fingerprint(&self) -> u64 {
        // Nodes of different versions compare it, so it hashes the syntax of the file, and not the
        // `Debug` output.
        let lines = self.all().flat_map(|caller| {
            let tokens = caller.tokens.iter().map(|token| format!("token {token}"));
            let certificates = caller.certificates.iter().map(|name| format!("certificate {name}"));
            let may = caller.may.iter().map(|right| format!("may {right}"));
            let name = format!("caller {}", caller.name);
            [name].into_iter().chain(tokens).chain(certificates).chain(may)
        });
        let text = lines.collect::<Vec<_>>().join("\n");
        let first = TokenDigest::of(text.as_bytes()).0.first_chunk().copied();
        u64::from_be_bytes(first.expect("a digest has 32 bytes"))
    }
}

impl NamedCaller {
    /// Returns true if the caller may do this.
    pub fn allows(&self, need: Need<'_>) -> bool {
        self.may.iter().any(|right| right.allows(need))
    }
}

fn unknown_names(names: &[CertificateName]) -> CallerProofError {
    let counts = |name: &&_| matches!(name, CertificateName::Dns(_) | CertificateName::Uri(_));
    let names: Vec<String> = names.iter().filter(counts).map(ToString::to_string).collect();
    if names.is_empty() {
        CallerProofError::Certificate(
            "its certificate has neither a host name nor a URI in its subjectAltName: get one that has".to_owned(),
        )
    } else {
        CallerProofError::UnknownNames(names.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_right_allows_what_it_says_and_no_more() {
        let job = [Need::Call("a"), Need::Serve("a"), Need::Operate("a")];
        let document = [Need::Read("a"), Need::Write("a")];
        let needs =
            [&job[..], &document, &[Need::Purge("a"), Need::Proxy, Need::Admin, Need::Peer]];
        let needs = needs.concat();
        for (right, allowed) in [
            ("call a", &job[..1]),
            ("serve a", &job[..2]),
            ("operate a", &job[..]),
            ("operate b", &[]),
            ("write a", &document),
            ("purge a", &[Need::Purge("a")]),
            ("proxy", &[Need::Call("a"), Need::Read("a"), Need::Proxy]),
            ("admin", &needs[..needs.len() - 1]),
            ("peer", &needs),
        ] {
            let right: Right = right.parse().unwrap();
            let found: Vec<_> = needs.iter().copied().filter(|need| right.allows(*need)).collect();
            assert_eq!(found, allowed, "{right}");
        }
    }

    #[test]
    fn a_host_name_does_not_pass_for_a_uri() {
        let uri = || "spiffe://example.org/ann".to_owned();
        let may = vec!["peer".parse().unwrap()];
        let ann = NamedCaller {
            name: "ann".to_owned(),
            certificates: vec![uri().parse().unwrap()],
            tokens: vec![],
            may,
        };
        let callers = CallerList::new([ann]).unwrap();
        assert!(callers.with_certificate(&[CertificateName::Uri(uri())]).is_some());
        assert!(callers.with_certificate(&[CertificateName::Dns(uri())]).is_none());
    }

    #[test]
    fn nodes_of_all_versions_find_the_same_fingerprint() {
        let caller = NamedCaller {
            name: "nodes".to_owned(),
            certificates: vec!["*.example.org".parse().unwrap()],
            tokens: vec![format!("{} until 2027-03-01", "0".repeat(64)).parse().unwrap()],
            may: vec!["peer".parse().unwrap(), "serve carts*".parse().unwrap()],
        };
        assert_eq!(CallerList::new([caller]).unwrap().fingerprint(), 0x4d03_dc39_0ee7_de14);
    }
}
