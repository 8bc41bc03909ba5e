//! The section `shield` of a proxy's configuration file: rules and limits for requests.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use http::Method;
use http::header::HeaderName;
use mandoline_config_values::read_from_text;
use mandoline_config_values::text::{Text, unwrap_texts};
use mandoline_config_values::text_form::TextForm;
use mandoline_config_values::units::ByteSize;
use mandoline_config_values::yaml_file;
use mandoline_config_values::yaml_file::deserializer::Spanned;
use mandoline_core::model::user_error::UserError;
use mandoline_shield::networks::NetworkSet;
use mandoline_shield::patterns::{LetterCase, TextPatterns};
use mandoline_shield::rate::RequestRate;
use mandoline_upstream::spelling::{percent_decoded, plain_path, plain_query};
use serde::Deserialize;

use crate::config::conditions::{HeaderCondition, RequestConditions};
use crate::config::pattern::RouteHostPattern;
use crate::config::shield::{
    LimitAmount, LimitBy, OverloadConfig, RuleAction, ShieldConfig, ShieldLimit, ShieldRule,
};
use crate::file::named_texts::NamedTexts;
use crate::file::sections::challenge::ChallengeSection;
use crate::file::sections::names::{RuleName, suggest};
use crate::file::sections::route::standard_method;

/// The rules that each shield has, as users could write them.
pub const DEFAULT_RULES: &str = include_str!("default_rules.yaml");

/// Rules and limits.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "shield"))]
pub struct ShieldSection {
    /// The rules and limits, in order. Those of documents follow.
    pub(crate) rules: Vec<Spanned<ShieldRuleSection>>,
    /// The default rules to keep, by name. All apply unless this is set, and `[]` turns them off.
    default_rules: Option<Vec<Spanned<String>>>,
    /// Whether the whole shield only reports what it would do.
    dry_run: bool,
    /// The proof of work for `action: challenge`.
    challenge: ChallengeSection,
    /// Makes requests wait in the proxy while their task is overloaded.
    overload: Option<OverloadConfig>,
    /// The host at which other proxies reach this one, such as the name in its certificate. The
    /// default is its address.
    pub(crate) advertise: Option<String>,
}

/// A rule: conditions, and what happens to requests that meet them all.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "shield_rule"))]
#[cfg_attr(
    test,
    schemars(
        description = "A rule: conditions that a request must all meet, and an `action`, a `rate` or `concurrent`."
    )
)]
pub(crate) struct ShieldRuleSection {
    /// The rule's name in logs, metrics and the header `RateLimit`.
    name: RuleName,
    /// Matches any of these hosts. `*.example.com` covers all subdomains.
    host: Option<Vec<Text<RouteHostPattern>>>,
    /// Matches any of these paths, in which `*` is any text. `/admin/*` also matches `/admin`.
    path: Option<Vec<String>>,
    /// Matches any of these queries, in which `*` is any text.
    query: Option<Vec<String>>,
    /// Matches any of these methods.
    #[cfg_attr(test, schemars(with = "Option<Vec<String>>"))]
    methods: Option<Vec<Text<Method>>>,
    /// Matches if each header has one of its values, in which `*` is any text. The name `'*'` is
    /// any header, and `''` matches a missing one.
    headers: Option<BTreeMap<String, Vec<String>>>,
    /// Matches clients in these networks, or in lists of them: files, `document:NAME`, or URLs with
    /// a checksum.
    networks: Option<Vec<String>>,
    /// Matches requests whose `Content-Length` is above this size.
    body_over: Option<ByteSize>,
    /// `allow`, `refuse` or `challenge`. Only `challenge` can stand beside `rate` or `concurrent`.
    action: Option<ShieldAction>,
    /// How many requests a client may send in a period of up to 24h, such as `100/s` or `5/30s`.
    #[cfg_attr(
        test,
        schemars(with = "Option<String>", pattern(r"^ *[1-9][0-9]* */ *[0-9]*[a-z]+ *$"))
    )]
    rate: Option<Text<RequestRate>>,
    /// How many requests may come at once after a break. The default is one period of `rate`.
    burst: Option<NonZeroU32>,
    /// How many requests a client may have in flight.
    concurrent: Option<u32>,
    /// What counts as one client: `network`, `network:24/56`, `identity`, `key`, a part such as
    /// `header:x-user`, or a list of these. `[]` counts all requests together.
    #[cfg_attr(test, schemars(extend("default" = "network")))]
    by: Option<Vec<Text<LimitBy>>>,
    /// Whether the rule only reports what it would do.
    #[serde(default)]
    dry_run: bool,
}

