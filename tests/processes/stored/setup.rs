//! `mandoline setup` continues with the folder and the service file of an earlier version.

use mandoline_tests::command::{assert_success, text};
use ring::digest::{SHA256, digest};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair,
    EcdsaSigningAlgorithm, KeyPair as _,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

use super::data_copy::DataCopy;
use super::early_data::compare;
use super::read_stored;

/// A pack with a folder of `setup`.
struct Folder {
    commit: &'static str,
    /// A key of the same kind as that of the folder's CA.
    ca_key: &'static str,
    algorithm: &'static EcdsaSigningAlgorithm,
    service_files: &'static [&'static str],
}

static FORMAT_2: Folder = Folder {
    commit: "8b30d465",
    ca_key: "ca-p384.key",
    algorithm: &ECDSA_P384_SHA384_ASN1_SIGNING,
    service_files: &["service.yaml"],
};
static FORMAT_3: Folder = Folder {
    commit: "faca4e13",
    ca_key: "ca-p256.key",
    algorithm: &ECDSA_P256_SHA256_ASN1_SIGNING,
    service_files: &["service.yaml", "carts.yaml"],
};

/// The hosts of each stored folder, and whether each has an assigner.
const HOSTS: [(&str, bool); 4] =
    [("192.0.2.1", true), ("192.0.2.3", true), ("192.0.2.4", false), ("192.0.2.5", true)];

/// Returns a copy of the stored data. That has no private keys, so the copy gets another key for
/// its CA, and that key's fingerprint as the name of its cluster.
fn data_with_ca_key(folder: &Folder) -> DataCopy {
    let data = DataCopy::new(folder.commit, &[]);
    let key = read_stored(folder.ca_key);
    std::fs::write(data.path("setup/ca.key"), &key).unwrap();
    let bundles = HOSTS.map(|(host, _)| format!("setup/{host}/bundle.json"));
    for name in bundles.iter().map(String::as_str).chain(["setup/cluster.json"]) {
        let mut record = read_json(&data, name);
        record["cluster"] = fingerprint(&key, folder.algorithm).into();
        std::fs::write(data.path(name), format!("{record:#}\n")).unwrap();
    }
    data
}

/// Returns the first 16 hexadecimal digits of the SHA-256 of the key's public point.
fn fingerprint(pem: &str, algorithm: &'static EcdsaSigningAlgorithm) -> String {
    let der = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).unwrap();
    let pair = EcdsaKeyPair::from_pkcs8(algorithm, der.secret_pkcs8_der(), &SystemRandom::new());
    let hash = digest(&SHA256, pair.unwrap().public_key().as_ref());
    format!("{:016x}", u64::from_be_bytes(*hash.as_ref().first_chunk().unwrap()))
}

fn read_json(data: &DataCopy, name: &str) -> Value {
    serde_json::from_slice(&std::fs::read(data.path(name)).unwrap()).unwrap()
}

#[test]
fn a_stored_folder_keeps_its_hosts_certificates_revocations_services_and_token() {
    for folder in [&FORMAT_2, &FORMAT_3] {
        let data = data_with_ca_key(folder);
        let mut roster = read_json(&data, "setup/cluster.json");
        // This field only chose a default for `resume_within`, which the leader has for all jobs.
        roster.as_object_mut().unwrap().remove("protects_state");
        // `setup` writes each record in the newest format.
        roster["format"] = 3.into();
        // `setup` records where it has last found each service file.
        let services = roster.get_mut("services").and_then(Value::as_array_mut);
        for service in services.into_iter().flatten() {
            service.as_object_mut().unwrap().remove("file");
        }

        for file in folder.service_files {
            let output = data.command(&format!("setup {file} --dir setup")).output().unwrap();
            assert_success(&output);
            let table = text(&output.stdout);
            for (host, has_assigner) in HOSTS {
                let row = table.lines().find(|row| row.starts_with(&format!("setup/{host} ")));
                let row = row.expect(&table);
                assert_eq!(row.contains("assigner"), has_assigner, "{table}");
                assert_eq!(row.contains("carts"), folder.service_files.len() == 2, "{table}");
            }
        }
        let mut differs = Vec::new();
        compare(&roster, &read_json(&data, "setup/cluster.json"), "cluster.json", &mut differs);
        assert!(differs.is_empty(), "{}: {}", folder.commit, differs.join("\n"));
    }
}

/// Adds the host 192.0.2.6 to a folder, and checks that the others get new certificates.
fn add_host_and_renew(folder: &Folder) -> DataCopy {
    let data = data_with_ca_key(folder);
    let certificate = || read_json(&data, "setup/cluster.json")["hosts"][0]["credentials"].take();
    let before = certificate();
    let output = data.command("setup service.yaml 192.0.2.6 --renew --dir setup").output().unwrap();
    assert_success(&output);
    assert!(data.path("setup/192.0.2.6/bundle.json").exists());
    assert_ne!(certificate(), before);
    data
}

#[test]
fn a_stored_folder_takes_another_host_and_new_certificates() {
    add_host_and_renew(&FORMAT_2);
}

#[test]
fn a_new_host_gets_the_url_of_the_store_from_a_stored_folder() {
    let data = add_host_and_renew(&FORMAT_3);
    let file = data.path("setup/192.0.2.6/etc/mandoline/services/carts/store.env");
    let url = read_stored("faca4e13/setup/store-carts.env");
    assert_eq!(std::fs::read_to_string(file).unwrap(), url);
}

#[test]
fn a_stored_folder_takes_a_second_service_and_its_first_stays_as_it_is() {
    let data = data_with_ca_key(&FORMAT_2);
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
