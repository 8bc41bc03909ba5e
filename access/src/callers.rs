//! The callers of a cluster by name, and what each of them may do.
//!
//! A caller proves its name by a token or by a certificate. Without an access file there are no names: whoever has the
//! cluster's token may do what it allows.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use chrono::{Days, NaiveDate, NaiveTime};
use mandoline_core::internal_jobs::internal_spec;
use ring::digest::{SHA256, digest};

use crate::certificate::{self, CertificateName};

/// What a call needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// To follow the assignment of a job, to read its state, and to report load.
    Call(&'a str),
    /// To run tasks of a job, to drain and to restart them.
    Serve(&'a str),
    /// To change a job.
    Operate(&'a str),
    /// To read a document.
    Read(&'a str),
    /// To write a document.
    Write(&'a str),
    /// To purge the cached responses of a host. Empty: of all hosts.
    Purge(&'a str),
    /// What only proxies and distributors need: all documents and pauses, and shares of limits.
    Proxy,
    /// To change the cluster, and to read the record of changes.
    Admin,
    /// To be a node.
    Peer,
}

impl fmt::Display for Need<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, name) = match *self {
            Self::Call(job) => (Verb::Call, job),
            Self::Serve(job) => (Verb::Serve, job),
            Self::Operate(job) => (Verb::Operate, job),
            Self::Read(document) | Self::Write(document) => (Verb::Write, document),
            Self::Purge("") => (Verb::Purge, "*"),
            Self::Purge(host) => (Verb::Purge, host),
            Self::Proxy => (Verb::Proxy, ""),
            Self::Admin => (Verb::Admin, ""),
            Self::Peer => (Verb::Peer, ""),
        };
        f.write_str(format!("{} {name}", verb.name()).trim_end())
    }
}

/// What a right allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Call,
    Serve,
    Operate,
    Write,
    Purge,
    Proxy,
    Admin,
    Peer,
}

impl Verb {
    const ALL: [Self; 8] = [
        Self::Call,
        Self::Serve,
        Self::Operate,
        Self::Write,
        Self::Purge,
        Self::Proxy,
        Self::Admin,
        Self::Peer,
    ];

    const fn name(self) -> &'static str {
        match self {
            Self::Call => "call",
            Self::Serve => "serve",
            Self::Operate => "operate",
            Self::Write => "write",
            Self::Purge => "purge",
            Self::Proxy => "proxy",
            Self::Admin => "admin",
            Self::Peer => "peer",
        }
    }

    /// Returns what the name after the verb is. `None`: it has none.
    const fn scope(self) -> Option<&'static str> {
        match self {
            Self::Call | Self::Serve | Self::Operate => Some("a job"),
            Self::Write => Some("a document"),
            Self::Purge => Some("a host"),
            Self::Proxy | Self::Admin | Self::Peer => None,
        }
    }
}

/// A right, such as `serve carts`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Right {
    verb: Verb,
    scope: Scope,
}

/// The names that a right is for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Scope {
    Name(String),
    /// All names that begin so.
    Beginning(String),
}

impl Scope {
    fn has(&self, name: &str) -> bool {
        match self {
            Self::Name(known) => name == known,
            Self::Beginning(beginning) => name.starts_with(beginning),
        }
    }
}