/// What a rule without a limit does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ShieldAction(RuleAction);

read_from_text!(ShieldAction);

impl TextForm for ShieldAction {
    const PATTERN: Option<&str> = Some(r"^(allow|refuse|challenge)$");
}

impl FromStr for ShieldAction {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "allow" => Ok(Self(RuleAction::Allow)),
            "refuse" => Ok(Self(RuleAction::Refuse)),
            "challenge" => Ok(Self(RuleAction::Challenge)),
            _ => Err(format!("{text:?} is no action: use allow, refuse or challenge")),
        }
    }
}

/// The lists of networks that were read, by their names in the file. Several rules may use one.
type NetworkLists = BTreeMap<String, Arc<NetworkSet>>;

/// The rules and limits that were read.
#[derive(Default)]
struct ShieldDraft {
    /// True if the whole shield only reports what it would do.
    is_dry_run: bool,
    rules: Vec<ShieldRule>,
    limits: Vec<ShieldLimit>,
    limit_names: BTreeSet<Arc<str>>,
    lists: NetworkLists,
}

impl ShieldSection {
    /// Returns the rules and limits: those of the file, and then the default rules.
    pub(crate) fn shield(&self, texts: &NamedTexts) -> Result<ShieldConfig, UserError> {
        let mut draft = ShieldDraft { is_dry_run: self.dry_run, ..ShieldDraft::default() };
        let defaults = self.default_rules()?;
        for rule in self.rules.iter().chain(&defaults) {
            rule.build(|rule| rule.add_to(&mut draft, texts))?;
        }
        let challenge = self.challenge.challenge(texts)?;
        let mut shield = ShieldConfig::new(draft.rules, draft.limits, challenge);
        shield.overload = self.overload.clone();
        if let Some(overload) = &mut shield.overload {
            overload.is_dry_run |= self.dry_run;
        }
        Ok(shield)
    }

    /// Returns the default rules alone.
    pub fn usual() -> Result<ShieldConfig, UserError> {
        Self::default().shield(&NamedTexts::default())
    }

    /// Returns the default rules that the file keeps.
    fn default_rules(&self) -> Result<Vec<Spanned<ShieldRuleSection>>, UserError> {
        let all: Vec<Spanned<ShieldRuleSection>> = yaml_file::parse(DEFAULT_RULES, "default rules")
            .expect("the default rules are valid, as a test shows");
        let Some(enabled) = &self.default_rules else { return Ok(all) };
        let is_known = |name: &str| all.iter().any(|rule| rule.value.name() == name);
        if let Some(name) = enabled.iter().find(|name| !is_known(&name.value)) {
            let failure = UserError::new(format!("there is no default rule {:?}", name.value));
            let known = all.iter().map(|rule| rule.value.name());
            let hint = "`mandoline shield rules` prints them";
            return Err(suggest(failure, &name.value, known, Some(hint)).at(name.position()));
        }
        let is_enabled = |rule: &Spanned<ShieldRuleSection>| {
            enabled.iter().any(|name| name.value == rule.value.name())
        };
        Ok(all.into_iter().filter(is_enabled).collect())
    }

    /// Returns the names of the lists of networks, and of the keys.
    pub(crate) fn texts(&self) -> impl Iterator<Item = &Path> {
        let networks = self.rules.iter().flat_map(|rule| rule.value.networks.iter().flatten());
        let lists = networks.filter(|name| !is_network(name)).map(Path::new);
        lists.chain(self.challenge.keys.as_deref())
    }
}

