//! The rules, as tables of headers and results. Times are in seconds.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::header::{HeaderMap, HeaderName};
use http::{HeaderValue, StatusCode};

use crate::conditional::{RequestedPart, is_not_modified, requested_part};
use crate::freshness::Usability;
use crate::groups::{CACHE_GROUPS, groups};
use crate::stored_head::{Arrival, StoredHead};
use crate::vary::CookieNames;

fn headers(lines: &str) -> HeaderMap {
    let line = |line: &str| {
        let (name, value) = line.split_once(':').unwrap();
        let name: HeaderName = name.trim().parse().unwrap();
        (name, HeaderValue::from_str(value.trim()).unwrap())
    };
    let lines = lines.split('|').filter(|line| !line.trim().is_empty()).map(line);
    let mut headers = HeaderMap::new();
    for (name, value) in lines {
        headers.append(name, value);
    }
    headers
}

/// Sun, 06 Nov 1994 08:49:37 GMT.
fn wall() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(784_111_777)
}

const fn arrival(steady: u64) -> Arrival {
    let wall = UNIX_EPOCH;
    Arrival { wall, steady: Duration::from_secs(steady), delay: Duration::ZERO }
}

fn store(request: &str, status: u16, response: &str) -> Option<StoredHead> {
    let arrival = Arrival { wall: wall(), ..arrival(1_000) };
    let status = StatusCode::from_u16(status).unwrap();
    let request = headers(request);
    let has_credentials = request.contains_key("authorization");
    let mut response = headers(response);
    let cookies = CookieNames::take(&mut response);
    StoredHead::new(&request, has_credentials, cookies.as_ref(), status, &response, arrival)
}

/// Returns how long a response is fresh, or `None` if it is not stored.
fn fresh_for(response: &str) -> Option<u64> {
    let stored = store("", 200, response)?;
    let is_fresh =
        |after: &u64| stored.usability(Duration::from_secs(1_000 + after)) == Usability::Fresh;
    Some((0..10_000).take_while(is_fresh).count() as u64)
}

#[test]
fn a_response_says_how_long_it_is_fresh() {
    for (response, expected) in [
        ("", None),
        ("last-modified: Sun, 06 Nov 1994 08:49:37 GMT", None),
        ("cache-control: max-age=60", Some(60)),
        ("cache-control: MAX-AGE=060, foo", Some(60)),
        ("cache-control: max-age=60, s-maxage=10", Some(10)),
        ("cache-control: s-maxage=90|cache-control: max-age=60", Some(90)),
        ("cache-control: max-age=60|age: 50", Some(10)),
        ("cache-control: max-age=60|age: 50, 0", Some(10)),
        ("cache-control: max-age=60|age: x", Some(60)),
        ("cache-control: max-age=60|age: 99999999999999999999", None),
        ("cache-control: max-age=60|date: Sun, 06 Nov 1994 08:49:07 GMT", Some(30)),
        ("cache-control: max-age=-1", None),
        ("cache-control: max-age='60'", None),
        ("cache-control: foo=\"a, max-age=60\", max-age=5", Some(5)),
        ("cache-control: max-age=60, max-age=20", Some(20)),
        ("expires: Sun, 06 Nov 1994 08:50:07 GMT", Some(30)),
        ("expires: Sun, 06 Nov 1994 08:50:07 GMT|cache-control: max-age=0", None),
        ("expires: 0", None),
        ("cache-control: no-cache, max-age=60", None),
        ("cache-control: no-cache, max-age=60|etag: \"a\"", Some(0)),
        ("cache-control: max-age=60, private", None),
        ("cache-control: max-age=60, private=\"x\"", None),
        ("cache-control: max-age=60, no-store", None),
        ("cache-control: max-age=60|set-cookie: a=b", None),
        ("cache-control: max-age=60|vary: *", None),
        ("cache-control: max-age=60|vary: accept, *", None),
        ("cdn-cache-control: max-age=60|cache-control: no-store|expires: 0", Some(60)),
        ("cdn-cache-control: max-age=60, s-maxage=10;a=b|cdn-cache-control: x=(a)", Some(10)),
        ("cdn-cache-control: private|cache-control: max-age=60", None),
        ("cdn-cache-control: foo|expires: Sun, 06 Nov 1994 08:50:07 GMT", None),
        ("cdn-cache-control: max-age=60, no-store=?0", Some(60)),
        ("cdn-cache-control: |cache-control: max-age=5", Some(5)),
        ("cdn-cache-control: max-age=60, &|cache-control: max-age=5", Some(5)),
        ("cdn-cache-control: max-age=\"60\"|cache-control: max-age=5", Some(5)),
    ] {
        assert_eq!(fresh_for(response), expected, "{response}");
    }
}

