//! Tokens that OpenSSL signed, and assertions that are checked as tokens.

use crate::key_set::{KEYS_MAX, KeySet, KeySetError, KeySetOrigin};
use crate::token::{AssertionSigner, Claims, TokenError, TokenRules};
use base64::prelude::{BASE64_URL_SAFE, BASE64_URL_SAFE_NO_PAD, Engine as _};
use ring::signature::Ed25519KeyPair;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Value, json};

/// An RSA key, P-256, P-384, Ed25519 and a shared secret, and two keys that sign nothing.
const KEYS: &str = include_str!("keys.json");
/// Tokens by RS256, PS384, ES256, ES384, EdDSA and HS256, for `alice`. They expire in 2100.
const TOKENS: &str = include_str!("tokens.txt");

fn keys() -> KeySet {
    KeySet::parse(KEYS.as_bytes(), KeySetOrigin::File).unwrap()
}

fn rules() -> TokenRules {
    let issuers = vec!["https://login.example/".into()];
    let audiences = vec!["shop".into()];
    TokenRules { issuers, audiences, subject: None }
}

fn signer() -> AssertionSigner {
    AssertionSigner::from_pem(PRIVATE_KEY.as_bytes()).unwrap()
}

/// A key for these tests alone, by `openssl genpkey -algorithm ed25519`.
const PRIVATE_KEY: &str = "-----BEGIN PRIVATE KEY-----
MC4CAQAwBQYDK2VwBCIEIHNRx3SnhXlh7OrFLCFPdMEvJsxHcKZwQOdQxPPMGYTZ
-----END PRIVATE KEY-----
";

/// Signs a token with this header by the key of `signer`.
fn signed(header: &Value, claims: &Value) -> String {
    let der = PrivatePkcs8KeyDer::from_pem_slice(PRIVATE_KEY.as_bytes()).unwrap();
    let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der()).unwrap();
    let encode = |part: &Value| BASE64_URL_SAFE_NO_PAD.encode(part.to_string());
    let message = format!("{}.{}", encode(header), encode(claims));
    let signature = BASE64_URL_SAFE_NO_PAD.encode(pair.sign(message.as_bytes()));
    format!("{message}.{signature}")
}

/// The key of `signer`, without an id and an algorithm.
fn anonymous_key() -> Value {
    let mut key = signer().key_set()["keys"][0].clone();
    key.as_object_mut().unwrap().retain(|name, _| name != "kid" && name != "alg");
    key
}

fn set(keys: &[Value]) -> KeySet {
    KeySet::parse(json!({ "keys": keys }).to_string().as_bytes(), KeySetOrigin::Url).unwrap()
}

/// The claims of a token that expires in 2100.
fn bob() -> Value {
    json!({"sub": "bob", "exp": 4_102_444_800_u64})
}

#[test]
fn a_token_without_a_key_id_may_be_signed_by_any_key() {
    let other = |byte: u8| {
        let point = BASE64_URL_SAFE_NO_PAD.encode([byte; 32]);
        json!({"kty": "OKP", "crv": "Ed25519", "kid": byte.to_string(), "x": point})
    };
    let keys: Vec<Value> = (1..KEYS_MAX as u8).map(other).chain([anonymous_key()]).collect();
    let token = signed(&json!({"alg": "EdDSA"}), &bob());
    assert_eq!(TokenRules::default().check(&token, &set(&keys)).unwrap()["sub"], "bob");
    let known = set(&keys[..KEYS_MAX - 1]);
    assert_eq!(TokenRules::default().check(&token, &known), Err(TokenError::UnknownKey));
}

#[test]
fn eddsa_has_two_names() {
    let mut key = anonymous_key();
    for of_key in ["EdDSA", "Ed25519"] {
        key["alg"] = of_key.into();
        for of_token in ["EdDSA", "Ed25519"] {
            let token = signed(&json!({"alg": of_token}), &bob());
            let checked = TokenRules::default().check(&token, &set(&[key.clone()]));
            assert!(checked.is_ok(), "{of_key} {of_token} {checked:?}");
        }
    }
}

#[test]
fn a_rejection_names_what_is_not_supported() {
    for (header, why) in [
        (json!({"alg": "ES512"}), "its algorithm ES512 is not supported"),
        (json!({"alg": "ML-DSA-44"}), "its algorithm ML-DSA-44 is not supported"),
        (json!({"alg": "\"\r\nx: y"}), "its algorithm xy is not supported"),
        (json!({"alg": "EdDSA", "crit": ["x"]}), "its header needs an extension"),
        (json!({"alg": "EdDSA", "b64": false}), "its header needs an extension"),
        (json!({"kid": "a"}), "it is not a JSON web token"),
    ] {
        let error = TokenRules::default().check(&signed(&header, &bob()), &keys()).unwrap_err();
        assert!(error.to_string().starts_with(why), "{header} {error}");
    }
}

