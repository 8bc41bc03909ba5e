//! `mandoline setup` continues with the folder and the service file of an earlier version.

use mandoline_tests::command::{assert_success, text};
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

use super::data_copy::DataCopy;
use super::early_data::compare;
use super::read_stored;

/// The hosts of the stored folder, and whether each has an assigner.
const HOSTS: [(&str, bool); 4] =
    [("192.0.2.1", true), ("192.0.2.3", true), ("192.0.2.4", false), ("192.0.2.5", true)];

/// Returns a copy of the stored data. That has no private keys, so the copy gets another key for
/// its CA, and that key's fingerprint as the name of its cluster.
fn data_with_ca_key() -> DataCopy {
    let data = DataCopy::new("8b30d465", &[]);
    let key = read_stored("ca-p384.key");
    std::fs::write(data.path("setup/ca.key"), &key).unwrap();
    let bundles = HOSTS.map(|(host, _)| format!("setup/{host}/bundle.json"));
    for name in bundles.iter().map(String::as_str).chain(["setup/cluster.json"]) {
        let mut record = read_json(&data, name);
        record["cluster"] = fingerprint(&key).into();
        std::fs::write(data.path(name), format!("{record:#}\n")).unwrap();
    }
    data
}

/// Returns the first 16 hexadecimal digits of the SHA-256 of the key's public point.
fn fingerprint(pem: &str) -> String {
    let der = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).unwrap();
    let algorithm = &ECDSA_P384_SHA384_ASN1_SIGNING;
    let pair = EcdsaKeyPair::from_pkcs8(algorithm, der.secret_pkcs8_der(), &SystemRandom::new());
    let hash = digest(&SHA256, pair.unwrap().public_key().as_ref());
    format!("{:016x}", u64::from_be_bytes(*hash.as_ref().first_chunk().unwrap()))
}

fn read_json(data: &DataCopy, name: &str) -> Value {
    serde_json::from_slice(&std::fs::read(data.path(name)).unwrap()).unwrap()
}

#[test]
fn a_stored_folder_keeps_its_hosts_certificates_revocations_and_token() {
    let data = data_with_ca_key();
    let roster = read_json(&data, "setup/cluster.json");
    let output = data.command("setup service.yaml --dir setup").output().unwrap();
    assert_success(&output);

    let table = text(&output.stdout);
    for (host, has_assigner) in HOSTS {
        let row = table.lines().find(|row| row.starts_with(&format!("setup/{host} ")));
        assert_eq!(row.map(|row| row.contains("assigner")), Some(has_assigner), "{table}");
    }
    let mut differs = Vec::new();
    compare(&roster, &read_json(&data, "setup/cluster.json"), "cluster.json", &mut differs);
    assert!(differs.is_empty(), "{}", differs.join("\n"));
}

#[test]
fn a_stored_folder_takes_another_host_and_new_certificates() {
    let data = data_with_ca_key();
    let certificate = || read_json(&data, "setup/cluster.json")["hosts"][0]["credentials"].take();
    let before = certificate();
    let output = data.command("setup service.yaml 192.0.2.6 --renew --dir setup").output().unwrap();
    assert_success(&output);
    assert!(data.path("setup/192.0.2.6/bundle.json").exists());
    assert_ne!(certificate(), before);
}

#[test]
fn a_stored_folder_takes_a_second_service_and_its_first_stays_as_it_is() {
    let data = data_with_ca_key();
    let digests = |host| read_json(&data, &format!("setup/{host}/bundle.json"))["digests"].take();
    let before = HOSTS.map(|(host, _)| digests(host));
    let chat = "{job: chat, key: path:1, command: run, route: {path: /chat/*}}";
    std::fs::write(data.path("chat.yaml"), chat).unwrap();
    assert_success(&data.command("setup chat.yaml --dir setup").output().unwrap());

    for ((host, _), before) in HOSTS.into_iter().zip(before) {
        let after = digests(host);
        assert!(after["/etc/mandoline/services/chat/service.yaml"].is_string(), "{after}");
        // The drop-ins name the user and the folder of its data. The stored data lacks the
        // private keys, so the files of credentials cannot be compared.
        let is_of_first = |path: &str| {
            ["counters", "/service.yaml", "/job.yaml"].iter().any(|part| path.contains(part))
        };
        let files = before.as_object().unwrap().iter().filter(|(path, _)| is_of_first(path));
        let same: Vec<bool> = files.map(|(path, digest)| after[path] == *digest).collect();
        assert_eq!(same, [true; 6], "{before:#} {after:#}");
    }
}