#[test]
fn a_response_to_one_user_is_not_for_all() {
    let store = |response| store("authorization: Bearer x", 200, response).is_some();
    assert!(!store("cache-control: max-age=60"));
    assert!(store("cache-control: max-age=60, public"));
    assert!(store("cache-control: s-maxage=60"));
    assert!(!store("cache-control: max-age=60, must-revalidate"));
    assert!(!store("cache-control: max-age=60, proxy-revalidate"));
}

#[test]
fn a_cookie_needs_a_response_that_is_public_or_names_it() {
    // Each case says whether the response answers Ann, Bob and a client without a cookie.
    for (request, response, expected) in [
        ("cookie: id=ann", "cache-control: max-age=60", None),
        ("", "cache-control: max-age=60", Some([false, false, true])),
        ("cookie: id=ann", "cache-control: max-age=60|vary: Cookie", Some([true, false, false])),
        ("cookie: id=ann", "cache-control: max-age=60, vary-cookie=id", Some([true, false, false])),
        ("cookie: id=ann", "cache-control: max-age=60, public", Some([true; 3])),
        ("cookie: id=ann", "cache-control: s-maxage=60", Some([true; 3])),
    ] {
        let clients = ["cookie: id=ann", "cookie: id=bob", ""].map(headers);
        let stored = store(request, 200, response);
        let answered = stored.map(|it| clients.each_ref().map(|client| it.answers(client)));
        assert_eq!(answered, expected, "{request} gets {response}");
    }
}

#[test]
fn a_public_response_leaves_the_cache_if_its_confirmation_is_not_public() {
    let stored = store("", 200, "cache-control: public, max-age=60").unwrap();
    assert_eq!(stored.confirmed(&headers("cache-control: max-age=60"), arrival(0)), None);
}

#[test]
fn stale_responses_are_used_only_as_allowed() {
    let usability = |control: &str, after: u64| {
        let response = format!("etag: \"a\"|cache-control: max-age=10, {control}");
        store("", 200, &response).unwrap().usability(Duration::from_secs(1_000 + after))
    };
    let windows = "stale-while-revalidate=5, stale-if-error=20";
    assert_eq!(usability(windows, 9), Usability::Fresh);
    assert_eq!(usability(windows, 10), Usability::WhileRevalidate);
    assert_eq!(usability(windows, 15), Usability::IfError);
    assert_eq!(usability(windows, 30), Usability::Stale);
    for prohibits in ["must-revalidate", "proxy-revalidate", "s-maxage=10", "no-cache"] {
        assert_eq!(usability(&format!("{windows}, {prohibits}"), 10), Usability::Stale);
    }
}

#[test]
fn a_response_answers_requests_like_its_own() {
    let stored = store(
        "accept-language: de|accept: text/html|user-agent: x",
        200,
        "cache-control: max-age=60|vary: Accept-Language, accept|vary: x-none",
    )
    .unwrap();
    let answers = |request: &str| stored.answers(&headers(request));
    assert!(answers("accept: text/html|accept-language: de|user-agent: y"));
    assert!(!answers("accept: text/html"));
    assert!(!answers("accept: text/html|accept-language: fr"));
    assert!(!answers("accept: text/html|accept-language: de|x-none: 1"));
}

#[test]
fn a_response_can_depend_on_some_cookies() {
    let response = "vary: cookie, accept|cache-control: max-age=60, vary-cookie=\"lang  cur\"";
    let stored = store("cookie: id=1; lang=de|cookie: lang=fr", 200, response).unwrap();
    assert_eq!(stored.headers, headers("vary: cookie, accept|cache-control: max-age=60"));
    let answers = |request: &str| stored.answers(&headers(request));
    assert!(answers("cookie: lang=de; lang=fr; id=2"));
    assert!(!answers("cookie: lang=de"));
    assert!(!answers("cookie: lang=de; lang=fr; cur=eur"));
    assert!(!answers("cookie: lang=de; lang=fr|accept: text/html"));

    let stored = store("cookie: id=1", 200, "cdn-cache-control: max-age=60, vary-cookie=\"\"");
    assert!(stored.unwrap().answers(&headers("cookie: id=2")));
    let mut response = headers("cache-control: Vary-Cookie=a|cache-control: private=\"a, b\",c");
    assert!(CookieNames::take(&mut response).is_some());
    assert_eq!(response, headers("cache-control: private=\"a, b\", c|vary: cookie"));
}