/// A reason why an access file is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallersError {
    /// The verb is unknown.
    #[error("{0:?} is no right: use {all}", all = Verb::ALL.map(Verb::name).join(", "))]
    Verb(String),
    /// The name is missing.
    #[error(
        "`{verb}` needs {what}, such as `{verb} shop`, or `{verb} shop*` for all whose names begin so"
    )]
    ScopeMissing {
        /// The verb.
        verb: &'static str,
        /// What the name is for.
        what: &'static str,
    },
    /// There is more text than a right has.
    #[error("{0:?} has more words than a right: write each right as an item of its own")]
    Words(String),
    /// A wildcard stands elsewhere than at its end.
    #[error("{0:?} has a `*` elsewhere than at its end")]
    ScopeWildcard(String),
    /// A certificate's name has a wildcard in the wrong place.
    #[error("{0:?}: a `*` may only be the first part of a host name, such as *.example.org")]
    CertificateWildcard(String),
    /// A name that no certificate has.
    #[error(
        "{0:?} is no name of a certificate: write a host name or a URI, such as spiffe://example.org/shop"
    )]
    CertificateForm(String),
    /// A token stands in the file itself.
    #[error(
        "a token is written as its SHA-256 digest of 64 hexadecimal digits, from `printf %s \"$TOKEN\" | sha256sum`"
    )]
    Digest,
    /// A token's last day is no date.
    #[error("{0:?} is no day: write `DIGEST until 2027-03-01`")]
    Day(String),
    /// A caller has no way to prove its name.
    #[error("{0} has neither tokens nor certificates, so nobody can be this caller")]
    NoProof(String),
    /// A caller has too many tokens.
    #[error("{0} has {1} tokens: keep at most 2, the one in use and the next one")]
    Tokens(String, usize),
    /// The name of a caller would not fit into a header or a list.
    #[error("{0:?} is no name for a caller: use up to {CALLER_NAME_MAX} letters, digits and -_.@/")]
    Name(String),
    /// Two callers share a proof.
    #[error("{0} and {1} have the same {2}: give each caller its own")]
    Shared(String, String, &'static str),
    /// Nobody could change the cluster, or nodes could not reach each other.
    #[error("no caller may `{0}`: add one, or the cluster {1}")]
    Nobody(&'static str, &'static str),
}

impl std::str::FromStr for Right {
    type Err = CallersError;

    fn from_str(text: &str) -> Result<Self, CallersError> {
        let mut words = text.split_whitespace();
        let word = words.next().unwrap_or_default();
        let verb = Verb::ALL.into_iter().find(|verb| verb.name() == word);
        let verb = verb.ok_or_else(|| CallersError::Verb(word.to_owned()))?;
        let name = match verb.scope() {
            None => "*",
            Some(what) => words
                .next()
                .ok_or_else(|| CallersError::ScopeMissing { verb: verb.name(), what })?,
        };
        if words.next().is_some() {
            return Err(CallersError::Words(text.to_owned()));
        }
        let scope = match name.strip_suffix('*') {
            _ if name.trim_end_matches('*').contains('*') || name.ends_with("**") => {
                return Err(CallersError::ScopeWildcard(name.to_owned()));
            }
            Some(beginning) => Scope::Beginning(beginning.to_owned()),
            None => Scope::Name(name.to_owned()),
        };
        Ok(Self { verb, scope })
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.verb.name())?;
        match &self.scope {
            _ if self.verb.scope().is_none() => Ok(()),
            Scope::Name(name) => write!(f, " {name}"),
            Scope::Beginning(beginning) => write!(f, " {beginning}*"),
        }
    }
}

impl Right {
    fn allows(&self, need: Need<'_>) -> bool {
        use Verb::{Admin, Call, Operate, Peer, Proxy, Purge, Serve, Write};
        let has = |name| self.scope.has(name);
        match (self.verb, need) {
            (Peer, _) => true,
            (_, Need::Peer) => false,
            (Admin, _) | (Proxy, Need::Call(_) | Need::Read(_) | Need::Proxy) => true,
            // Proxies share limits as tasks of a job of their own.
            (Proxy, Need::Serve(job)) => job.parse().is_ok_and(|job| internal_spec(&job).is_some()),
            (Call | Serve | Operate, Need::Call(job))
            | (Serve | Operate, Need::Serve(job))
            | (Operate, Need::Operate(job)) => has(job),
            (Write, Need::Read(document) | Need::Write(document)) => has(document),
            (Purge, Need::Purge(host)) => has(host),
            _ => false,
        }
    }
}

/// The SHA-256 digest of a token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenDigest([u8; 32]);

impl TokenDigest {
    /// Returns the digest of a token.
    pub fn of(token: &[u8]) -> Self {
        let whole = digest(&SHA256, token);
        Self(whole.as_ref().try_into().expect("a SHA-256 digest has 32 bytes"))
    }
}

impl std::str::FromStr for TokenDigest {
    type Err = CallersError;

