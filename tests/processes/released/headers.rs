//! Headers between a proxy and its tasks mean what they meant in the released commits.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use mandoline_tests::command::mandoline;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use tokio::time::Instant;

use super::{copy_config, send};

/// Starts a task that sends control headers. Each body has the number of the request, and the
/// request's head.
fn task() -> SocketAddr {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut count = 0;
        for stream in server.incoming() {
            let mut stream = stream.unwrap();
            let mut head = String::new();
            let mut lines = BufReader::new(&stream);
            while lines.read_line(&mut head).is_ok_and(|bytes| bytes > "\r\n".len()) {}
            count += 1;
            let body = format!("{count} {}", head.to_ascii_lowercase());
            let control = match head.split(' ').next() {
                Some("PUT") => "Mandoline-Hold: 0.5",
                Some("PATCH") => "Mandoline-Cost: 50",
                Some("POST") => "Cache-Group-Invalidation: \"g\"",
                _ => "Cache-Groups: \"g\"\r\nCache-Control: max-age=86400, vary-cookie=\"lang\"",
            };
            let length = body.len();
            let head = format!(
                "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\nconnection: close\r\n{control}\r\n\r\n"
            );
            // The proxy may have given up.
            stream.write_all((head + &body).as_bytes()).ok();
        }
    });
    address
}

#[test]
fn a_task_controls_the_proxy_and_learns_who_calls() {
    let folder = tempfile::tempdir().unwrap();
    copy_config(folder.path());
    let [proxy, admin] = free_ports(2)[..] else { unreachable!("two were asked for") };
    let proxy = local(proxy);
    let task = task();
    let config = format!(
        "{{listen: '{proxy}', admin: '{}', assigners: ['{task}'], pools: {{web: {{servers: ['{task}']}}}},
          auth: {{partners: {{api_keys: partners.keys}}}}, verified_headers: {{signing_key: identity.pem}},
          routes: [{{path: /kept/*, pool: web, cache: true}}, {{path: /held, pool: web, control_headers: true}},
                   {{path: /known, pool: web, auth: [partners]}}]}}",
        local(admin)
    );
    std::fs::write(folder.path().join("proxy.yaml"), config).unwrap();
    let mut command = mandoline(&["proxy", "--config", "proxy.yaml"]);
    command.current_dir(folder.path());
    let mut process = Process::spawn(command);
    process.line("proxy: requests for ");

    let body_of = |request, header| send(proxy, request, &["host: a.example", header], "").body;
    let number = |request, header| {
        let body = body_of(request, header);
        body.split(' ').next().unwrap().parse::<u32>().unwrap_or_else(|_| panic!("{body}"))
    };
    let first = number("GET /kept/1", "cookie: lang=en; visit=1");
    assert_eq!(number("GET /kept/1", "cookie: lang=en; visit=2"), first, "vary-cookie");
    assert!(number("GET /kept/1", "cookie: lang=fr") > first, "vary-cookie");
    number("POST /kept/2", "x-a: b");
    assert!(number("GET /kept/1", "cookie: lang=en") > first, "Cache-Group-Invalidation");

    let began = Instant::now();
    number("PUT /held", "x-a: b");
    number("GET /held", "x-a: b");
    assert!(began.elapsed() > Duration::from_millis(300), "Mandoline-Hold");

    let costly = send(proxy, "PATCH /kept/3", &[], "");
    assert_eq!(costly.status, 200);
    assert!(!costly.head.to_ascii_lowercase().contains("mandoline-cost"), "{costly:?}");

    let known = body_of("GET /known", "x-api-key: secret-of-acme");
    for header in ["mandoline-subject: acme", "mandoline-auth: partners", "mandoline-assertion: ey"]
    {
        assert!(known.contains(header), "{header}: {known}");
    }
}
