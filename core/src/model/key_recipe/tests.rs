//! Keys built from requests: one recipe and one request per case.

use super::*;

/// A reader for a single document: `{"sub": "ann", "o": {"n": 7}}`.
struct One;

impl JsonReader for One {
    fn field(&self, json: &[u8], path: &[Box<str>]) -> Result<Vec<u8>, KeyError> {
        if json != b"{}" {
            return Err(KeyError::Unreadable);
        }
        let path: Vec<&str> = path.iter().map(|name| &**name).collect();
        match path[..] {
            ["sub"] => Ok(b"ann".to_vec()),
            ["o", "n"] => Ok(b"7".to_vec()),
            _ => Err(KeyError::NoKey),
        }
    }
}

fn key(recipe: &str, target: &str, headers: &[(&str, &str)]) -> Result<String, KeyError> {
    let (path, query) = target.split_once('?').map_or((target, None), |(p, q)| (p, Some(q)));
    let host = headers.iter().find(|(name, _)| *name == "host").map(|(_, value)| *value);
    let parts = RequestParts { path, query, host, headers };
    let client = Some("192.168.7.9".parse().unwrap());
    let whole = RequestView { parts, method: "GET", client, body: Some(b"{}") };
    let recipe: KeyRecipe = recipe.parse().unwrap();
    let key = recipe.key(&whole, &One)?.into_owned();
    Ok(String::from_utf8(key).unwrap())
}

#[test]
fn each_source_finds_its_part() {
    // `{}` in base64url.
    let bearer = &[("authorization", "Bearer e30.e30.x"), ("x-token", "a.e30.b")];
    for (recipe, target, wanted) in [
        ("path:1", "/kv/a", Ok("a")),
        ("path(/shops/{key})", "/shops/7", Ok("7")),
        ("path(/shops/{key})", "/%73hops/a%20b", Ok("a b")),
        ("path(/shops/{key})", "/shops/7/x", Err(KeyError::NoKey)),
        ("path(/shops/{key})", "/carts/7", Err(KeyError::NoKey)),
        ("path(/shops/{key})", "/shops", Err(KeyError::NoKey)),
        ("path(/shops/{key})", "/shops/", Err(KeyError::Empty)),
        ("path(/{}/{key}/*)", "/any/7", Ok("7")),
        ("path(/{}/{key}/*)", "/any/7/x/y", Ok("7")),
        ("client", "/", Ok("192.168.7.9")),
        ("client:16", "/", Ok("192.168.0.0")),
        ("method", "/", Ok("GET")),
        ("jwt(sub)", "/", Ok("ann")),
        ("jwt(/o/n, header:x-token)", "/", Ok("7")),
        ("jwt(aud)", "/", Err(KeyError::NoKey)),
        ("json(/o/n)", "/", Ok("7")),
        ("'x y'", "/", Ok("x y")),
        ("lower(query:Q)", "/?Q=AbC", Ok("abc")),
        ("prefix(path:0, 2B)", "/abc", Ok("ab")),
        ("prefix(lower(query:Q), 2B)", "/?Q=AbC", Ok("ab")),
        ("prefix(path:0, 1KiB)", "/abc", Ok("abc")),
        ("cut(path:1, './;')", "/rooms/7", Ok("7")),
        ("cut(path:1, './;')", "/rooms/7.json", Ok("7")),
        ("cut(path:1, './;')", "/rooms/7;v=2.1", Ok("7")),
        ("cut(path:1, './;')", "/rooms/7%2Fvisit", Ok("7")),
        ("hash(cut(path:1, './;'))", "/rooms/.json", Err(KeyError::Empty)),
        ("join(path:0, prefix(method, 1B))", "/a", Ok("\0\u{1}a\0\u{1}G")),
        ("first(header:none, cookie:none, path:0)", "/a", Ok("a")),
        ("first(header:none, 'else')", "/a", Ok("else")),
        ("first(path:0, 'else')", "/%zz", Err(KeyError::Encoding(0))),
        ("first(query:q, 'else')", "/?q=", Err(KeyError::Empty)),
        ("any(query:q, header:none, '', 'else')", "/?q=", Ok("else")),
        ("any(path:0, 'else')", "/%zz", Err(KeyError::Encoding(0))),
        ("hash(path:0)", "/a", Ok("e6c632b61e964e1f")),
        ("json(/o/n, query:q)", "/?q={}", Ok("7")),
        ("join(path:0, method)", "/a", Ok("\0\u{1}a\0\u{3}GET")),
        ("join(path:0, header:none)", "/a", Err(KeyError::NoKey)),
    ] {
        assert_eq!(key(recipe, target, bearer), wanted.map(str::to_owned), "{recipe} of {target}");
    }
}