#[test]
fn a_response_belongs_to_groups() {
    let groups = |list: &str| groups(&headers(&format!("cache-groups: {list}")), &CACHE_GROUPS);
    assert_eq!(groups(r#""shop 1", "a\"b\\";x=1"#), ["shop 1", "a\"b\\"]);
    assert_eq!(groups("\"a\"|cache-groups: \"b\""), ["a", "b"]);
    for invalid in ["", "a", "\"a\", b", "\"a\",", "\"a"] {
        assert!(groups(invalid).is_empty(), "{invalid}");
    }
}

#[test]
fn a_confirmation_renews_a_response() {
    let stored = store(
        "",
        200,
        "etag: \"a\"|cache-control: max-age=10|x-a: old|x-a: older|content-length: 5|x-b: stays",
    )
    .unwrap();
    let confirmation =
        headers("cache-control: max-age=30|x-a: new|content-length: 0|age: 10|set-cookie: a=b");
    let renewed = stored.confirmed(&confirmation, arrival(2_000)).unwrap();
    let expected = "etag: \"a\"|x-b: stays|content-length: 5|cache-control: max-age=30|x-a: new";
    assert_eq!(renewed.headers, headers(expected));
    assert_eq!(renewed.usability(Duration::from_secs(2_019)), Usability::Fresh);
    assert_eq!(renewed.usability(Duration::from_secs(2_020)), Usability::Stale);
    assert_eq!(renewed.for_client(Duration::from_secs(2_005))["age"], "15");
    assert!(stored.confirmed(&headers("cache-control: no-store"), arrival(2_000)).is_none());
}

#[test]
fn a_confirmation_without_a_date_is_from_its_arrival() {
    let response = "cache-control: max-age=60|etag: \"a\"|date: Sun, 06 Nov 1994 08:49:37 GMT";
    let stored = store("", 200, response).unwrap();
    let later = Arrival { wall: wall() + Duration::from_secs(1_000), ..arrival(2_000) };
    let renewed = stored.confirmed(&headers("etag: \"a\""), later).unwrap();
    assert_eq!(renewed.usability(Duration::from_secs(2_059)), Usability::Fresh);
    assert_eq!(renewed.usability(Duration::from_secs(2_060)), Usability::Stale);
    assert_eq!(renewed.for_client(Duration::from_secs(2_005))["age"], "5");
    assert_eq!(renewed.headers["date"], httpdate::fmt_http_date(later.wall));
}

#[test]
fn a_client_learns_that_nothing_has_changed() {
    let stored = headers("etag: \"a\"|last-modified: Sun, 06 Nov 1994 08:49:37 GMT");
    for (request, expected) in [
        ("", false),
        ("if-none-match: \"a\"", true),
        ("if-none-match: W/\"a\"", true),
        ("if-none-match: \"b\", \"a\"", true),
        ("if-none-match: *", true),
        ("if-none-match: \"b\"", false),
        ("if-none-match: \"b\"|if-modified-since: Sun, 06 Nov 1994 08:49:37 GMT", false),
        ("if-modified-since: Sun, 06 Nov 1994 08:49:37 GMT", true),
        ("if-modified-since: Sun, 06 Nov 1994 08:49:36 GMT", false),
        ("if-modified-since: yesterday", false),
    ] {
        assert_eq!(is_not_modified(&headers(request), &stored), expected, "{request}");
    }
}

#[test]
fn a_client_gets_the_part_that_it_asks_for() {
    let stored = headers("etag: \"a\"|last-modified: Sun, 06 Nov 1994 08:49:37 GMT");
    let part = |first, end| RequestedPart::Part(first..end);
    for (request, expected) in [
        ("", RequestedPart::Whole),
        ("range: bytes=0-3", part(0, 4)),
        ("range: bytes=8-99", part(8, 10)),
        ("range: bytes=8-", part(8, 10)),
        ("range: bytes=-3", part(7, 10)),
        ("range: bytes=-99", part(0, 10)),
        ("range: bytes=10-", RequestedPart::Unsatisfiable),
        ("range: bytes=-0", RequestedPart::Unsatisfiable),
        ("range: bytes=99999999999999999999999-", RequestedPart::Unsatisfiable),
        ("range: bytes=3-2", RequestedPart::Whole),
        ("range: bytes=0-1,4-5", RequestedPart::Whole),
        ("range: lines=0-1", RequestedPart::Whole),
        ("range: bytes=0-3|if-range: \"a\"", part(0, 4)),
        ("range: bytes=0-3|if-range: \"b\"", RequestedPart::Whole),
        ("range: bytes=0-3|if-range: Sun, 06 Nov 1994 08:49:37 GMT", part(0, 4)),
    ] {
        assert_eq!(requested_part(&headers(request), &stored, 10), expected, "{request}");
    }
}

#[test]
fn a_stored_head_shares_no_memory_with_its_response() {
    let response = headers("cache-control: max-age=60");
    let stored =
        StoredHead::new(&HeaderMap::new(), false, None, StatusCode::OK, &response, arrival(0));
    let stored = stored.unwrap().for_client(Duration::ZERO);
    let [stored, received] = [&stored, &response].map(|head| head["cache-control"].as_bytes());
    assert_eq!(stored, received);
    assert_ne!(stored.as_ptr(), received.as_ptr());
}
