//! A web app whose pages have another origin than the proxy, in a real browser.

use std::fs;

use mandoline_tests::ports::free_addresses;
use mandoline_tests::process::Process;
use serde_json::json;

use crate::browser::{Browser, BrowserKind};
use crate::challenge::serve_pages;

#[test]
#[ignore = "needs browsers"]
fn a_page_of_another_origin_reads_responses_refusals_and_limits() {
    let browser = Browser::start(BrowserKind::Chromium);
    let folder = tempfile::tempdir().unwrap();
    let [listen, admin] = free_addresses();
    let app = serve_pages();
    let api = serve_pages();
    // The digest of `secret`.
    let key = "acme 2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b\n";
    fs::write(folder.path().join("partners.keys"), key).unwrap();
    let file = folder.path().join("proxy.yaml");
    let config = format!(
        "
listen: {listen}
admin: {admin}
workers: 1
pools: {{api: {{servers: ['{api}']}}}}
auth: {{partners: {{api_keys: partners.keys}}}}
routes:
  - {{path: /api/*, methods: PUT, pool: api, auth: partners, cors: {{origins: ['http://{app}']}}}}
shield:
  default_rules: []
  rules:
    - {{name: proof, path: /api/proof, action: challenge}}
    - {{name: calls, path: /api/*, rate: 2/h, by: identity}}
"
    );
    fs::write(&file, config).unwrap();
    let mut proxy = Process::start(&["proxy", "--config", file.to_str().unwrap()]);
    proxy.line("proxy: requests for pool api");
    browser.open(&format!("http://{app}/"));
    let put = |path: &str, headers: &str| {
        let options = format!("{{method: 'PUT', headers: {headers}}}");
        let call = format!("fetch('http://{listen}/api/{path}', {options})");
        browser
            .run(&format!("return {call}.then(response => response.status, error => `${{error}}`)"))
    };
    assert_eq!(put("cart", "{}"), json!(401));
    let known = "{'x-api-key': 'secret'}";
    let calls = [(); 3].map(|()| put("cart", known));
    assert_eq!(calls, [json!(200), json!(200), json!(429)]);
    assert!(put("proof", known).is_u64(), "the page reads that it needs a proof");
}
