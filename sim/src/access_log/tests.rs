//! One example of each format, as its server writes it.

use super::*;

const COMBINED: &str = r#"10.0.0.1 - ann [10/Oct/2000:13:55:36 -0700] "GET /cart/u1?id=7 HTTP/1.0" 200 2326 "http://ref/" "curl/7 \"x\"""#;

/// Returns the key of a line for each part, as `part=key`, without the parts that give none.
fn keys(line: &str, parts: &[&str]) -> String {
    let key = |part: &&str| {
        let parser = AccessLogParser::<KeyPart>::detect(line, &part.parse().unwrap()).expect(line);
        parser.parse(line).unwrap().part.map(|key| format!("{part}={key}"))
    };
    parts.iter().filter_map(key).collect::<Vec<_>>().join(" ")
}

fn at(line: &str) -> f64 {
    let parser = AccessLogParser::detect(line, &KeyPart::Path).expect(line);
    parser.parse(line).unwrap().at.unwrap().as_secs_f64()
}

fn problem(line: &str) -> LogProblem {
    AccessLogParser::new(AccessLogFormat::Common, KeyPart::Path).parse(line).unwrap_err()
}

#[test]
fn each_part_of_a_line_can_be_the_key() {
    let parts = [
        "path", "path:0", "path:2", "target", "query:id", "query:i", "host", "site", "user",
        "referer", "agent",
    ];
    assert_eq!(
        keys(COMBINED, &parts),
        r#"path=/cart/u1 path:0=cart target=/cart/u1?id=7 query:id=7 host=10.0.0.1 user=ann referer=http://ref/ agent=curl/7 "x""#
    );
}

#[test]
fn what_stands_before_a_line_shifts_no_column() {
    for prefix in [
        "",
        "web-1  | ",
        "[pod/web-6b9/nginx] ",
        "2026-10-06T00:17:09.669794202Z ",
        "2026-10-06T00:17:09.669794202Z stdout F ",
        "Dec 21 03:06:24 web1 nginx: ",
        "Dec 21 03:06:24 web1.example.org nginx[12]: ",
    ] {
        let found = keys(&format!("{prefix}{COMBINED}"), &["host", "site", "user", "path:1"]);
        assert_eq!(found, "host=10.0.0.1 user=ann path:1=u1", "{prefix}");
    }
    for site in ["shop.example.org:443", "shop.example.org", "localhost", "web:80"] {
        let found = keys(&format!("{site} {COMBINED}"), &["host", "site", "user"]);
        let expected = site.split(':').next().unwrap();
        assert_eq!(found, format!("host=10.0.0.1 site={expected} user=ann"));
    }
    let with_ident = COMBINED.replace(" - ann", " ident ann");
    assert_eq!(
        keys(&format!("web:80 {with_ident}"), &["host", "site", "user"]),
        "host=10.0.0.1 site=web user=ann"
    );
    let with_blank = COMBINED.replace(" ann", " ann lee");
    assert_eq!(keys(&with_blank, &["host", "user"]), "host=10.0.0.1 user=ann lee");
}