#[test]
fn a_token_that_cannot_be_read_is_refused_and_none_is_missing() {
    for (line, wanted) in [
        ("bearer e30.e30.x", Ok("ann")),
        ("Basic abc", Err(KeyError::NoKey)),
        ("Bearer ", Err(KeyError::Unreadable)),
        ("Bearer a.b", Err(KeyError::Unreadable)),
        ("Bearer a.e30.b.c", Err(KeyError::Unreadable)),
        ("Bearer a.e3*.b", Err(KeyError::Unreadable)),
        ("Bearer a.e31.b", Err(KeyError::Unreadable)),
        ("Bearer a.x.b", Err(KeyError::Unreadable)),
    ] {
        let found = key("jwt(sub)", "/", &[("authorization", line)]);
        assert_eq!(found, wanted.map(str::to_owned), "{line}");
    }
    assert_eq!(key("jwt(sub)", "/", &[]), Err(KeyError::NoKey));
    let twice = [("authorization", "Bearer a.e30.b"), ("authorization", "Bearer a.e30.b")];
    assert_eq!(key("jwt(sub)", "/", &twice), Err(KeyError::Twice));
    assert_eq!(key("metadata:k-bin", "/", &[("k-bin", "YWI")]), Ok("ab".to_owned()));
    assert_eq!(key("metadata:k-bin", "/", &[("k-bin", "YWI=")]), Ok("ab".to_owned()));
    assert_eq!(key("metadata:k", "/", &[("k", "YWI")]), Ok("YWI".to_owned()));
}

#[test]
fn the_beginning_of_what_is_too_long_for_a_key_is_one() {
    let long = format!("/{}", "ab".repeat(KEY_MAX_BYTES));
    assert_eq!(key("path:0", &long, &[]), Err(KeyError::TooLong(2 * KEY_MAX_BYTES)));
    assert_eq!(key("lower(path:0)", &long, &[]), Err(KeyError::TooLong(2 * KEY_MAX_BYTES)));
    assert_eq!(key("prefix(path:0, 3B)", &long, &[]), Ok("aba".to_owned()));
    assert_eq!(key("prefix(path:0, 8KiB)", &long, &[]).unwrap().len(), KEY_MAX_BYTES);
    assert_eq!(key("prefix(path:0, 3B)", "/", &[]), Err(KeyError::Empty));
}

#[test]
fn no_two_lists_of_parts_are_joined_to_one_key() {
    let join = |a: &str, b: &str| key("join(path:0, path:1)", &format!("/{a}/{b}"), &[]).unwrap();
    let words = ["a", "ab", "abc", "b", "bc", "c", "%00", "%00%01a", "%01"];
    let mut seen = std::collections::BTreeSet::new();
    for a in words {
        for b in words {
            assert!(seen.insert(join(a, b)), "{a} {b}");
        }
    }
}

#[test]
fn networks_of_both_kinds_are_cut() {
    let of = |bits: &str, address: &str| match format!("client:{bits}").parse().unwrap() {
        KeyRecipe::Client(network) => network.of(address.parse().unwrap()),
        other => panic!("{other}"),
    };
    assert_eq!(of("24", "10.1.2.3"), "10.1.2.0");
    assert_eq!(of("24", "::ffff:10.1.2.3"), "10.1.2.0");
    assert_eq!(of("24", "2001:db8::1"), "2001:db8::1");
    assert_eq!(of("24:32", "2001:db8:7::1"), "2001:db8::");
    assert_eq!(of("32:128", "2001:db8::1"), "2001:db8::1");
    assert_eq!(of("1:1", "255.0.0.1"), "128.0.0.0");
}

#[test]
fn nothing_is_copied_when_there_is_nothing_to_decode() {
    let parts = RequestParts { path: "/kv/a", query: None, host: None, headers: &[][..] };
    let whole = RequestView { parts, method: "GET", client: None, body: None };
    for source in
        ["path:1", "path(/kv/{key})", "method", "'a'", "lower(path:1)", "first(host, path:1)"]
    {
        let recipe: KeyRecipe = source.parse().unwrap();
        assert!(matches!(recipe.key(&whole, &NoJson).unwrap(), Cow::Borrowed(_)), "{source}");
    }
    assert_eq!("client".parse::<KeyRecipe>().unwrap().key(&whole, &NoJson), Err(KeyError::NoKey));
}

#[test]
fn a_recipe_says_in_words_where_it_looks() {
    let description =
        "first(header:a, join(client:24, 'x'))".parse::<KeyRecipe>().unwrap().describe();
    assert_eq!(
        description,
        "the value of the header a, or else the network of the client's address (24 bits, or 128 for IPv6) together with always \"x\""
    );
}