    fn from_str(text: &str) -> Result<Self, CallersError> {
        let digits = text.as_bytes();
        let mut bytes = [0; 32];
        if digits.len() != 64 || !digits.iter().all(u8::is_ascii_hexdigit) {
            return Err(CallersError::Digest);
        }
        for (byte, pair) in bytes.iter_mut().zip(digits.chunks(2)) {
            let pair = std::str::from_utf8(pair).map_err(|_| CallersError::Digest)?;
            *byte = u8::from_str_radix(pair, 16).map_err(|_| CallersError::Digest)?;
        }
        Ok(Self(bytes))
    }
}

impl fmt::Display for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenDigest({self})")
    }
}

/// A token of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallerToken {
    /// Its digest.
    pub digest: TokenDigest,
    /// Its last day. `None`: it has none.
    pub until: Option<LastDay>,
}

impl std::str::FromStr for CallerToken {
    type Err = CallersError;

    /// Reads a digest, or a digest and a last day: `9f86.. until 2027-03-01`.
    fn from_str(text: &str) -> Result<Self, CallersError> {
        let (digest, until) = match text.split_once(" until ") {
            Some((digest, day)) => (digest, Some(day.parse()?)),
            None => (text, None),
        };
        Ok(Self { digest: digest.trim().parse()?, until })
    }
}

impl fmt::Display for CallerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.digest)?;
        self.until.map_or(Ok(()), |day| write!(f, " until {day}"))
    }
}

/// The last day of a token, by universal time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastDay {
    /// Year, month and day.
    date: [u16; 3],
    /// Its end, in seconds since 1970.
    ends: i64,
    /// Whether the text was no date, such as `2027-02-31`. Released versions took it for one.
    is_mistyped: bool,
}

impl LastDay {
    /// Returns true if the day is over.
    pub const fn is_over(&self, now: i64) -> bool {
        now >= self.ends
    }

    /// Returns true if the day is over within two weeks.
    pub const fn is_near(&self, now: i64) -> bool {
        self.is_over(now + 14 * 86_400)
    }
}

impl std::str::FromStr for LastDay {
    type Err = CallersError;

    fn from_str(text: &str) -> Result<Self, CallersError> {
        let wrong = || CallersError::Day(text.to_owned());
        let parts: Vec<u16> = text.trim().split('-').map_while(|part| part.parse().ok()).collect();
        let [year, month, day] = parts[..] else { return Err(wrong()) };
        let month_begins = NaiveDate::from_ymd_opt(year.into(), month.into(), 1)
            .filter(|_| year <= 9_999 && (1..=31).contains(&day))
            .ok_or_else(wrong)?;
        let ends = month_begins + Days::new(day.into());
        Ok(Self {
            date: [year, month, day],
            ends: ends.and_time(NaiveTime::MIN).and_utc().timestamp(),
            is_mistyped: text.parse::<NaiveDate>().is_err(),
        })
    }
}

impl fmt::Display for LastDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [year, month, day] = self.date;
        write!(f, "{year:04}-{month:02}-{day:02}")
    }
}

/// A caller, as an access file describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedCaller {
    /// Its name, for logs and the record of changes.
    pub name: String,
    /// The names in its certificates.
    pub certificates: Vec<String>,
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

/// The most characters of a caller's name.
const CALLER_NAME_MAX: usize = 64;

/// The callers of a cluster, checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallerList {
    all: BTreeMap<String, Arc<NamedCaller>>,
    tokens: BTreeMap<TokenDigest, (Arc<NamedCaller>, Option<LastDay>)>,
    certificates: BTreeMap<String, Arc<NamedCaller>>,
}