#[test]
fn each_format_is_told_by_a_line_and_gives_the_same_request() {
    let proxy = r#"{"time":"2018-07-02T22:23:00.186Z","client":"10.0.0.1","method":"GET","host":"shop.example.org","path":"/cart/u1","protocol":"HTTP/1.1","status":200,"outcome":"answered","route":"carts","job":"carts","key":"00000000000000ab","upstream_time":0.048,"duration":9,"bytes_out":57,"reason":null,"trace":null}"#;
    let nginx = r#"{"time_iso8601":"2018-07-02T22:23:00+00:00","remote_addr":"10.0.0.1","host":"shop.example.org","request":"GET /cart/u1 HTTP/1.1","uri":"/index.php","status":"200","request_time":"9","upstream_response_time":"0.048","body_bytes_sent":"57"}"#;
    let caddy = r#"{"level":"info","ts":1530570180.186,"logger":"http.log.access","msg":"handled request","request":{"remote_ip":"10.0.0.9","remote_port":"41342","client_ip":"10.0.0.1","proto":"HTTP/2.0","method":"GET","host":"shop.example.org","uri":"/cart/u1","headers":{"User-Agent":["curl/7.82.0"]}},"user_id":"","duration":0.048,"size":57,"status":200}"#;
    let traefik = r#"{"ClientAddr":"10.0.0.1:41","ClientHost":"10.0.0.1","ClientUsername":"-","DownstreamContentSize":57,"OriginDuration":48000000,"RequestHost":"shop.example.org","RequestMethod":"GET","RequestPath":"/cart/u1","StartUTC":"2018-07-02T22:23:00.186641641Z","level":"info","msg":"","time":"2018-07-02T22:23:01Z"}"#;
    let envoy_json = r#"{"start_time":"2018-07-02T22:23:00.186Z","method":"GET","path":"/cart/u1","authority":"shop.example.org","client_ip":"10.0.0.1","response_code":200,"upstream_service_time":"48","duration":226,"bytes_sent":57}"#;
    let cloudflare = r#"{"ClientIP":"10.0.0.1","ClientRequestHost":"shop.example.org","ClientRequestMethod":"GET","ClientRequestURI":"/cart/u1","EdgeResponseBytes":57,"EdgeResponseStatus":200,"EdgeStartTimestamp":1530570180186641641,"OriginResponseDurationMs":48}"#;
    let docker = r#"{"log":"10.0.0.1 - - [02/Jul/2018:22:23:00 +0000] \"GET http://shop.example.org/cart/u1 HTTP/1.1\" 200 57\n","stream":"stdout","time":"2018-07-02T22:23:00.1Z"}"#;
    let alb = r#"https 2018-07-02T22:23:00.186641Z app/my-lb/50dc6c495c0c9188 10.0.0.1:2817 10.0.0.1:80 0.086 0.048 0.037 200 200 0 57 "GET https://shop.example.org:443/cart/u1 HTTP/1.1" "curl/7.46.0" ECDHE-RSA-AES128-GCM-SHA256 TLSv1.2 arn:aws:x "Root=1-58337281" "www.example.com""#;
    let elb = r#"2018-07-02T22:23:00.186641Z my-lb 10.0.0.1:2817 10.0.0.1:80 0.086 0.048 0.037 200 200 0 57 "GET http://shop.example.org:80/cart/u1 HTTP/1.1" "curl/7.38.0" - -"#;
    let haproxy = r#"Jul  2 22:23:00 lb haproxy[14389]: 10.0.0.1:33317 [02/Jul/2018:22:23:00.186] http-in static/srv1 10/0/30/48/109 200 57 - - ---- 1/1/1/1/0 0/0 {a "b"} {} "GET http://shop.example.org/cart/u1 HTTP/1.1""#;
    let envoy = r#"[2018-07-02T22:23:00.186Z] "GET /cart/u1 HTTP/2" 200 - 154 57 226 48 "10.0.0.1, 10.0.0.7" "curl" "cc21d9b0" "shop.example.org" "tcp://10.0.2.1:80""#;
    let istio = r#"[2018-07-02T22:23:00.186Z] "GET /cart/u1 HTTP/1.1" 200 - via_upstream - "-" 0 57 50 48 "10.0.0.1" "curl" "cc21d9b0" "shop.example.org" "127.0.0.1:80" inbound|80|| 127.0.0.6:1 10.0.0.2:80 10.0.0.1:2 - default"#;
    for (format, line) in [
        ("json", proxy),
        ("json", nginx),
        ("json", caddy),
        ("json", traefik),
        ("json", envoy_json),
        ("json", cloudflare),
        ("json", docker),
        ("alb", alb),
        ("alb", elb),
        ("haproxy", haproxy),
        ("envoy", envoy),
        ("envoy", istio),
    ] {
        let parser = AccessLogParser::detect(line, &KeyPart::Path).expect(line);
        assert_eq!(parser.format().to_string(), format, "{line}");
        assert_eq!(
            keys(line, &["path", "host", "site"]),
            "path=/cart/u1 host=10.0.0.1 site=shop.example.org",
            "{line}"
        );
        assert_eq!(parser.parse(line).unwrap().bytes, Some(57), "{line}");
        let took = (line != docker).then_some(Duration::from_millis(48));
        assert_eq!(parser.parse(line).unwrap().took, took, "{line}");
        assert!((at(line) - 1_530_570_180.1).abs() < 0.11, "{line}: {}", at(line));
    }
}

#[test]
fn columns_are_found_by_their_names() {
    let read = |fields: &str, line: &str, part: &str| {
        let part: KeyPart = part.parse().unwrap();
        let mut parser = AccessLogParser::detect(fields, &part).expect(fields);
        parser.comment(fields);
        parser.parse(line).unwrap().part.map(String::from)
    };
    let iis = "#Fields: date time s-ip cs-method cs-uri-stem cs-uri-query s-port cs-username c-ip cs(User-Agent) cs(Referer) sc-status sc-substatus sc-win32-status sc-bytes time-taken";
    let line = "2026-01-02 00:00:01 10.0.0.9 GET /cart/u1 id=7 443 ann 10.0.0.1 Mozilla/5.0+(X11) - 200 0 0 57 15";
    for (part, expected) in [
        ("path:1", Some("u1")),
        ("query:id", Some("7")),
        ("host", Some("10.0.0.1")),
        ("user", Some("ann")),
        ("agent", Some("Mozilla/5.0 (X11)")),
        ("referer", None),
    ] {
        assert_eq!(read(iis, line, part).as_deref(), expected, "{part}");
    }
    let cloudfront = "2026-01-02\t00:00:01\tSFO53-P7\t57\t10.0.0.1\tGET\td1.cloudfront.net\t/cart/u1\t200\t-\tMozilla/5.0%20(X11)\tid=7\tsession=s7\tHit\txyz==\tshop.example.org\thttps";
    assert_eq!(
        keys(cloudfront, &["path:1", "query:id", "host", "site", "cookie:session"]),
        "path:1=u1 query:id=7 host=10.0.0.1 site=shop.example.org cookie:session=s7"
    );
}