impl ShieldRuleSection {
    fn name(&self) -> &str {
        &self.name.0
    }

    fn add_to(&self, draft: &mut ShieldDraft, texts: &NamedTexts) -> Result<(), UserError> {
        let RuleName(name) = self.name.clone();
        let is_dry_run = self.dry_run || draft.is_dry_run;
        // Beyond a limit with this action, a client needs a pass.
        let is_challenge = self.action == Some(ShieldAction(RuleAction::Challenge));
        let is_limit = self.rate.is_some() || self.concurrent.is_some();
        let action = if is_challenge && is_limit { None } else { self.action };
        let amount = match (action, &self.rate, self.concurrent) {
            (Some(ShieldAction(action)), None, None) => {
                if self.by.is_some() || self.burst.is_some() {
                    return Err(UserError::new("by and burst are for limits")
                        .try_this("remove them, or give rate in place of action"));
                }
                let conditions = self.conditions(Some(action), texts, &mut draft.lists)?;
                draft.rules.push(ShieldRule { name, conditions, action, is_dry_run });
                return Ok(());
            }
            (None, Some(Text(rate)), None) => {
                LimitAmount::rate(&name, *rate, self.burst.map(NonZeroU32::get))
            }
            (None, None, Some(max)) if self.burst.is_none() => LimitAmount::Concurrent(max),
            (None, None, Some(_)) => {
                return Err(UserError::new("burst is for a rate").try_this("remove it"));
            }
            _ => {
                return Err(UserError::new("a rule does exactly one thing").try_this(
                    "give action, rate or concurrent; a limit may have action: challenge",
                ));
            }
        };
        let conditions = self.conditions(None, texts, &mut draft.lists)?;
        if !draft.limit_names.insert(Arc::clone(&name)) {
            return Err(UserError::new(format!("two limits are called {name}"))
                .try_this("give each its own name, since clients see it"));
        }
        let by = self.by.clone().map_or_else(|| vec![LimitBy::CLIENT], unwrap_texts).into();
        let mut limit = ShieldLimit::new(name, conditions, by, amount);
        limit.is_dry_run = is_dry_run;
        limit.is_challenge = is_challenge;
        draft.limits.push(limit);
        Ok(())
    }

    fn conditions(
        &self,
        action: Option<RuleAction>,
        texts: &NamedTexts,
        lists: &mut NetworkLists,
    ) -> Result<RequestConditions, UserError> {
        // A rule that allows requests has to match exactly. A rule that stops them must also match
        // other spellings.
        let is_exact = action == Some(RuleAction::Allow);
        let case = if is_exact { LetterCase::Matters } else { LetterCase::Ignored };
        let patterns = |all: &[String]| TextPatterns::new(all.iter().map(String::as_str), case);
        self.check_lists()?;
        let paths = self.path.iter().flatten().map(|path| path_pattern(path));
        let paths: Vec<String> = paths.collect::<Result<_, _>>()?;
        let mut headers = Vec::new();
        for (name, values) in self.headers.iter().flatten() {
            headers.push((header_condition(name)?, patterns(values)));
        }
        let methods = self.methods.iter().flatten().map(standard_method);
        Ok(RequestConditions {
            hosts: unwrap_texts(self.host.clone().unwrap_or_default()).into(),
            paths: (!paths.is_empty())
                .then(|| TextPatterns::of_paths(paths.iter().map(String::as_str), case)),
            queries: self.query.as_ref().map(|queries| {
                let queries = queries.iter().map(|query| plain_query(query));
                let queries: Vec<String> =
                    queries.map(|query| String::from_utf8_lossy(&query).into_owned()).collect();
                patterns(&queries)
            }),
            methods: methods.collect(),
            headers: headers.into(),
            networks: self.networks(texts, lists)?,
            body_over: self.body_over.map(|ByteSize(bytes)| bytes),
            needs_plain_path: is_exact,
        })
    }

