//! The URL of a service's store, on its way from the operator's environment to its tasks.

use std::collections::BTreeSet;

use mandoline_core::model::user_error::UserError;
use mandoline_store::{Error, URL_VARIABLE, url_from_env};

/// Returns the URL for the bundles. A later run needs no variable, because it has the `known` one.
pub(crate) fn choose(known: Option<String>) -> Result<Option<String>, UserError> {
    let failure = || UserError::new("the service cannot use this database");
    let url = match (url_from_env(), known) {
        (Ok(url), _) | (Err(Error::NoUrl), Some(url)) => url,
        (Err(Error::NoUrl), None) => return Ok(None),
        (Err(error), _) => return Err(failure().because(error)),
    };
    if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
        return Err(failure()
            .because("hosts can share PostgreSQL, but no SQLite file")
            .try_this(format!("let {URL_VARIABLE} begin with postgres://")));
    }
    // systemd takes all else between single quotes as it is.
    if url.contains(|it: char| it == '\'' || it.is_control()) {
        return Err(UserError::new(format!("{URL_VARIABLE} has a quote or a control character"))
            .try_this("percent-encode it, such as %27 for a quote"));
    }
    Ok(Some(url))
}

/// Returns the error for a service that needs a URL, and has none.
pub(crate) fn missing() -> UserError {
    UserError::new("the service has `store: true`, and needs a database").try_this(format!(
        "put its URL into the variable {URL_VARIABLE}, such as postgres://USER:PASSWORD@HOST/DATABASE"
    ))
}

/// Returns the text of an environment file with a URL.
pub(crate) fn file_text(url: &str) -> String {
    format!("{URL_VARIABLE}='{url}'\n")
}

/// Reads the URL from such a text. The operator may have edited it.
pub(crate) fn in_file_text(text: &str) -> Option<String> {
    let value =
        text.lines().rev().find_map(|it| it.strip_prefix(URL_VARIABLE)?.strip_prefix('='))?;
    Some(value.trim().trim_matches(['\'', '"']).to_owned())
}

/// Returns true if two URLs differ only in the user, the password or the options.
pub(crate) fn is_same_database(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(DatabaseUrl::parse);
    one.servers == other.servers && one.database == other.database
}

/// Returns true if two URLs log in to a server as the same user. A user belongs to the whole
/// server, so it does not matter which databases they name.
pub(crate) fn is_same_user(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(DatabaseUrl::parse);
    one.user == other.user && !one.servers.is_disjoint(&other.servers)
}

/// The parts of a PostgreSQL URL that decide which rows it reaches.
struct DatabaseUrl<'a> {
    user: &'a str,
    /// Each as `host:port`, or as `host` for the default port.
    servers: BTreeSet<String>,
    database: &'a str,
}

impl<'a> DatabaseUrl<'a> {
    fn parse(url: &'a str) -> Self {
        let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
        let (login, rest) = rest.split_once('@').unwrap_or(("", rest));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (servers, database) = rest.split_once('/').unwrap_or((rest, ""));
        let option = |name: &str| {
            query.rsplit('&').find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
        };

        let user = login.split_once(':').map_or(login, |(user, _)| user);
        let user = option("user").unwrap_or(user);
        let servers = servers.split(',').chain(option("host")).filter(|it| !it.is_empty());
        let servers = servers.map(|it| it.trim_end_matches(":5432").to_lowercase()).collect();
        // PostgreSQL takes the user's name for a database that is left out.
        let database = option("dbname").unwrap_or(database);
        Self { user, servers, database: if database.is_empty() { user } else { database } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_compared_by_their_meaning() {
        let url = "postgres://ann:secret@db/state";
        for (other, same_user, same_database) in [
            ("postgresql://ann:other@DB:5432/state?sslmode=require", true, true),
            ("postgres:///?host=db&user=ann&dbname=state", true, true),
            ("postgres://ann@db/carts", true, false),
            ("postgres://ann@standby,db/state", true, false),
            ("postgres://bob:ann@db/state", false, true),
            ("postgres://state@db", false, true),
            ("postgres://ann:secret@db:5433/state", false, false),
        ] {
            let found = (is_same_user(url, other), is_same_database(url, other));
            assert_eq!(found, (same_user, same_database), "{other}");
        }
    }

    #[test]
    fn a_url_is_read_back_from_its_file() {
        let url = "postgres://ann:$a\\b=c@db/state?sslmode=require";
        assert_eq!(in_file_text(&file_text(url)).as_deref(), Some(url));
        assert_eq!(
            in_file_text(&format!("# edited\r\n{URL_VARIABLE}={url}\r\n")).as_deref(),
            Some(url)
        );
        assert_eq!(in_file_text(""), None);
    }
}
