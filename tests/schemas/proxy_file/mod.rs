//! The proxy's file: the schema and the parser accept the same, and the manual agrees with both.

mod examples;
mod reference;

use mandoline_config_values::yaml_file;
use mandoline_core::model::user_error::UserError;
use mandoline_proxy::file::SCHEMA;
use mandoline_proxy::file::settings::ProxySettings;
use serde_json::Value;

use crate::json_schema::fits;
use crate::proxy_file::examples::{BAD, FAULTS, GOOD};

/// The documentation of the proxy's file.
const PAGES: &str = concat!(
    include_str!("../../../docs/proxy.md"),
    include_str!("../../../docs/proxy/auth.md"),
    include_str!("../../../docs/proxy/connections.md"),
    include_str!("../../../docs/proxy/routing.md"),
    include_str!("../../../docs/proxy/running.md"),
    include_str!("../../../docs/proxy/cache.md"),
    include_str!("../../../docs/proxy/scripts.md"),
    include_str!("../../../docs/proxy/shield.md"),
);

/// A key for these tests alone, by `openssl genpkey -algorithm ed25519`.
const IDENTITY: &str = "-----BEGIN PRIVATE KEY-----
MC4CAQAwBQYDK2VwBCIEIHNRx3SnhXlh7OrFLCFPdMEvJsxHcKZwQOdQxPPMGYTZ
-----END PRIVATE KEY-----
";

fn schema() -> Value {
    serde_json::from_str(SCHEMA).unwrap()
}

