//! The URL of a service's store, on its way from the operator's environment to its tasks.

use mandoline_core::user_error::UserError;
use mandoline_store::{Error, URL_VARIABLE, url_from_env};

/// Returns the URL for the bundles. A later run needs no variable, because it has the `known` one.
pub(crate) fn choose(known: Option<String>) -> Result<String, UserError> {
    let failure = || UserError::new("the service has `store: true`, and needs a database");
    let url = match (url_from_env(), known) {
        (Ok(url), _) | (Err(Error::NoUrl), Some(url)) => url,
        (Err(Error::NoUrl), None) => {
            return Err(failure().try_this(format!(
                "put its URL into the variable {URL_VARIABLE}, such as postgres://USER:PASSWORD@HOST/DATABASE"
            )));
        }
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
    Ok(url)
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

#[cfg(test)]
mod tests {
    use super::*;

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
