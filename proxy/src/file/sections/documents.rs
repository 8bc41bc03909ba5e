//! The section `documents` of a proxy's configuration file: the documents with more of the
//! configuration, and the cache that keeps them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use mandoline::documents::{DocumentName, Documents};
use mandoline_config_values::text::{Text, TextOr};
use mandoline_config_values::text_form::TextForm;
use mandoline_config_values::yaml_file::deserializer::Spanned;
use mandoline_config_values::yaml_file::{self, ParsedFile};
use mandoline_core::model::name::JobName;
use mandoline_core::model::user_error::UserError;
use mandoline_core::proxies::purges::PURGES_DOCUMENT;
use serde::Deserialize;

use crate::config::limits::ProxyLimits;
use crate::config::pattern::RouteHostPattern;
use crate::config::route_table::RouteTable;
use crate::config::script::ScriptConfig;
use crate::file::named_texts::DOCUMENT_PREFIX;
use crate::file::sections::FileSections;
use crate::file::sections::auth::AuthSection;
use crate::file::sections::lookup::LookupSection;
use crate::file::sections::names::{AuthName, LookupName};
use crate::file::sections::pool::{JobSection, PoolSection};
use crate::file::sections::route::{RouteSection, ambiguity_error};
use crate::file::sections::shield::ShieldRuleSection;

/// The documents that a proxy uses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "documents"))]
pub(crate) struct DocumentsSection {
    /// The documents with more configuration: names that may end with `*`, or entries with limits.
    #[serde(default)]
    include: Vec<TextOr<DocumentPattern, LimitedDocuments>>,
    /// The file that keeps all documents for the next start.
    pub(crate) cache: PathBuf,
}

/// Documents that may only have routes, from these hosts to these jobs and pools.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "limited_documents"))]
struct LimitedDocuments {
    /// The name of the limited documents, which may end with `*`. If several entries match, all
    /// their limits apply.
    documents: Text<DocumentPattern>,
    /// The hosts that their routes may take. `*.example.com` covers all subdomains.
    hosts: Vec<Text<RouteHostPattern>>,
    /// The jobs and pools that their routes may lead to.
    jobs: Vec<Text<JobName>>,
}

/// The name of a document, or the beginning of several names and `*`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum DocumentPattern {
    One(DocumentName),
    Below(Box<str>),
}

impl TextForm for DocumentPattern {
    const NAME: Option<&str> = Some("document_pattern");
    const ABOUT: &str =
        "The name of a document. With a final `*`, it stands for all names that begin that way.";
    const PATTERN: Option<&str> =
        Some(r"^([A-Za-z0-9][A-Za-z0-9._-]*/)*([A-Za-z0-9][A-Za-z0-9._-]*\*?|\*)$");
}

impl FromStr for DocumentPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some(start) = text.strip_suffix('*') else {
            return text.parse().map(Self::One).map_err(|error| format!("{error}"));
        };
        // Any letter makes the beginning of a name a name.
        let is_start = start.is_empty() || format!("{start}x").parse::<DocumentName>().is_ok();
        is_start.then(|| Self::Below(start.into())).ok_or_else(|| {
            format!("{text:?} matches no document: write a name, or the beginning of names and '*'")
        })
    }
}

impl DocumentPattern {
    fn matches(&self, name: &DocumentName) -> bool {
        match self {
            Self::One(one) => one == name,
            Self::Below(start) => name.as_str().starts_with(&**start),
        }
    }
}

/// The part of a proxy's configuration that may be in documents.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct IncludedSections {
    routes: Vec<Spanned<RouteSection>>,
    jobs: BTreeMap<Text<JobName>, Spanned<JobSection>>,
    pools: BTreeMap<Text<JobName>, Spanned<PoolSection>>,
    lookups: BTreeMap<LookupName, Spanned<LookupSection>>,
    auth: BTreeMap<AuthName, Spanned<AuthSection>>,
    shield: Option<IncludedShield>,
}

/// Rules for the shield of all proxies that include the document.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct IncludedShield {
    rules: Vec<Spanned<ShieldRuleSection>>,
}