    /// Refuses lists without an entry. A template may have written them for a missing value.
    fn check_lists(&self) -> Result<(), UserError> {
        let empty = [
            ("host", self.host.as_ref().is_some_and(Vec::is_empty)),
            ("path", self.path.as_ref().is_some_and(Vec::is_empty)),
            ("query", self.query.as_ref().is_some_and(Vec::is_empty)),
            ("methods", self.methods.as_ref().is_some_and(Vec::is_empty)),
            ("headers", self.headers.iter().flatten().any(|(_, values)| values.is_empty())),
            ("networks", self.networks.as_ref().is_some_and(Vec::is_empty)),
        ];
        match empty.iter().find(|(_, is_empty)| *is_empty) {
            None => Ok(()),
            Some((field, _)) => Err(UserError::new(format!("{field}: the list is empty"))
                .try_this(format!("add a value, or remove {field}"))),
        }
    }

    /// Returns the networks of the rule: those in the file as one list, and the lists that it
    /// names.
    fn networks(
        &self,
        texts: &NamedTexts,
        lists: &mut NetworkLists,
    ) -> Result<Box<[Arc<NetworkSet>]>, UserError> {
        let Some(named) = &self.networks else { return Ok(Box::default()) };
        let (own, named): (Vec<_>, Vec<_>) = named.iter().partition(|one| is_network(one));
        let mut all = Vec::new();
        if !own.is_empty() {
            let own: Vec<&str> = own.iter().map(|network| network.as_str()).collect();
            let own = NetworkSet::parse(&own.join("\n"));
            all.push(Arc::new(own.map_err(|error| UserError::new(format!("networks: {error}")))?));
        }
        for name in named {
            if !lists.contains_key(name) {
                let text = texts.read_list(name.as_ref())?;
                let networks = NetworkSet::parse(&text)
                    .map_err(|error| UserError::new(format!("cannot use {name}")).because(error))?;
                lists.insert(name.clone(), Arc::new(networks));
            }
            all.push(Arc::clone(&lists[name]));
        }
        Ok(all.into())
    }
}

/// Reads the name of a header in a rule. `*` stands for any header.
fn header_condition(name: &str) -> Result<HeaderCondition, UserError> {
    Ok(match name {
        "*" => HeaderCondition::Any,
        name if name.eq_ignore_ascii_case("host") => {
            return Err(UserError::new("headers: HTTP/2 has no header host")
                .try_this("use the condition host beside headers"));
        }
        name => HeaderCondition::Named(HeaderName::try_from(name).map_err(|_| {
            UserError::new(format!("headers: {name:?} is not a valid header name"))
        })?),
    })
}

/// Reads a pattern of paths. It may be percent-encoded, as in a route.
fn path_pattern(path: &str) -> Result<String, UserError> {
    let refuse =
        |help| Err(UserError::new(format!("path: {path:?} matches nothing")).try_this(help));
    if !path.starts_with(['/', '*']) {
        return refuse("begin it with / or *");
    }
    let pattern = String::from_utf8(percent_decoded(path)).unwrap_or_else(|_| path.to_owned());
    if *plain_path(&pattern) != *pattern.as_bytes() {
        return refuse("leave out //, /./, ; and \\, since the proxy compares paths without them");
    }
    Ok(pattern)
}

/// Returns true for text that is meant as a network, and not as the name of a list.
fn is_network(text: &str) -> bool {
    let has_mark = text.contains(['.', ':']);
    has_mark && text.bytes().all(|byte| byte.is_ascii_hexdigit() || b".:/-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_rules_are_valid() {
        let shield = ShieldSection::usual().unwrap();
        assert!(shield.rules().all(|rule| rule.action == RuleAction::Refuse && !rule.is_dry_run));
    }

    #[test]
    fn a_network_is_told_from_the_name_of_a_list() {
        for network in ["10.0.0.0/8", "::1", "2001:db8::/33", "10.0.0.1-10.0.0.9", "10.0.0.0/99"] {
            assert!(is_network(network), "{network}");
        }
        for list in [
            "blocked.txt",
            "lists/a.b",
            "abc",
            "document:blocked",
            "https://a.b/c#sha256=00",
            "./a.b#sha256=0",
        ] {
            assert!(!is_network(list), "{list}");
        }
    }
}
