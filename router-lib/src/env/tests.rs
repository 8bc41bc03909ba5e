//! Tests of the variables, and of renewed certificates.

use std::path::Path;

use super::*;

const TLS_FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/tls/");

/// Reads the required variables with these changes. `@` stands for `folder`.
fn read_in(folder: &str, changes: &str) -> Result<Environment, EnvError> {
    let line = format!("ASSIGNERS=127.0.0.1:7400 LISTEN=127.0.0.1:9000 {changes}");
    let pairs = line.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    let variables: std::collections::BTreeMap<_, _> = pairs
        .map(|(name, value)| {
            (format!("MANDOLINE_{name}").into(), value.replace('@', folder).into())
        })
        .collect();
    Environment::parse(variables, Some("carts"))
}

#[test]
fn names_and_addresses_default_to_the_listen_address() {
    for (changes, expected) in [
        ("", "carts 127.0.0.1-9000 127.0.0.1:9000, peers 127.0.0.1:0 as 127.0.0.1"),
        ("JOB=app NAME=a", "app a 127.0.0.1:9000, peers 127.0.0.1:0 as 127.0.0.1"),
        ("JOB= LISTEN=[::1]:80", "carts v6---1-80 [::1]:80, peers [::1]:0 as [::1]"),
        ("LISTEN=0.0.0.0:80 ADVERTISE=a:81 INSECURE=true", "carts a-81 a:81, peers 0.0.0.0:0 as a"),
        ("ADVERTISE=a:81 WATCH_LISTEN=127.0.0.2:7", "carts a-81 a:81, peers 127.0.0.2:7 as itself"),
    ] {
        let Environment { job, task, addresses, .. } = read_in(TLS_FOLDER, changes).unwrap();
        let Addresses { advertised, peer, peer_host, .. } = addresses;
        let host = peer_host.as_deref().unwrap_or("itself");
        assert_eq!(format!("{job} {task} {advertised}, peers {peer} as {host}"), expected);
    }
}

#[test]
fn a_mistake_names_its_variable_and_the_next_step() {
    for (changes, cause, advice) in [
        ("ASSIGNERS= LISTEN=", "ASSIGNERS is not set", "mandoline dev --linked"),
        ("ASSIGNERS=a:1,b", "ASSIGNERS is invalid", "\"b\""),
        ("LISTEN=", "LISTEN is not set", "such as"),
        ("LISTEN=9000", "LISTEN is invalid", "IP:PORT"),
        ("LISTEN=127.0.0.1:0", "LISTEN is invalid", "a fixed one"),
        ("LISTEN=0.0.0.0:80", "ADVERTISE is not set", "HOST:PORT"),
        ("LISTEN=192.0.2.1:80", "TLS_CERT is not set", "MANDOLINE_INSECURE=true"),
        ("WATCH_LISTEN=[::]:7 TLS_CA=@authority.pem", "TLS_CERT is not set", "plain text"),
        ("LISTEN=tls://192.0.2.1:80 INSECURE=true", "TLS_CERT is not set", "begins with tls://"),
        ("LISTEN=tls://0.0.0.0:80", "LISTEN is invalid", "one other IP address"),
        ("LISTEN=tls://127.0.0.1:80", "LISTEN is invalid", "one other IP address"),
        (
            "LISTEN=tls://192.0.2.1:80 TLS_CA=@node.pem TLS_CERT=@node.pem TLS_KEY=@node.key TLS_CRL=@node.pem",
            "TLS_CRL is invalid",
            "not in PEM format",
        ),
        ("JOB=a/b", "JOB is invalid", "a-z"),
        ("LABELS=zone", "LABELS is invalid", "zone=a"),
        ("CAPACITY=0", "CAPACITY is invalid", "give 0.001 to"),
        ("INSECURE=yes", "INSECURE is invalid", "`true`"),
        ("TOKEN=sesame", "TOKEN is invalid", "at least 16"),
        ("TOKEN_FILE=@none", "TOKEN_FILE is invalid", "tls/none"),
        ("TLS_CA=@none", "TLS_CA is invalid", "cannot read"),
        ("TLS_CA=@node.key", "TLS_CA is invalid", "expected a certificate"),
        ("TLS_CA=@authority.pem TLS_CERT=@node.pem", "TLS_KEY is not set", "needs all of"),
        ("TLS_CA=@node.pem TLS_CERT=@node.pem TLS_KEY=@caller.key", "CERT is invalid", "its key"),
        ("STARTED_BY_AGENT=1 ASSIGNERS=", "behind a gate", "mandoline dev --linked"),
    ] {
        let error = format!("{:?}", read_in(TLS_FOLDER, changes).unwrap_err());
        assert!(error.contains(cause) && error.contains(advice), "{changes}: {error}");
        assert!(!error.contains("sesame"), "{error}");
    }
}

/// Writes the first three sections of a sample into files of their own.
fn install(sample: &str, folder: &Path) {
    let pem = std::fs::read_to_string(format!("{TLS_FOLDER}{sample}")).unwrap();
    for (name, section) in ["key", "ca", "cert"].iter().zip(pem.split("-----BEGIN").skip(1)) {
        std::fs::write(folder.join(name), format!("-----BEGIN{section}")).unwrap();
    }
}

#[tokio::test]
async fn both_ends_use_renewed_files_and_ignore_broken_ones() {
    let silent_assigner = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let assigner = silent_assigner.local_addr().unwrap();
    let changes = format!("ASSIGNERS={assigner} TLS_CA=@/ca TLS_CERT=@/cert TLS_KEY=@/key");
    let [(server_files, server), (client_files, client)] = [(); 2].map(|()| {
        let folder = tempfile::tempdir().unwrap();
        install("old.pem", folder.path());
        let environment = read_in(folder.path().to_str().unwrap(), &changes).unwrap();
        (folder, environment)
    });
    let slicelet = server.slicelet().start().unwrap();
    let port = slicelet.watch_address().unwrap().to_string().parse().unwrap();
    let connects = async || client.connector.connect(&port).await.is_ok();
    assert!(connects().await);
    let named =
        read_in(client_files.path().to_str().unwrap(), &format!("{changes} TLS_NAME=other"));
    let refusal = named.unwrap().slicelet().peer_connector().connect(&port).await.unwrap_err();
    assert!(format!("{refusal:?}").contains("other"), "{refusal:?}");

    install("new.pem", server_files.path());
    assert!(!connects().await, "the client still trusts only the old CA");
    install("new.pem", client_files.path());
    assert!(connects().await);

    std::fs::copy(format!("{TLS_FOLDER}node.key"), server_files.path().join("key")).unwrap();
    std::fs::write(client_files.path().join("ca"), "-----BEGIN CERTIFICATE-----\nMII").unwrap();
    assert!(connects().await);
}
