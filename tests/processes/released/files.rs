//! Configuration files that a released version accepted are still accepted, even those with a
//! mistake.

use std::net::TcpListener;

use mandoline_tests::command::{mandoline, run, run_with, text};
use mandoline_tests::paths::path_in;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;

use super::{VERSIONS, copy_config, fill_placeholders, read_released, released};

/// Returns the parts between lines of `---`, in the files that all versions have by this name.
fn documents(name: &str) -> Vec<String> {
    let files = VERSIONS.map(|(_, folder)| read_released(&format!("{folder}/config/{name}")));
    files.iter().flat_map(|file| file.split("\n---\n")).map(str::to_owned).collect()
}

/// Starts a server that accepts connections and stays silent. Returns its address, too.
fn silent() -> (TcpListener, String) {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap().to_string();
    (server, address)
}

#[test]
fn specs_of_jobs_are_accepted() {
    for spec in documents("jobs.yaml") {
        let output = run_with(&["job", "validate", "-"], &spec);
        assert!(output.status.success(), "{spec}\n{}", text(&output.stderr));
    }
}

#[test]
fn proxies_start_with_their_files() {
    let (_server, server) = silent();
    let folder = tempfile::tempdir().unwrap();
    copy_config(folder.path());
    let placeholders =
        [("SERVER", server.clone()), ("FOLDER", folder.path().display().to_string())];
    // All of them start at the same time, since each waits some time for an assigner.
    let started = documents("proxies.yaml").into_iter().enumerate().map(|(index, config)| {
        let file = format!("{index}.yaml");
        std::fs::write(folder.path().join(&file), fill_placeholders(&config, &placeholders))
            .unwrap();
        let mut command = mandoline(&["proxy", "--config", &file]);
        // Files without an assigner would otherwise use any process at the default address.
        command.env("MANDOLINE_ASSIGNERS", &server).current_dir(folder.path());
        Process::spawn(command)
    });
    for mut proxy in started.collect::<Vec<_>>() {
        proxy.line("proxy: requests for ");
    }
}

#[test]
fn a_distributor_starts_with_its_file() {
    let (_server, server) = silent();
    let folder = tempfile::tempdir().unwrap();
    let config = fill_placeholders(
        &read_released("45b1b9f7/config/distributor.yaml"),
        &[("SERVER", server)],
    );
    let file = folder.path().join("distributor.yaml");
    std::fs::write(&file, config).unwrap();
    Process::start(&["distributor", "--config", file.to_str().unwrap()])
        .line("distributor: serving ");
}

#[test]
fn an_assigner_and_an_agent_start_with_their_files() {
    // Operators of the later versions have a token of their own.
    start_an_assigner_and_an_agent(".", ".", "token");
    start_an_assigner_and_an_agent("8fcb333", ".", "operators");
    start_an_assigner_and_an_agent("45b1b9f7", "a80eeecd", "operators");
}

fn start_an_assigner_and_an_agent(assigner_version: &str, agent_version: &str, operators: &str) {
    let folder = tempfile::tempdir().unwrap();
    copy_config(folder.path());
    for name in ["token", "operators"] {
        let token = format!("{name}-that-is-long-enough\n");
        std::fs::write(folder.path().join(name), token).unwrap();
    }
    let [client, peer] = free_ports(2)[..] else { unreachable!("two were asked for") };
    let servers = [silent(), silent(), silent()];
    let placeholders = [
        ("CLIENT", local(client).to_string()),
        ("PEER", local(peer).to_string()),
        ("PORT", peer.to_string()),
        ("FOLDER", folder.path().display().to_string()),
        ("SERVER", servers[0].1.clone()),
        ("OTHER", servers[1].1.clone()),
        ("THIRD", servers[2].1.clone()),
    ];
    for (version, name) in [(assigner_version, "assigner.yaml"), (agent_version, "tasks.txt")] {
        let file =
            fill_placeholders(&read_released(&format!("{version}/config/{name}")), &placeholders);
        std::fs::write(folder.path().join(name), file).unwrap();
    }
    let path = |name: &str| path_in(folder.path(), name);
    let config = path("assigner.yaml");
    let list = path("tasks.txt");
    let mut assigner = Process::start(&["assigner", "--config", &config]);
    assigner.line("assigner: callers at ");
    let address = local(client).to_string();
    let authority = path("authority.pem");
    let token = path("token");
    let operators = path(operators);
    let to = ["--assigners", &address, "--tls-ca", &authority, "--token-file"];
    let job = released("config/kv.yaml").display().to_string();
    let apply = [&["job", "apply", &job][..], &to, &[&operators]].concat();
    until("the assigner to make a job", || run(&apply).status.success().then_some(()));
    let mut agent = Process::start(
        &[&["agent", "--job", "kv", "--file", &list, "--health", "tcp"][..], &to, &[&token]]
            .concat(),
    );
    for task in ["kv-0", "kv-1", "kv-2"] {
        agent.event("Task is registered", &[("task", task)]);
    }
}