impl CallerList {
    /// Checks the callers of a file.
    pub fn new(callers: impl IntoIterator<Item = NamedCaller>) -> Result<Self, CallersError> {
        let mut known = Self::default();
        for caller in callers {
            known.add(Arc::new(caller))?;
        }
        let may = |need| known.all.values().any(|caller| caller.allows(need));
        if !may(Need::Peer) {
            return Err(CallersError::Nobody("peer", "falls apart once the nodes have this file"));
        }
        Ok(known)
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
            let pattern = check_certificate_name(pattern)?;
            if let Some(other) = self.certificates.insert(pattern, Arc::clone(&caller)) {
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

    /// Finds the caller by the token or the certificate that it shows. Returns `None` if it shows neither, or only a token
    /// that is not here.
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
        let find = |name: &str| self.certificates.get(name).cloned();
        names.iter().find_map(|name| match name {
            CertificateName::Uri(uri) => find(uri),
            CertificateName::Dns(host) => find(host).or_else(|| {
                let (_, domain) = host.split_once('.')?;
                find(&format!("*.{domain}"))
            }),
            CertificateName::Mail(_) | CertificateName::Ip(_) => None,
        })
    }

    /// Returns the names under `certificates` that prove nobody, each with its caller.
    pub fn useless_names(&self) -> impl Iterator<Item = (&str, &str)> {
        let useless = self.certificates.iter().filter(|(name, _)| is_useless(name));
        useless.map(|(name, caller)| (name.as_str(), caller.name.as_str()))
    }

    /// Returns the last days that were not written as a date, each with its caller.
    pub fn mistyped_days(&self) -> impl Iterator<Item = (LastDay, &str)> {
        self.tokens.values().filter_map(|(caller, until)| {
            Some((until.filter(|day| day.is_mistyped)?, caller.name.as_str()))
        })
    }

    /// Returns the callers whose last token ends soon or has ended, and its last day.
    pub fn ending_tokens(&self, now: i64) -> impl Iterator<Item = (&NamedCaller, LastDay)> {
        self.all().filter_map(move |caller| {
            let days = caller.tokens.iter().map(|token| token.until);
            let last = days.collect::<Option<Vec<_>>>()?.into_iter().max_by_key(|day| day.ends)?;
            last.is_near(now).then_some((caller, last))
        })
    }

    /// Returns the number of tokens whose last day is over.
    pub fn ended_tokens(&self, now: i64) -> usize {
        self.tokens.values().filter(|(_, until)| until.is_some_and(|day| day.is_over(now))).count()
    }

    /// Returns a number that is the same for the same callers, to compare the files of nodes.
    pub fn fingerprint(&self) -> u64 {
        // Nodes of different versions compare it, so it takes the words of the file, and not those of `Debug`.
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
    match names.is_empty() {
        true => CallerProofError::Certificate(
            "its certificate has neither a host name nor a URI in its subjectAltName: get one that has".to_owned(),
        ),
        false => CallerProofError::UnknownNames(names.join(", ")),
    }
}

/// Returns true for a name as OpenSSL prints it, for a subject, and for a mail or IP address.
fn is_useless(name: &str) -> bool {
    let is_printed =
        |kind: &str| ["uri", "dns", "email", "ip"].contains(&&*kind.to_ascii_lowercase());
    name.parse::<IpAddr>().is_ok()
        || name.split_once(':').map_or_else(
            || name.contains(['=', '@']),
            |(kind, _)| is_printed(kind) || kind.contains('='),
        )
}

/// Returns a host name or a URI as certificates have it.
fn check_certificate_name(name: &str) -> Result<String, CallersError> {
    let is_uri = name.contains("://");
    let host = name.strip_prefix("*.").unwrap_or(name);
    if is_uri && name.contains('*') || host.contains('*') {
        return Err(CallersError::CertificateWildcard(name.to_owned()));
    }
    if host.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(CallersError::CertificateForm(name.to_owned()));
    }
    Ok(if is_uri { name.to_owned() } else { name.to_ascii_lowercase() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_counts_until_its_last_day_is_over() {
        let token: CallerToken = format!("{} until 2027-03-01", "0".repeat(64)).parse().unwrap();
        let day = token.until.unwrap();
        // 2 March 2027, 00:00
        let ends = 1_803_945_600;
        let hour = 3_600;
        let week = 7 * 24 * hour;
        assert_eq!([3, 2, 1].map(|weeks| day.is_near(ends - weeks * week)), [false, true, true]);
        assert_eq!(
            [ends - hour, ends - 1, ends, ends + hour].map(|now| day.is_over(now)),
            [false, false, true, true]
        );
    }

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
    fn nodes_of_all_versions_find_the_same_fingerprint() {
        let caller = NamedCaller {
            name: "nodes".to_owned(),
            certificates: vec!["*.example.org".to_owned()],
            tokens: vec![format!("{} until 2027-03-01", "0".repeat(64)).parse().unwrap()],
            may: vec!["peer".parse().unwrap(), "serve carts*".parse().unwrap()],
        };
        assert_eq!(CallerList::new([caller]).unwrap().fingerprint(), 0x4d03_dc39_0ee7_de14);
    }
}