impl DocumentsSection {
    /// Returns true if documents may have more of the configuration.
    pub(crate) const fn includes_any(&self) -> bool {
        !self.include.is_empty()
    }

    /// Returns true if a document has more of the configuration.
    pub(crate) fn includes(&self, name: &DocumentName) -> bool {
        name.as_str() != PURGES_DOCUMENT
            && self.include.iter().any(|include| match include {
                TextOr::Text(pattern) => pattern.matches(name),
                TextOr::Fields(limited) => limited.documents.0.matches(name),
            })
    }

    /// Adds the routes of the documents to those of the file, and all that these routes need.
    /// Returns the likely mistakes in the documents.
    pub(crate) fn add_to(
        &self,
        sections: &mut FileSections,
        documents: &Documents,
    ) -> Result<Vec<UserError>, UserError> {
        if self.include.is_empty() {
            return Ok(vec![]);
        }
        // Without any document, the proxy must not fall back to the one job of a proxy without
        // routes.
        let routes = sections.routes.get_or_insert_default();
        let mut all_warnings = Vec::new();
        for (name, document) in documents.by_name.iter().filter(|(name, _)| self.includes(name)) {
            let source = format!("{DOCUMENT_PREFIX}{name}");
            let read = yaml_file::parse_with_warnings::<IncludedSections>(&document.text, &source)?;
            let ParsedFile { value: added, warnings, .. } = read;
            for include in &self.include {
                if let TextOr::Fields(limited) = include
                    && limited.documents.0.matches(name)
                {
                    limited.check(&added, &source)?;
                }
            }
            all_warnings.extend(warnings);
            routes.extend(added.routes);
            if let Some(shield) = added.shield {
                sections.shield.get_or_insert_default().rules.extend(shield.rules);
            }
            merge("job", &mut sections.jobs, added.jobs)?;
            merge("pool", &mut sections.pools, added.pools)?;
            merge("lookup", &mut sections.lookups, added.lookups)?;
            merge("auth method", &mut sections.auth, added.auth)?;
        }
        Ok(all_warnings)
    }
}

impl IncludedSections {
    /// Finds the mistakes that depend on neither the file of a proxy nor its machine.
    fn check(&self) -> Result<(), UserError> {
        for (Text(name), pool) in &self.pools {
            pool.build(|pool| pool.check(name))?;
        }
        let mut matches = Vec::new();
        for route in &self.routes {
            matches.push(route.build(|route| {
                let route = route.route()?;
                route.check(&ProxyLimits::default()).map_err(UserError::new)?;
                Ok(route.matches)
            })?);
        }
        RouteTable::new(&matches).map(drop).map_err(|error| ambiguity_error(&error, &self.routes))
    }
}

impl LimitedDocuments {
    /// Fails if a document has more than it may. Its other sections could reach the tasks of any
    /// job by their addresses.
    fn check(&self, added: &IncludedSections, source: &str) -> Result<(), UserError> {
        let others = [
            ("jobs", !added.jobs.is_empty()),
            ("pools", !added.pools.is_empty()),
            ("lookups", !added.lookups.is_empty()),
            ("auth", !added.auth.is_empty()),
            ("shield", added.shield.is_some()),
        ];
        if let Some((section, _)) = others.into_iter().find(|(_, is_there)| *is_there) {
            return Err(UserError::new(format!("{section}: this document may only have routes"))
                .try_this(format!("move {section} to the proxy's own file"))
                .at(source));
        }
        for route in &added.routes {
            route.build(|route| route.check_limits(&self.hosts, &self.jobs))?;
        }
        Ok(())
    }
}

/// Checks a document as far as it can be judged without the proxies that use it: configurations and
/// scripts.
pub fn check_document(name: &DocumentName, text: &str) -> Result<(), UserError> {
    match name.as_str().rsplit_once('.') {
        Some((_, "yaml" | "yml")) => {
            let read = yaml_file::parse_with_warnings::<IncludedSections>(text, name.as_str())?;
            read.value.check()?;
            read.deny_warnings().map(drop)
        }
        Some((_, "lua")) => ScriptConfig { name: name.as_str().into(), text: text.into() }
            .check()
            .map_err(UserError::new),
        _ => Ok(()),
    }
}

