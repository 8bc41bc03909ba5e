//! The record of changes has the proven name of each caller, whatever the caller says about itself.

use mandoline_distributor::connect::Connector;
use mandoline_proto::pb;
use mandoline_proto::pb::admin_client::AdminClient;
use mandoline_tests::command::{assert_success, mandoline, run_with};
use mandoline_tests::nodes::spawn_node;
use mandoline_tests::paths::{path_in, write_file};
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::wait::until;
use serde_json::Value;
use tonic::metadata::MetadataValue;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use tonic::{Code, Request, Status};

use crate::replaced_access::pem_parts;

const OPERATORS: usize = 10;

/// Freezes a job with a certificate and headers that claim to come from a node.
async fn forge(node: &str, parts: &[String], operator: usize, header: Option<&str>) -> Status {
    let identity = Identity::from_pem(&parts[5 + operator], &parts[0]);
    let authority = Certificate::from_pem(&parts[1]);
    let tls = ClientTlsConfig::new().ca_certificate(authority).identity(identity);
    let connector = Connector::default().with_tls(tls);
    let mut admin = AdminClient::new(connector.connect(&node.parse().unwrap()).await.unwrap());
    let message = pb::FreezeJobRequest { job: format!("job-{operator}"), unfreeze: false };
    let mut request = Request::new(message);
    let headers = request.metadata_mut();
    headers.insert("mandoline-forwarded-by", MetadataValue::from_static("1"));
    // A long name could push out the address.
    let name = format!("\u{1}[op-0] boss from 10.9.9.9{}", " ".repeat(200) + "x");
    headers.insert_bin("mandoline-operator-bin", MetadataValue::from_bytes(name.as_bytes()));
    if let Some(caller) = header {
        headers.insert("mandoline-caller", caller.parse().unwrap());
    }
    admin.freeze_job(request).await.err().unwrap_or_else(|| Status::ok(""))
}

#[test]
fn each_change_has_the_name_that_its_caller_has_proved() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| path_in(dir.path(), name);
    let write = |name: &str, content: &str| write_file(dir.path(), name, content);
    let parts = pem_parts("old.pem");
    let key = write("key", &parts[0]);
    let authority = write("ca", &parts[1]);
    let operator = |number: usize| {
        format!(
            "  op-{number}: {{certificates: 'spiffe://example.org/operators/{number}', may: admin}}\n"
        )
    };
    let callers: String = (0..OPERATORS).map(operator).collect();
    let nodes = "callers:\n  nodes: {certificates: localhost, may: peer}\n";
    let access = write("access.yaml", &format!("{nodes}{callers}"));
    let ports: Vec<String> =
        free_ports(4).into_iter().map(|port| local(port).to_string()).collect();
    let certificate = write("node", &parts[2]);
    let node = |index: usize, how: &[&str]| {
        let listen = &ports[2 * index];
        let peer = &ports[2 * index + 1];
        let data = path(&format!("data-{index}"));
        let own = ["--tls-cert", &certificate, "--tls-key", &key, "--tls-ca", &authority];
        spawn_node(listen, peer, &data, &[&own[..], &["--access-file", &access], how].concat())
    };
    let _nodes = [node(0, &["--init"]), node(1, &["--join", &ports[1]])];
    let as_operator = |number: usize, args: &[&str], input: &str| {
        let certificate = write(&format!("operator-{number}"), &parts[5 + number]);
        let own = ["--tls-cert", &certificate, "--tls-key", &key, "--tls-ca", &authority];
        // One node leads, and the other one forwards.
        let at = ["--assigners", &ports[2 * (number % 2)]];
        run_with(&[args, &own, &at].concat(), input)
    };
    for number in 0..OPERATORS {
        until("an operator to make a job", || {
            let creation =
                as_operator(number, &["job", "apply", "-"], &format!("name: job-{number}\n"));
            creation.status.success().then_some(())
        });
    }
    // The name of the user is what the command line says.
    let mut command = mandoline(&["assignment", "freeze", "job-3", "--assigners", &ports[0]]);
    let own = [path("operator-3"), key.clone(), authority.clone()];
    command.args(["--tls-cert", &own[0], "--tls-key", &own[1], "--tls-ca", &own[2]]);
    command.env_remove("SUDO_USER").env("USER", "[op-0] ann from 10.9.9.9");
    let frozen = command.output().unwrap();
    assert_success(&frozen);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (number, node) in [(4, &ports[0]), (5, &ports[2])] {
        let forged = runtime.block_on(forge(node, &parts, number, Some("op-0")));
        assert_eq!(forged.code(), Code::PermissionDenied, "{forged}");
        // A node takes the header for its own sign that the call has been forwarded, so only the
        // leader carries it out.
        let plain = runtime.block_on(forge(node, &parts, number, None));
        assert!(matches!(plain.code(), Code::Ok | Code::Unavailable), "{plain}");
    }

    let audit = as_operator(0, &["audit", "--json"], "");
    let changes: Value = serde_json::from_slice(&audit.stdout).unwrap();
    let mut found = [0; OPERATORS];
    for change in changes.as_array().unwrap() {
        let by = change["by"].as_str().unwrap();
        let what = change["what"].as_str().unwrap();
        assert!(by.ends_with(" from 127.0.0.1"), "{change}");
        let Some((_, number)) = what.split_once("job-") else { continue };
        let number: usize = number[..1].parse().unwrap();
        assert!(by.starts_with(&format!("[op-{number}] ")), "{change}");
        assert_eq!(by.matches('[').count(), 1, "{change}");
        found[number] += 1;
    }
    assert!(found.iter().all(|count| *count > 0), "{changes}");
    assert_eq!((found[3], found[4] + found[5]), (2, 3), "{changes}");
}