#[test]
fn zeros_in_front_of_a_number_do_not_count() {
    let mut keys: Value = serde_json::from_str(KEYS).unwrap();
    for (key, name) in [(0, "n"), (0, "e"), (1, "x"), (2, "y")] {
        let number = &mut keys["keys"][key][name];
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(number.as_str().unwrap()).unwrap();
        *number = BASE64_URL_SAFE.encode([&[0], &*bytes].concat()).into();
    }
    let keys = KeySet::parse(keys.to_string().as_bytes(), KeySetOrigin::File).unwrap();
    for token in TOKENS.lines() {
        assert!(rules().check(token, &keys).is_ok(), "{token}");
    }
}

#[test]
fn a_key_that_cannot_be_used_is_named() {
    let unusable = |origin| {
        let keys = KeySet::parse(KEYS.as_bytes(), origin).unwrap();
        keys.unusable().iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let new = "key 7 (z): its type, curve or algorithm is not supported";
    assert_eq!(unusable(KeySetOrigin::File), [new]);
    let shared = "key 5 (s): it is a shared secret, and others can read this address, too";
    assert_eq!(unusable(KeySetOrigin::Url), [shared, new]);
    let short = json!({"kty": "RSA", "n": "AQAB", "e": "AQAB"});
    let keys = set(&[anonymous_key(), short, json!({"kty": "RSA", "e": "?"}), json!(null)]);
    let unusable: Vec<String> = keys.unusable().iter().map(ToString::to_string).collect();
    assert_eq!(unusable[0], "key 2: it has less than 2048 bits");
    assert_eq!(unusable.len(), 3, "{unusable:?}");
}

#[test]
fn another_claim_may_name_the_caller() {
    let rules = TokenRules { subject: Some("client_id".to_owned()), ..TokenRules::default() };
    let check = |id: Value| {
        let mut claims = json!({"exp": 4_102_444_800_u64, "client_id": id});
        claims["sub"] = "another".into();
        let token = signed(&json!({"alg": "EdDSA"}), &claims);
        rules.check(&token, &set(&[anonymous_key()])).map(|claims| claims["sub"].clone())
    };
    assert_eq!(check("cron".into()), Ok("cron".into()));
    assert_eq!(check(17.into()), Ok("17".into()));
    assert_eq!(check(json!(null)), Err(TokenError::Claim("client_id".into())));
}

#[test]
fn a_token_of_each_algorithm_names_its_caller() {
    for token in TOKENS.lines() {
        let claims = rules().check(token, &keys()).unwrap();
        assert_eq!(claims["sub"], "alice", "{token}");
    }
    assert_eq!(TOKENS.lines().count(), 6);
}

#[test]
fn a_changed_token_is_rejected() {
    let token = |nth| TOKENS.lines().nth(nth).unwrap();
    let parts = |nth| token(nth).split('.').collect::<Vec<&str>>();
    let rsa = parts(0);
    let point = parts(2);
    let curve = parts(3);
    let shared = parts(5);
    for (token, error) in [
        (
            format!("{}.{}.{}", rsa[0], rsa[1], rsa[2].replace(['A', 'B'], "C")),
            TokenError::Signature,
        ),
        (format!("{}.{}.{}", point[0], point[1], curve[2]), TokenError::Signature),
        (format!("{}.{}.", rsa[0], rsa[1]), TokenError::Signature),
        // The header of another key.
        (format!("{}.{}.{}", shared[0], rsa[1], rsa[2]), TokenError::Signature),
        (format!("{}.{}", rsa[0], rsa[1]), TokenError::Malformed),
        (format!("{}.{}.{}.", rsa[0], rsa[1], rsa[2]), TokenError::Malformed),
        (String::new(), TokenError::Malformed),
        ("é.é.é".to_owned(), TokenError::Malformed),
        // {"alg":"none"}
        (format!("eyJhbGciOiJub25lIn0.{}.", rsa[1]), TokenError::Algorithm("none".into())),
    ] {
        assert_eq!(rules().check(&token, &keys()), Err(error), "{token}");
    }
}

#[test]
fn a_token_counts_only_for_its_service_and_its_issuer() {
    let token = TOKENS.lines().next().unwrap();
    let check = |change: fn(&mut TokenRules)| {
        let mut rules = rules();
        change(&mut rules);
        rules.check(token, &keys()).err()
    };
    assert_eq!(check(|rules| rules.audiences.push("other".into())), None);
    assert_eq!(check(|rules| rules.issuers.clear()), None);
    assert_eq!(check(|rules| rules.audiences = vec!["other".into()]), Some(TokenError::Audience));
    assert_eq!(check(|rules| rules.audiences.clear()), Some(TokenError::Audience));
    assert_eq!(
        check(|rules| rules.issuers = vec!["https://evil/".into()]),
        Some(TokenError::Issuer)
    );
}

#[test]
fn the_time_of_a_token_counts() {
    let signer = signer();
    let keys = KeySet::parse(signer.key_set().to_string().as_bytes(), KeySetOrigin::Url).unwrap();
    let check = |claims| {
        let claims: Claims = serde_json::from_value(claims).unwrap();
        TokenRules::default().check(&signer.sign(claims), &keys)
    };
    let claims = check(json!({"sub": "bob", "exp": 0})).unwrap();
    let left = claims["exp"].as_u64().unwrap() - claims["iat"].as_u64().unwrap();
    assert_eq!((claims["sub"].as_str(), left), (Some("bob"), 120), "the signer sets the times");
    assert_eq!(check(json!({"sub": "bob", "nbf": 4_102_444_800_u64})), Err(TokenError::Early));
    assert_eq!(check(json!({"sub": 7})), Err(TokenError::Claim("sub".into())));
    assert_eq!(check(json!({})), Err(TokenError::Claim("sub".into())));

    let old = "eyJhbGciOiAiRWREU0EifQ.eyJzdWIiOiAiYm9iIiwgImV4cCI6IDE3MDAwMDAwMDB9.VIft-q2l-70xZy4TBSxhNJsP2woKWn33kO9gIsUlqwUNRQHFtuQ_XE1ZEYsPkbwW-l_M1pwKbOuoewYwm_ecCw";
    assert_eq!(TokenRules::default().check(old, &keys), Err(TokenError::Expired));
}

#[test]
fn a_key_set_is_what_can_check_signatures() {
    let parse = |text: &str, origin| KeySet::parse(text.as_bytes(), origin).map(drop);
    // Everybody can read an address, so a shared secret there is none.
    let public = KeySet::parse(KEYS.as_bytes(), KeySetOrigin::Url).unwrap();
    let errors: Vec<_> = TOKENS.lines().map(|token| rules().check(token, &public).err()).collect();
    assert_eq!(errors, [None, None, None, None, None, Some(TokenError::UnknownKey)]);
    for text in ["", "<html>", "[]", "{}", r#"{"keys": {}}"#] {
        assert_eq!(parse(text, KeySetOrigin::Url), Err(KeySetError::NotASet), "{text}");
    }
    let issuer = r#"{"issuer": "https://a.org", "jwks_uri": "https://a.org/keys"}"#;
    let discovery = KeySetError::Discovery("https://a.org/keys".to_owned());
    assert_eq!(parse(issuer, KeySetOrigin::Url), Err(discovery));
    let short =
        r#"{"keys": [{"kty": "RSA", "n": "AQAB", "e": "AQAB"}, {"kty": "oct", "k": "AQAB"}]}"#;
    assert_eq!(parse(short, KeySetOrigin::Url), Err(KeySetError::NoKey(2)));
    let many = json!({"keys": vec![json!({}); KEYS_MAX + 1]}).to_string();
    assert_eq!(parse(&many, KeySetOrigin::Url), Err(KeySetError::TooMany(KEYS_MAX + 1)));
}

#[test]
fn a_token_that_names_no_known_key_asks_for_newer_keys() {
    let token = signer().sign([("sub".to_owned(), "bob".into())].into_iter().collect());
    // This key is another one, and has no id.
    let set = KEYS.replace("\"kid\": \"e\",", "");
    let keys = KeySet::parse(set.as_bytes(), KeySetOrigin::Url).unwrap();
    // The signer of these tests has the key of the set, so change the token.
    let (message, _) = token.rsplit_once('.').unwrap();
    let (_, signature) = TOKENS.lines().nth(4).unwrap().rsplit_once('.').unwrap();
    let changed = format!("{message}.{signature}");
    assert!(TokenRules::default().check(&token, &keys).is_ok());
    assert_eq!(TokenRules::default().check(&changed, &keys), Err(TokenError::UnknownKey));
}

#[test]
fn only_an_ed25519_key_signs() {
    assert!(AssertionSigner::from_pem(b"").is_err());
    assert!(
        AssertionSigner::from_pem(PRIVATE_KEY.replace("PRIVATE", "PUBLIC").as_bytes()).is_err()
    );
    assert_eq!(format!("{:?}", signer()).matches("kid").count(), 1);
}