/// Adds the sections of a document to the `known` ones. Fails if a name is taken.
fn merge<K: Ord + fmt::Display, V>(
    what: &str,
    known: &mut BTreeMap<K, Spanned<V>>,
    added: BTreeMap<K, Spanned<V>>,
) -> Result<(), UserError> {
    for (name, value) in added {
        if let Some(other) = known.get(&name) {
            return Err(UserError::new(format!("the {what} {name} is there twice"))
                .because(format!("the other is at {}", other.position()))
                .at(value.position()));
        }
        known.insert(name, value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::check_document;
    use crate::file::settings::ProxySettings;

    #[test]
    fn mistakes_of_a_document_are_found_without_a_proxy() {
        let check = |text: &str| check_document(&"a.yaml".parse().unwrap(), text);
        for (text, mistake) in [
            ("pools:\n  q: {servers: []}", "a.yaml:2:6: pool q has no servers"),
            ("routes:\n  - {job: a}\n  - {job: b}", "a.yaml:3:5: routes 1 and 2 both match"),
            ("routes: [{path: /a}]", "this route leads nowhere"),
        ] {
            let found = check(text).unwrap_err().to_string();
            assert!(found.contains(mistake), "{found}");
        }
        // Only the proxy knows its own pools and files.
        check("routes: [{pool: web}]\npools: {q: {servers: ['a:1'], tls: {ca: ca.pem}}}").unwrap();
    }

    #[tokio::test]
    async fn a_document_stays_within_its_limits() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("proxy.yaml");
        let documents = folder.path().join("documents");
        let limits = "{documents: 'carts*', hosts: [carts.org, '*.carts.org'], jobs: [carts, web]}";
        let text = format!(
            "documents: {{cache: cached, include: ['*', {limits}]}}\n\
             pools: {{web: {{servers: ['a:80']}}, other: {{servers: ['b:80']}}}}\n"
        );
        fs::write(&file, text).unwrap();
        fs::create_dir(&documents).unwrap();
        fs::write(documents.join("any.yaml"), "routes: [{job: sessions}]").unwrap();
        for (document, mistake) in [
            ("routes: [{host: Carts.org, job: carts}, {host: a.carts.org, pool: web}]", None),
            ("routes: [{host: '*.a.carts.org', job: carts}]", None),
            (
                "routes: [{path: /carts, job: carts}]",
                Some("1:10: host: this document may not take all hosts"),
            ),
            (
                "routes: [{host: '*.org', job: carts}]",
                Some("host: this document may not take *.org"),
            ),
            ("routes: [{host: notcarts.org, job: carts}]", Some("use carts.org or *.carts.org")),
            ("routes: [{host: carts.org, job: sessions}]", Some("may not lead to sessions")),
            ("routes: [{host: carts.org, pool: other}]", Some("may not lead to other")),
            ("routes: [{host: carts.org, job: carts, name: a}]", Some("may not name its routes")),
            ("routes: [{host: carts.org, job: carts, script: a.lua}]", Some("may have no scripts")),
            (
                "jobs: {sessions: {protocol: http2}}",
                Some("carts.yaml: jobs: this document may only"),
            ),
            ("pools: {mine: {servers: ['a:80']}}", Some("pools: this document may only")),
            (
                "lookups: {l: {http: {url: 'http://a/{key}'}}}",
                Some("lookups: this document may only"),
            ),
            ("auth: {a: {service: {url: 'http://a'}}}", Some("auth: this document may only")),
            (
                "shield: {rules: [{name: a, action: refuse}]}",
                Some("shield: this document may only"),
            ),
        ] {
            fs::write(documents.join("carts.yaml"), document).unwrap();
            let built = ProxySettings::of_file(file.clone(), Some(&documents));
            match (built.and_then(|settings| settings.build()).err(), mistake) {
                (None, None) => {}
                (Some(found), Some(mistake)) if found.to_string().contains(mistake) => {}
                (found, _) => panic!("{document}: {found:?}"),
            }
        }
    }
}
