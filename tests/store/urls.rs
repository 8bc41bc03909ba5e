//! URLs and certificates: which ones work, and what the others say.

use std::fs;

use mandoline_store::Database;
use mandoline_tests::paths::tls_file;
use mandoline_tests::ports::free_address;
use mandoline_tests::postgres::{Postgres, USER};

use crate::kit::{bound, start_postgres, url_of};

/// Opens each URL, and expects an error with this text, or none.
async fn check_urls(cases: &[(String, Option<&str>)]) {
    for (url, cause) in cases {
        match (Database::open(url).await, cause) {
            (Ok(_), None) => {}
            (Err(error), Some(cause)) if error.to_string().contains(cause) => {
                assert!(!error.to_string().contains("s3cret"), "{error}");
            }
            (result, _) => panic!("{url}: {result:?}"),
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_server_that_cannot_be_used_says_why() {
    let mut server = start_postgres();
    let port = server.port();
    bound(&url_of(port)).await;
    server.run(&format!("ALTER ROLE {USER} PASSWORD 's3cret?/@'"));
    server.crash();
    server.write("data/pg_hba.conf", "local all all trust\nhost all all all scram-sha-256\n");
    let url = |password: &str, database: &str| {
        format!("postgres://{USER}:{password}@127.0.0.1:{port}/{database}")
    };
    let right = url("s3cret%3F%2F%40", "postgres");
    check_urls(&[(right.clone(), Some("Connection refused"))]).await;

    server.start(&[]);
    check_urls(&[
        (right.clone(), None),
        (url("s3cret", "postgres"), Some("check the user and the password")),
        (url("s3cret%3F%2F%40", "missing"), Some("create the database")),
        (format!("{right}?sslmode=require"), Some("does not support TLS")),
    ])
    .await;

    server.crash();
    server.write("data/standby.signal", "");
    server.start(&[]);
    check_urls(&[(right, Some("does not allow writes"))]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_certificate_is_checked_as_far_as_the_url_asks() {
    let mut server = Postgres::create(free_address().port());
    server.write("data/pg_hba.conf", "local all all trust\nhostssl all all all trust\n");
    start_with_certificate(&mut server, "node.pem", &[]);
    let url = url_of(server.port());
    bound(&url).await;

    let ours = format!("sslrootcert={}", tls_file("authority.pem"));
    let foreign = format!("sslrootcert={}", tls_file("callers.pem"));
    let other_name = url.replace("127.0.0.1", "other.example") + "?hostaddr=127.0.0.1";
    check_urls(&[
        (format!("{url}?sslmode=disable"), Some("no encryption")),
        (format!("{url}?sslmode=require"), None),
        (format!("{url}?sslmode=verify-full&{ours}"), None),
        (format!("{url}?sslmode=require&{foreign}"), Some("invalid peer certificate")),
        (format!("{other_name}&sslmode=verify-ca&{ours}"), None),
        (format!("{other_name}&sslmode=verify-full&{ours}"), Some("not valid for name")),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_database_on_another_host_has_to_prove_its_name() {
    let mut server = start_postgres();
    bound(&url_of(server.port())).await;
    // Linux connects this address to loopback, but the store takes it for that of another host.
    let url =
        url_of(server.port()).replace("@127.0.0.1", ":s3cret@localhost") + "?hostaddr=0.0.0.0";
    check_urls(&[
        (format!("{url}&sslrootcert={}", tls_file("authority.pem")), Some("give sslmode=disable")),
        (format!("{url}&sslmode=prefer"), Some("could turn TLS off")),
        (format!("{url}&sslmode=disable"), None),
    ])
    .await;

    start_with_certificate(&mut server, "node.pem", &[]);
    let ours = format!("sslrootcert={}", tls_file("authority.pem"));
    check_urls(&[
        (url.clone(), Some("sslrootcert")),
        (format!("{url}&sslmode=require"), Some("sslmode=no-verify")),
        (format!("{url}&sslmode=no-verify"), None),
        (format!("{url}&{ours}"), None),
        (format!("{url}&{ours}").replace("localhost", "other.example"), Some("not valid for name")),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_forms_that_psql_takes_work() {
    let mut server = Postgres::create(free_address().port());
    server.write("data/pg_hba.conf", "local all all trust\nhostnossl all all all trust\n");
    start_with_certificate(&mut server, "node.pem", &[]);
    let port = server.port();
    let url = url_of(port);
    bound(&url).await;
    server.run(&format!("CREATE ROLE \"ann@db\" LOGIN IN ROLE {USER}"));
    let folder = server.run("SHOW unix_socket_directories");

    let mut urls = vec![
        format!("postgres://{USER}@localhost/postgres?port={port}"),
        format!("postgres://{USER}@/postgres?host=localhost,127.0.0.1&port=1,{port}"),
        format!("postgres://{USER}@/postgres?hostaddr=127.0.0.1&port={port}"),
        format!("postgres://{USER}@[::1]:1,127.0.0.1:{port}/postgres"),
        format!("postgres://localhost:{port}/postgres?user=ann@db"),
        format!("postgres://{USER}@localhost:{port}/postgres?host={folder}&sslmode=require"),
        format!("postgres://{USER}@{}:{port}?dbname=postgres", folder.replace('/', "%2F")),
    ];
    let options = [
        "target_session_attrs=primary",
        "keepalives=1&keepalives_idle=5&keepalives_count=3",
        "gssencmode=disable&client_encoding=UTF8&sslsni=1",
        "options=-c%20search_path%3Dpublic",
    ];
    urls.extend(options.map(|it| format!("{url}?{it}")));
    check_urls(&urls.into_iter().map(|url| (url, None)).collect::<Vec<_>>()).await;
    check_urls(&[(format!("{url}?ssl=true"), Some("SSL encryption"))]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn certificates_from_the_manual_of_postgresql_work_or_get_advice() {
    let mut server = Postgres::create(free_address().port());
    server.start(&[]);
    bound(&url_of(server.port())).await;
    server.write("data/pg_hba.conf", "local all all trust\nhostssl all all all trust\n");
    let url = url_of(server.port()).replace("127.0.0.1", "localhost");
    let verifying = |mode, file| format!("{url}?sslmode={mode}&sslrootcert={}", tls_file(file));

    let authority = "database-authority.pem";
    for (file, version, by_authority, as_root) in [
        ("database-version-1.pem", "TLSv1.2", Some("has X.509 version 1"), None),
        ("database-version-1.pem", "TLSv1.3", Some("has X.509 version 1"), None),
        ("database-self-signed.pem", "TLSv1.3", Some("is self-signed"), None),
        ("database-only-cn.pem", "TLSv1.3", Some("its CN does not count"), None),
        ("database-expired.pem", "TLSv1.3", Some("has X.509 version 1"), Some("renew")),
    ] {
        let newest = format!("ssl_max_protocol_version={version}");
        start_with_certificate(&mut server, file, &["-c", &newest]);
        check_urls(&[
            (url.clone(), None),
            (format!("{url}?sslmode=no-verify"), None),
            (verifying("verify-full", authority), by_authority),
            (verifying("verify-full", file), as_root),
            (verifying("verify-ca", "authority.pem"), Some("invalid peer certificate")),
        ])
        .await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_client_certificate_logs_in() {
    let mut server = start_postgres();
    bound(&url_of(server.port())).await;
    server.run(&format!("CREATE ROLE ann LOGIN IN ROLE {USER}"));
    server.write("data/pg_hba.conf", "local all all trust\nhostssl all all all cert\n");
    server.write("data/callers.pem", fs::read(tls_file("callers.pem")).unwrap());
    start_with_certificate(&mut server, "node.pem", &["-c", "ssl_ca_file=callers.pem"]);

    let url = url_of(server.port()).replace(USER, "ann") + "?sslmode=require";
    let with =
        |key| format!("{url}&sslcert={}&sslkey={}", tls_file("caller-ann.pem"), tls_file(key));
    check_urls(&[
        (with("caller.key"), None),
        (with("node.key"), Some("sslcert and sslkey cannot be used")),
        (with("unusable/password.key"), Some("with a password")),
        (url.clone(), Some("client certificate")),
    ])
    .await;
}

#[tokio::test]
async fn a_wrong_url_names_its_cause_and_never_the_password() {
    for (url, cause) in [
        ("mysql://ann:s3cret@localhost/db", "give postgres://"),
        ("host=localhost password=s3cret", "give postgres://"),
        ("postgres://ann:a@b?s3cret=c@localhost/db", "write %40"),
        ("sqlite:", "give a path"),
        ("sqlite:/no/such/folder/file", "unable to open"),
        ("postgres://ann:s3cret@localhost:port/db", "port"),
        ("postgres://ann:s3cret@localhost/db?sslmode=strict", "verify-full"),
        ("postgres://ann:s3cret@localhost/db?sslmode=verify-ca", "sslrootcert"),
        (
            "postgres://ann:s3cret@localhost/db?sslrootcert=/no/such.pem",
            "/no/such.pem cannot be read",
        ),
        ("postgres://ann:s3cret@localhost/db?pool=5", "option `pool`; remove that"),
        ("postgres://ann:a@b/c?s3cret=d@localhost/db", "write %40"),
        ("postgres://ann:s3cret@/db", "names no host"),
        ("postgres://ann:s3cret@a,b/db?port=1,2,3", "as many values"),
        ("postgres://ann:s3cret@a,b/db?standby=sync", "can only be async"),
        ("postgres://ann:s3cret@localhost/db?sslmode", "NAME=VALUE"),
        ("postgres://ann:s3cret@localhost/db?connection_limit=0", "a number from 1"),
        ("postgres://ann:s3cret@localhost/db?gssencmode=require", "option `gssencmode`"),
        ("postgres://ann:s3cret@localhost/db?sslcert=ann.pem", "both sslcert and sslkey"),
    ] {
        let error = Database::open(url).await.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("s3cret"), "{url}: {error}");
    }
}

/// Starts a server again, with a certificate for the key `node.key`.
fn start_with_certificate(server: &mut Postgres, file: &str, arguments: &[&str]) {
    server.crash();
    server.write("data/server.crt", fs::read(tls_file(file)).unwrap());
    server.write("data/server.key", fs::read(tls_file("node.key")).unwrap());
    server.start(&[&["-c", "ssl=on"], arguments].concat());
}
