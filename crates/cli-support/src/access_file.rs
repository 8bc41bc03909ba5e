//! Reads an access file: the callers of a cluster, how they prove their names, and what each may
//! do.

use std::collections::BTreeMap;
use std::path::Path;

use mandoline_access::caller_list::{CallerList, NamedCaller};
use mandoline_access::caller_token::CallerToken;
use mandoline_access::certificate_pattern::CertificatePattern;
use mandoline_access::rights::Right;
use mandoline_config_values::text::{Text, unwrap_texts};
use mandoline_config_values::yaml_file;
use mandoline_control_port::access_file::AccessFile;
use mandoline_core::model::user_error::UserError;
use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AccessSections {
    callers: BTreeMap<String, CallerSection>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CallerSection {
    #[serde(default)]
    certificates: Vec<Text<CertificatePattern>>,
    #[serde(default)]
    tokens: Vec<Text<CallerToken>>,
    may: Vec<Text<Right>>,
}

/// Reads an access file, now and again while the process runs.
pub fn follow_access_file(path: &Path) -> Result<AccessFile, UserError> {
    let reload_path = path.to_owned();
    let callers = read_access_file(path)?;
    Ok(AccessFile::new(callers, move || {
        read_access_file(&reload_path).map_err(|error| error.line())
    }))
}

/// Reads an access file.
pub fn read_access_file(path: &Path) -> Result<CallerList, UserError> {
    let text = yaml_file::read_text(path)?;
    let parsed = yaml_file::parse_with_warnings(&text, &path.display().to_string())?;
    let AccessSections { callers } = parsed.deny_warnings()?;
    let callers = callers.into_iter().map(|(name, section)| NamedCaller {
        name,
        certificates: unwrap_texts(section.certificates),
        tokens: unwrap_texts(section.tokens),
        may: unwrap_texts(section.may),
    });
    CallerList::new(callers).map_err(|error| UserError::new(format!("{}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use mandoline_access::rights::Need;

    use super::*;

    const DIGEST: &str = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

    fn read(text: &str) -> Result<CallerList, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access.yaml");
        std::fs::write(&path, text.replace("DIGEST", DIGEST)).unwrap();
        read_access_file(&path).map_err(|error| error.to_string())
    }

    #[test]
    fn callers_are_read_with_their_rights() {
        let callers = read(
            "callers:\n  nodes: {certificates: '*.assigner.example.org', may: peer}\n  carts-ci:\n    tokens: [DIGEST until 2027-03-01]\n    \
             may: [operate carts, write routes/carts*]\n",
        );
        let callers = callers.unwrap();
        let (carts, until) = callers.with_token(b"test").unwrap();
        assert_eq!((&*carts.name, until.unwrap().to_string()), ("carts-ci", "2027-03-01".into()));
        assert!(carts.allows(Need::Serve("carts")) && carts.allows(Need::Write("routes/carts-2")));
        assert!(!carts.allows(Need::Serve("cart")) && !carts.allows(Need::Write("routes")));
    }

    #[test]
    fn a_wrong_file_says_what_to_write_instead() {
        let nodes = "callers:\n  nodes: {certificates: [n1], may: [peer]}\n";
        for (rest, expected) in [
            ("  a: {tokens: [DIGEST], may: [own x]}", "access.yaml:3:"),
            (
                "  a: {tokens: [DIGEST], may: [own x]}",
                "\"own\" is not a permission: use call, serve",
            ),
            ("  a: {tokens: [DIGEST], may: [serve]}", "`serve` needs a job"),
            ("  a: {tokens: [DIGEST], may: [serve a b]}", "more words"),
            ("  a: {tokens: [DIGEST], may: ['serve a*b']}", "elsewhere than at its end"),
            ("  a: {tokens: [secret], may: [admin]}", "SHA-256 digest"),
            ("  a: {tokens: [DIGEST until May], may: [admin]}", "\"May\" is no day"),
            ("  a: {tokens: [DIGEST until 2027-13-01], may: [admin]}", "is no day"),
            ("  a: {tokens: [DIGEST until 2027-02-31], may: [admin]}", "is no day"),
            ("  a: {certificates: ['DNS:a.org'], may: [admin]}", "neither a host name nor a URI"),
            ("  a:\n    certificates:\n    tokens: DIGEST\n    may: admin", "there is no value"),
            ("  a: {may: [admin]}", "neither tokens nor certificates"),
            ("  a: {certificates: ['a.*.org'], may: [admin]}", "only be the first part"),
            ("  a: {certificates: ['spiffe://x/*'], may: [admin]}", "only be the first part"),
            ("  a: {certificates: [N1], may: [admin]}", "a and nodes have the same certificate"),
            (
                "  a: {tokens: [DIGEST], may: [admin]}\n  b: {tokens: [DIGEST], may: [admin]}",
                "the same token",
            ),
            ("  'a b': {tokens: [DIGEST], may: [admin]}", "is no name for a caller"),
        ] {
            let error = read(&format!("{nodes}{rest}\n")).unwrap_err();
            assert!(error.contains(expected), "{rest}: {error}");
        }
        let alone = read("callers:\n  a: {tokens: [DIGEST], may: [admin]}\n").unwrap_err();
        assert!(alone.contains("no caller may `peer`"), "{alone}");
    }
}