#[test]
fn the_proxy_s_own_template_is_read_by_its_text() {
    let read = |format: &str, line: &str, part: &str| {
        let part: KeyPart = part.parse().unwrap();
        let parser = AccessLogParser::new(format.parse().unwrap(), part);
        parser.parse(line).map(|line| (line.at, line.part.map(String::from)))
    };
    let format = r#"{time} {client} "{method} {path}?{query}" {status} {{{header:x-user}}}"#;
    let line = r#"2018-07-02T22:23:00.186Z 10.0.0.1 "GET /cart/u1?id=7" 200 {a \x22b\x22}"#;
    let at = Some(Duration::from_millis(1_530_570_180_186));
    assert_eq!(read(format, line, "path:1"), Ok((at, Some("u1".into()))));
    assert_eq!(read(format, line, "query:id"), Ok((at, Some("7".into()))));
    assert_eq!(read(format, line, "header:x-user"), Ok((at, Some(r#"a "b""#.into()))));
    assert_eq!(read(format, "torn", "path"), Err(LogProblem::Template));
    let without_time = r#"{client} "{method} {path}" {status} {duration}"#;
    assert_eq!(
        read(without_time, r#"10.0.0.1 "GET /a" 200 0.1"#, "path"),
        Ok((None, Some("/a".into())))
    );
    for (bad, expected) in [
        ("nginx", "is not a log format: give common, json"),
        ("{path", "a brace has no counterpart"),
        ("{method}{path}", "no text between them"),
        ("{client}", "{path} is missing"),
    ] {
        let message = bad.parse::<AccessLogFormat>().unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn odd_requests_are_read_as_far_as_they_go() {
    let line = |request: &str| format!(r#"::1 - - [10/Oct/2000:13:55:36 -0700] "{request}" 408 -"#);
    for (request, expected) in [
        ("-", ""),
        ("", ""),
        ("GET /old", "path=/old"),
        ("GET /a b HTTP/1.0", "path=/a b"),
        (r"GET /\xff HTTP/1.0", "path=/\u{FFFD}"),
        (r"\x16\x03\x01", ""),
    ] {
        assert_eq!(keys(&line(request), &["path", "user"]), expected, "{request}");
    }
}

#[test]
fn what_is_wrong_with_a_line_is_named() {
    assert_eq!(problem("0 key 1"), LogProblem::Missing("[the time]"));
    assert_eq!(problem("h [x"), LogProblem::Missing("the end of [the time]"));
    assert_eq!(problem("h - - [x] \"\" 200 1"), LogProblem::Time("x".into()));
    let with = |tail: &str| problem(&format!("h - - [10/Oct/2000:13:55:36 -0700] {tail}"));
    assert_eq!(problem("h [10/Oct/2000:13:55:36 -0700]"), LogProblem::Missing("ident or user"));
    assert_eq!(with("GET"), LogProblem::Missing("\"the request\""));
    assert_eq!(with("\"GET / 200 1"), LogProblem::Missing("\"the request\""));
    assert_eq!(with("\"GET /\""), LogProblem::Missing("the status"));
    assert_eq!(with("\"GET /\" 2000 1"), LogProblem::Status("2000".into()));
    assert_eq!(with("\"GET /\" 200"), LogProblem::Missing("the size"));
    assert_eq!(with("\"GET /\" 200 -1"), LogProblem::Bytes("-1".into()));
    assert_eq!(with(&format!("\"GET /{}\" 200 1", "k".repeat(9_000))), LogProblem::Key(9_001));
    let json = AccessLogParser::new(AccessLogFormat::Json, KeyPart::Path);
    let problem = json.parse(COMBINED).unwrap_err();
    assert_eq!(json.explain(COMBINED, problem), LogProblem::Other(AccessLogFormat::Common));
}

#[test]
fn the_request_of_a_pino_log_is_found() {
    let line = r#"{"level":30,"time":1530570180186,"req":{"method":"GET","url":"/cart/u1","headers":{"host":"shop"}}}"#;
    assert_eq!(keys(line, &["path"]), "path=/cart/u1");
}
