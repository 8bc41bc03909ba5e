//! Real browsers, driven over WebDriver (<https://www.w3.org/TR/webdriver2/>).

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use mandoline_tests::command::assert_success;
use mandoline_tests::http::ask;
use mandoline_tests::paths::{needed_path, path_in, tls_file};
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::{Value, json};
use tempfile::TempDir;

/// A browser without a window.
pub(crate) struct Browser {
    _driver: Process,
    address: SocketAddr,
    session: String,
    /// Holds all that the browser writes. It is dropped after the driver.
    _home: TempDir,
}

/// The browsers that tests know.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BrowserKind {
    /// Needs `MANDOLINE_CHROMEDRIVER`.
    Chromium,
    /// Chromium with the dark scheme.
    DarkChromium,
    /// Chromium that keeps no cookies.
    ChromiumWithoutCookies,
    /// Needs `MANDOLINE_GECKODRIVER`.
    Firefox,
}

impl Browser {
    /// Starts a browser.
    pub(crate) fn start(kind: BrowserKind) -> Self {
        Self::start_in(kind, tempfile::tempdir().unwrap())
    }

    /// Starts a Chromium that trusts the certificate of the nodes, and shows that of a caller if it
    /// has one. Needs `openssl`, and NSS's `certutil` and `pk12util`.
    pub(crate) fn with_certificates(caller: Option<&str>) -> Self {
        let home = tempfile::tempdir().unwrap();
        let run = |program, args: &[&str]| {
            assert_success(&Command::new(program).args(args).output().unwrap());
        };
        let folder = path_in(home.path(), ".pki/nssdb");
        fs::create_dir_all(&folder).unwrap();
        let database = format!("sql:{folder}");
        run("certutil", &["-d", &database, "-N", "--empty-password"]);
        let ca = tls_file("authority.pem");
        run("certutil", &["-d", &database, "-A", "-n", "nodes", "-t", "C,,", "-i", &ca]);

        if let Some(caller) = caller {
            let certificate = tls_file(&format!("caller-{caller}.pem"));
            let key = tls_file("caller.key");
            let bundle = path_in(home.path(), "caller.p12");
            let files = ["-in", &certificate, "-inkey", &key, "-out", &bundle];
            run("openssl", &[&["pkcs12", "-export", "-passout", "pass:"][..], &files].concat());
            run("pk12util", &["-d", &database, "-i", &bundle, "-W", ""]);
        }
        Self::start_in(BrowserKind::Chromium, home)
    }

    fn start_in(kind: BrowserKind, home: TempDir) -> Self {
        let variable = match kind {
            BrowserKind::Firefox => "MANDOLINE_GECKODRIVER",
            _ => "MANDOLINE_CHROMEDRIVER",
        };
        let program = needed_path(variable);
        let port = free_ports(1)[0];
        let mut command = Command::new(program);
        command.arg(format!("--port={port}")).env("HOME", home.path()).env("TMPDIR", home.path());
        let driver = Process::spawn(command);
        let address = local(port);
        until("the driver to answer", || ask(address, "GET", "/status", ""));
        let capabilities = json!({"capabilities": {"alwaysMatch": capabilities(kind)}}).to_string();
        let response = ask(address, "POST", "/session", &capabilities).unwrap();
        let response: Value = serde_json::from_str(&response.body).unwrap();
        let session = response["value"]["sessionId"].as_str();
        let session = session.unwrap_or_else(|| panic!("{kind:?} did not start: {response}"));
        Self { _driver: driver, address, session: session.to_owned(), _home: home }
    }

    fn call(&self, method: &str, command: &str, body: &Value) -> Value {
        let target = format!("/session/{}/{command}", self.session);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = ask(self.address, method, &target, &body).unwrap();
        assert_eq!(response.status, 200, "{command}: {}", response.body);
        serde_json::from_str::<Value>(&response.body).unwrap()["value"].take()
    }

    /// Opens a page.
    pub(crate) fn open(&self, url: &str) {
        self.call("POST", "url", &json!({"url": url}));
    }

    pub(crate) fn reload(&self) {
        self.call("POST", "refresh", &json!({}));
    }

    /// Returns the visible text of the page.
    pub(crate) fn text(&self) -> String {
        self.run("return document.body.innerText").as_str().unwrap().to_owned()
    }

