//! Long texts that a document names by URL and checksum.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use mandoline_tests::command::{assert_success, run, text};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

use crate::documents::{Scene, TestProxy};

/// `printf %s secret | sha256sum`
const SECRET: &str = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

/// Serves a text, until it is gone.
fn serve(text: String, is_gone: Arc<AtomicBool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(stream.try_clone().unwrap()).lines();
            lines.map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
            let (status, text) = if is_gone.load(Relaxed) { (404, "") } else { (200, &*text) };
            let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n", text.len());
            drop(stream.write_all((head + text).as_bytes()));
        }
    });
    address
}

/// Returns the status for a request with an API key.
fn status(proxy: &TestProxy, path: &str, key: &str) -> u16 {
    let mut stream = TcpStream::connect(proxy.requests).unwrap();
    let request =
        format!("GET {path} HTTP/1.1\r\nhost: a\r\nx-api-key: {key}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn a_long_list_is_fetched_once_and_kept() {
    let scene = Scene::start(&[]);
    let comments = "# A comment, so that the list is too long for a document.\n".repeat(10_000);
    let list = format!("{comments}partner {SECRET}\n");
    let digest = ring::digest::digest(&ring::digest::SHA256, list.as_bytes());
    let digest: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let is_gone = Arc::new(AtomicBool::new(false));
    let server = serve(list, Arc::clone(&is_gone));
    let document = |digest: &str| {
        format!(
            "auth: {{partners: {{api_keys: 'http://{server}/partners.keys#sha256={digest}'}}}}
routes: [{{path: /partners, job: kv, key: host, auth: [partners]}}]\n"
        )
    };
    let proxy = TestProxy::start(scene.dir.path(), 0, &scene.assigner);
    // A mistake elsewhere does not matter.
    scene.set("routes/broken.yaml", "ruotes: []\n");
    scene.set("routes/partners.yaml", &document(&digest));
    // No task runs, so a request that may pass gets a 503.
    until("the list", || (status(&proxy, "/partners", "secret") == 503).then_some(()));
    assert_eq!(status(&proxy, "/partners", "guess"), 401);

    scene.set("routes/partners.yaml", &document(&"0".repeat(64)));
    proxy.process.until_logged("the checksum is wrong");
    assert_eq!(status(&proxy, "/partners", "secret"), 503, "the former list stays");

    scene.set("routes/partners.yaml", &document(&digest));
    is_gone.store(true, Relaxed);
    drop(proxy.process);
    let mut process = Process::start(&["proxy", "--config", proxy.file.to_str().unwrap()]);
    process.line("proxy: requests for");
    let again = TestProxy { process, ..proxy };
    assert_eq!(status(&again, "/partners", "secret"), 503, "the list is on the disk");

    let folder = scene.dir.path().join("config/routes");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("partners.yaml"), document(&digest)).unwrap();
    let folder = folder.parent().unwrap().to_str().unwrap();
    let check = || run(&["proxy", "check", again.file.to_str().unwrap(), "--documents", folder]);
    let missing = check();
    assert_eq!(missing.status.code(), Some(2), "{}", text(&missing.stderr));
    assert!(text(&missing.stderr).contains("it answers 404"), "{}", text(&missing.stderr));
    is_gone.store(false, Relaxed);
    let found = check();
    assert_success(&found);
}
