//! Reads an access file: the callers of a cluster, how they prove their names, and what each may
//! do.

use std::collections::BTreeMap;
use std::path::Path;

use mandoline_access::caller_list::{CallerList, NamedCaller};
use mandoline_access::caller_token::CallerToken;
use mandoline_access::rights::Right;
use mandoline_config_values::text::Text;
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
    certificates: Vec<String>,
    #[serde(default)]
    tokens: Vec<Text<CallerToken>>,
    may: Vec<Text<Right>>,
}

/// Reads an access file, now and again while the process runs.
pub fn follow_access_file(path: &Path) -> Result<AccessFile, UserError> {
    let reload_path = path.to_owned();
    let callers = read_access_file(path)?;
    if let Err(warning) = check_callers(&callers, path) {
        yaml_file::log_warning(&warning);
    }
    Ok(AccessFile::new(callers, move || {
        read_access_file(&reload_path).map_err(|error| error.line())
    }))
}

/// Reads an access file.
pub fn read_access_file(path: &Path) -> Result<CallerList, UserError> {
    let AccessSections { callers } = yaml_file::read(path)?;
    let callers = callers.into_iter().map(|(name, section)| NamedCaller {
        name,
        certificates: section.certificates,
        tokens: section.tokens.into_iter().map(|Text(token)| token).collect(),
        may: section.may.into_iter().map(|Text(right)| right).collect(),
    });
    CallerList::new(callers).map_err(|error| UserError::new(format!("{}: {error}", path.display())))
}

/// Finds likely mistakes in an access file. Released versions accepted them, so a process only
/// warns.
pub fn check_callers(callers: &CallerList, path: &Path) -> Result<(), UserError> {
    if let Some((day, caller)) = callers.mistyped_days().next() {
        let path = path.display();
        return Err(UserError::new(format!(
            "{path}: the last day of a token of {caller} is no date"
        ))
        .because(format!("it was read as {day}"))
        .try_this("write a day of the calendar and nothing after it: `DIGEST until 2027-03-01`"));
    }
    let Some((name, caller)) = callers.useless_names().next() else { return Ok(()) };
    Err(UserError::new(format!(
        "{}: {name:?} of {caller} is neither a host name nor a URI",
        path.display()
    ))
    .because("only host names and URIs in the subjectAltName count")
    .try_this(
        "write one without a prefix, such as ann.example.org or spiffe://example.org/people/ann",
    ))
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
    fn a_last_day_that_is_no_date_is_read_but_fails_the_check() {
        for (day, passes) in [
            ("2027-03-01", true),
            ("2028-2-29", true),
            ("2027-02-31", false),
            ("2027-03-01-soon", false),
        ] {
            let file = format!("callers:\n  a: {{tokens: [DIGEST until {day}], may: [peer]}}\n");
            let checked = check_callers(&read(&file).unwrap(), Path::new("access.yaml"));
            assert_eq!(checked.is_ok(), passes, "{day}");
        }
    }

    #[test]
    fn a_name_that_is_no_host_name_or_uri_is_read_but_fails_the_check() {
        let passes = |name: &str| {
            let callers =
                read(&format!("callers:\n  a: {{certificates: ['{name}'], may: [peer]}}\n"));
            check_callers(&callers.unwrap(), Path::new("access.yaml")).is_ok()
        };
        for name in [
            "URI:spiffe://x/ann",
            "DNS:ann.org",
            "CN=ann",
            "ann@x.org",
            "10.0.0.1",
            "fd00::1",
            "ann,bob",
        ] {
            assert!(!passes(name), "{name}");
        }
        for name in ["spiffe://x/a=b@c", "urn:uuid:7", "ann", "*.x.org", "worker.1", "*.internal"] {
            assert!(passes(name), "{name}");
        }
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