    /// Inserts a text into the field that has the focus, as a paste does. Only Chromium can.
    pub(crate) fn paste(&self, text: &str) {
        let command = json!({"cmd": "Input.insertText", "params": {"text": text}});
        self.call("POST", "goog/cdp/execute", &command);
    }

    pub(crate) fn title(&self) -> String {
        self.call("GET", "title", &Value::Null).as_str().unwrap().to_owned()
    }

    pub(crate) fn forget_cookies(&self) {
        self.call("DELETE", "cookie", &Value::Null);
    }

    /// Shows the page in an area of this size, as with a zoom. Only Chromium can.
    pub(crate) fn resize(&self, width: u32, height: u32) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        let command = json!({"cmd": "Emulation.setDeviceMetricsOverride", "params": size});
        self.call("POST", "goog/cdp/execute", &command);
    }

    /// Runs a script in the page, and returns what it returns.
    pub(crate) fn run(&self, script: &str) -> Value {
        self.call("POST", "execute/sync", &json!({"script": script, "args": []}))
    }

    /// Waits until a script returns true in the page.
    pub(crate) fn until_true(&self, what: &str, script: &str) {
        until(what, || (self.run(script) == true).then_some(()));
    }

    pub(crate) fn until_shown(&self, text: &str) {
        self.until_true(text, &format!("return document.body.innerText.includes({})", json!(text)));
    }

    /// Makes every request of a page fail. Only Chromium can.
    pub(crate) fn go_offline(&self) {
        let conditions = json!({"offline": true, "latency": 0, "throughput": 0});
        self.call(
            "POST",
            "chromium/network_conditions",
            &json!({"network_conditions": conditions}),
        );
    }

    /// Returns the errors in the console since the last call: those of scripts, and requests that
    /// have failed or were blocked. Only Chromium can.
    pub(crate) fn errors(&self) -> Vec<String> {
        let log = self.call("POST", "se/log", &json!({"type": "browser"}));
        let errors = log.as_array().unwrap().iter().filter(|entry| entry["level"] == "SEVERE");
        errors.map(|entry| entry["message"].to_string()).collect()
    }

    /// Returns true if a canvas has more colours than an empty chart with its grey axes.
    pub(crate) fn is_drawn(&self, selector: &str) -> bool {
        let script = format!(
            "const canvas = document.querySelector({});
             const {{data}} = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height);
             const isColour = (_, at) => at % 4 === 0 && data[at + 3] > 100 && Math.abs(data[at] - data[at + 2]) > 30;
             return data.some(isColour)",
            json!(selector)
        );
        self.run(&script) == true
    }

    /// Returns the problems that axe finds in the page, of all kinds that it knows.
    pub(crate) fn barriers(&self) -> Vec<String> {
        let axe = needed_path("MANDOLINE_AXE");
        self.run(&fs::read_to_string(axe).unwrap());
        let script = "const done = arguments[0]; axe.run().then(({violations, passes}) => \
            done([passes.length, violations.map(({help, nodes}) => `${help}: ${nodes[0].html}`)]))";
        let found = self.call("POST", "execute/async", &json!({"script": script, "args": []}));
        assert!(found[0].as_u64() > Some(10), "axe looked at nothing: {found}");
        serde_json::from_value(found[1].clone()).unwrap()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Without this, the browser would outlive its driver.
        ask(self.address, "DELETE", &format!("/session/{}", self.session), "");
    }
}

fn capabilities(kind: BrowserKind) -> Value {
    let mut arguments = vec!["--headless=new", "--disable-dev-shm-usage"];
    let mut cookies = 1;
    // The tests may run as root, as in a container.
    arguments.push("--no-sandbox");
    match kind {
        BrowserKind::Firefox => {
            return json!({"moz:firefoxOptions": {"args": ["-headless"]}});
        }
        BrowserKind::Chromium => {}
        BrowserKind::DarkChromium => arguments.push("--blink-settings=preferredColorScheme=0"),
        BrowserKind::ChromiumWithoutCookies => cookies = 2,
    }
    let preferences = json!({
        "profile.default_content_setting_values.cookies": cookies,
        // Without this, Chromium would wait for its user to choose a client certificate.
        "profile.content_settings.exceptions.auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}},
    });
    json!({"goog:chromeOptions": {"args": arguments, "prefs": preferences}, "goog:loggingPrefs": {"browser": "SEVERE"}})
}