/// Returns the error of a file, if it has one.
async fn fault(yaml: &str) -> Option<String> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("proxy.yaml");
    std::fs::write(&path, yaml).unwrap();
    for (name, text) in [
        ("carts.lua", "function key() return 'a' end".to_owned()),
        ("partners.keys", format!("acme {}\n", "0a".repeat(32))),
        ("keys.json", r#"{"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}"#.to_owned()),
        ("identity.pem", IDENTITY.to_owned()),
        ("challenge.keys", "a1".repeat(32)),
        ("blocked.txt", "# nobody\n192.0.2.0/24\n".to_owned()),
    ] {
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    let documents = folder.path().join("documents");
    std::fs::create_dir(&documents).unwrap();
    std::fs::write(documents.join("carts.lua"), "function key() return 'a' end").unwrap();
    let checked = ProxySettings::of_file(path.clone(), Some(&documents));
    let checked = checked.and_then(|settings| settings.build()?.idle());
    checked
        .err()
        .map(|failure| failure.to_string().replace(&path.display().to_string(), "proxy.yaml"))
}

/// Returns true if schema and parser accept a file, and fails if they disagree.
async fn taken(yaml: &str) -> bool {
    let value: Value = yaml_file::parse(yaml, "-").unwrap();
    let by_schema = fits(&schema(), &schema(), &value);
    let by_parser = fault(yaml).await;
    assert_eq!(by_schema, by_parser.is_none(), "{yaml}\n{by_parser:?}");
    by_schema
}

#[tokio::test]
async fn the_schema_and_the_parser_take_the_same() {
    for good in GOOD {
        assert!(taken(good).await, "{good}");
    }
    for bad in BAD {
        assert!(!taken(bad).await, "{bad}");
    }
}

#[tokio::test]
async fn what_is_wrong_has_a_place_and_says_what_was_meant() {
    for (yaml, expected) in FAULTS {
        let failure = fault(yaml).await.unwrap();
        assert!(failure.starts_with(&format!("error: {expected}")), "{failure}");
    }
    let failure = fault("ruotes: []\n").await.unwrap();
    assert!(failure.ends_with("did you mean \"routes\"?"), "{failure}");
    let failure = fault(
        "lookups: {shops: {http: {url: 'http://a/{key}'}}}\nroutes: [{job: kv, lookup: shop}]\n",
    )
    .await
    .unwrap();
    assert!(failure.ends_with("did you mean \"shops\"?"), "{failure}");
    let failure = fault("timeouts: {pause: 1s}\n").await.unwrap();
    assert!(failure.ends_with("use wait under pauses"), "{failure}");
    let failure = fault("timeouts: {hold: 1s}\n").await.unwrap();
    assert!(failure.contains("use hold_wait beside timeouts"), "{failure}");
    let failure = fault("access_log: {to: stdout, fields: [staus]}\n").await.unwrap();
    assert!(failure.ends_with("did you mean \"status\"?"), "{failure}");
}

#[tokio::test]
async fn a_session_cookie_is_the_key_unless_the_route_has_another() {
    let key = |text: &str| {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("proxy.yaml");
        std::fs::write(&path, format!("routes: [{{{text}}}]\n")).unwrap();
        ProxySettings::of_file(path, None).unwrap().build().unwrap().config.routes[0].describe().1
    };
    assert_eq!(key("job: kv, session_cookie: cart"), "cookie:cart");
    assert_eq!(key("job: kv, session_cookie: cart, key: host"), "host");
    let pool = "routes: [{pool: web, session_cookie: cart}]\npools: {web: {servers: ['a:80']}}\n";
    assert!(fault(pool).await.unwrap().contains("but pools have no keys"));
}

#[tokio::test]
async fn a_likely_mistake_in_the_file_is_an_error() {
    for (yaml, expected) in [
        ("# routes: []\n", "proxy.yaml: the file is empty"),
        ("routes:\n  - job: kv\n    host:\n", "proxy.yaml:3:9: host: there is no value"),
        ("listeners: [{address: 'unix:/run/p.sock', mode: 432}]\n", "did you mean '0660'?"),
    ] {
        let failure = fault(yaml).await.unwrap();
        assert!(failure.contains(expected), "{yaml}\n{failure}");
    }
    for mode in ["640", "0640", "'0640'", "'0600'"] {
        let yaml = format!("listeners: [{{address: 'unix:/run/p.sock', mode: {mode}}}]\n");
        assert_eq!(fault(&yaml).await, None, "{mode}");
    }
}

#[tokio::test]
async fn a_likely_mistake_in_a_stored_document_and_a_job_without_a_route_only_warn() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("proxy.yaml");
    let file = "documents: {include: ['kv*'], cache: cache}\njobs:\n  kw: {protocol: http2}\n";
    std::fs::write(&path, file).unwrap();
    let documents = folder.path().join("documents");
    std::fs::create_dir(&documents).unwrap();
    let document = "routes:\n  - job: kv\n    path: '/carts/{id}'\n    host:\n";
    std::fs::write(documents.join("kv.yaml"), document).unwrap();

    let settings = ProxySettings::of_file(path, Some(&documents)).unwrap();
    let warnings: Vec<String> = settings.warnings().iter().map(UserError::line).collect();
    let expected = [
        "kv.yaml:4:9: host: there is no value",
        "no route leads to a job kw: so its settings have no effect; did you mean \"kv\"?",
        "write '/carts/*' to match everything",
    ];
    assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
    for (warning, expected) in warnings.iter().zip(expected) {
        assert!(warning.contains(expected), "{warning}");
    }
    assert!(settings.build().is_ok());
}

#[tokio::test]
async fn a_method_is_the_same_in_small_letters_and_alone() {
    let methods = |yaml: &str| {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("proxy.yaml");
        std::fs::write(&path, yaml).unwrap();
        let config = ProxySettings::of_file(path, None).unwrap().build().unwrap().config;
        config.routes[0].matches.methods.clone()
    };
    let usual = methods("routes: [{job: kv, methods: [GET, POST]}]");
    assert_eq!(methods("routes: [{job: kv, methods: 'get, post'}]"), usual);
    assert_eq!(methods("routes: [{job: kv, methods: get}]"), usual[..1]);
    assert_eq!(methods("routes: [{job: kv, methods: purge}]")[0].as_str(), "purge");
}

#[tokio::test]
async fn the_documentation_has_good_examples() {
    let page = PAGES;
    let examples: Vec<&str> =
        page.split("```yaml\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert!(examples.len() > 1, "{examples:?}");
    for example in examples {
        assert!(taken(example).await, "{example}");
    }
}
