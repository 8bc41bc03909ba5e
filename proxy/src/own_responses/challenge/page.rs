//! The page that asks a browser for a proof of work. Its script does the work, and everything is in
//! the page itself.

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::header::HeaderValue;
use ring::digest::{SHA256, digest};

/// The page around the data of a challenge.
struct Page {
    before: String,
    after: String,
    /// Allows the page's own script and style, and requests to the site itself. Other sites may
    /// show the page in a frame, as they may show the page that the visitor wants.
    policy: HeaderValue,
}

static PAGE: LazyLock<Page> = LazyLock::new(|| {
    let [style, script] = [include_str!("page.css"), include_str!("page.js")];
    let (before, after) =
        include_str!("page.html").split_once("{data}").expect("the page has a place for data");
    let source = |text: &str| {
        format!("'sha256-{}'", BASE64_STANDARD.encode(digest(&SHA256, text.as_bytes())))
    };
    let policy = format!(
        "default-src 'none'; connect-src 'self'; script-src {}; style-src {}; base-uri 'none'; form-action 'none'",
        source(script),
        source(style)
    );
    Page {
        before: before.replace("{style}", style),
        after: after.replace("{script}", script),
        policy: HeaderValue::try_from(policy).expect("the policy is visible text"),
    }
});

/// Returns the page. `is_form` says that the browser has sent a form, which the page cannot send
/// again.
pub(super) fn page(challenge: &str, bound: u32, answers: u32, is_form: bool) -> String {
    let Page { before, after, .. } = &*PAGE;
    let form = if is_form { " data-form" } else { "" };
    let data = format!(
        r#"data-challenge="{challenge}" data-bound="{bound}" data-answers="{answers}"{form}"#
    );
    [before, &*data, after].concat()
}

/// Returns the page's `Content-Security-Policy`.
pub(super) fn policy() -> HeaderValue {
    PAGE.policy.clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_needs_nothing_from_elsewhere() {
        let page = page("abc", 7, 16, true);
        assert!(
            page.contains(
                r#"<main data-challenge="abc" data-bound="7" data-answers="16" data-form>"#
            )
        );
        assert!(!page.contains("{script}") && !page.contains("{style}"));
        // A policy by hash allows no attributes with code, and an end tag would end the script
        // early.
        assert!(!page.contains("://") && !page.contains(" style=") && !page.contains(" onclick="));
        assert_eq!(page.matches("</script>").count(), 1);
    }
}
