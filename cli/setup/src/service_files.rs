//! The text of each file that a host gets for one service.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use mandoline_agent::state_policy::{ServerKind, StoreUse};
use mandoline_cli_support::job_text;
use mandoline_core::owner::store::{MEMORY_ONLY, URL_VARIABLE};
use mandoline_distributor::node_address::CLIENT_PORT;

use crate::layout::{CA_FILE, REVOKED_FILE, drop_in};
use crate::roster::{Host, Roster};
use crate::service_layout::TaskUnit;
use crate::services::HostedService;
use crate::store_url;

/// With this before its address, a linked program's library takes requests by mutual TLS.
pub(crate) const TLS_SCHEME: &str = "tls://";
/// The program itself then listens here.
const LOOPBACK: Ipv4Addr = Ipv4Addr::LOCALHOST;

/// Returns the texts, each after its path.
pub(crate) fn service_files(
    roster: &Roster,
    host: &Host,
    hosted: &HostedService,
) -> Vec<(String, String)> {
    let layout = &hosted.layout;
    let mut texts = vec![
        (layout.credentials_file(), host.credentials_of(layout).to_owned()),
        (layout.service_file(), hosted.record.text.clone()),
        (layout.job_file(), job_text::yaml(Some(&(&hosted.service.job).into()))),
    ];
    texts.extend(
        hosted.store_url.iter().map(|url| (layout.store_file(), store_url::file_text(url))),
    );
    for task in layout.tasks() {
        texts.push((drop_in(&task.unit), unit(hosted, &task)));
        texts.push((task.options_file.clone(), options(roster, hosted, host.address, &task)));
    }
    texts
}

/// Returns the lines of a drop-in by which a unit runs as this user.
pub(crate) fn run_as(user: &str) -> String {
    // The empty value drops the package's folder, and its mode too.
    let folder = format!("StateDirectory=\nStateDirectory={user}\nStateDirectoryMode=0700");
    format!("[Service]\nUser={user}\n{folder}\n")
}

/// Returns the variables of a gate or a linked program.
fn options(roster: &Roster, hosted: &HostedService, host: IpAddr, task: &TaskUnit) -> String {
    let layout = &hosted.layout;
    let address = SocketAddr::new(host, task.port);
    let name = |variable| roster.host_name_of(layout).map(|name| format!("{variable}={name}\n"));
    let own = match task.peer_port {
        None => format!(
            "MANDOLINE_SERVICE_FILE={}\nMANDOLINE_GATE={address}\nMANDOLINE_GATE_TLS=mutual\n{}",
            layout.service_file(),
            name("MANDOLINE_GATE_TLS_NAME").unwrap_or_default(),
        ),
        Some(peer_port) => format!(
            "HOST={LOOPBACK}\nPORT={}\nMANDOLINE_JOB={}\nMANDOLINE_LISTEN={TLS_SCHEME}{address}\nMANDOLINE_WATCH_LISTEN={}\n{}",
            task.port,
            layout.job,
            SocketAddr::new(host, peer_port),
            name("MANDOLINE_TLS_NAME").unwrap_or_default(),
        ),
    };

    let is_in_memory = matches!(hosted.service.kind, ServerKind::Linked { store: StoreUse::No });
    let store =
        if is_in_memory { format!("{URL_VARIABLE}={MEMORY_ONLY}\n") } else { String::new() };

    let assigner = |host| SocketAddr::new(host, CLIENT_PORT).to_string();
    let assigners = roster.assigners().into_iter().map(assigner).collect::<Vec<_>>().join(",");
    let credentials = layout.credentials_file();
    format!(
        "\
{own}{store}MANDOLINE_ASSIGNERS={assigners}
MANDOLINE_TLS_CA={CA_FILE}
MANDOLINE_TLS_CERT={credentials}
MANDOLINE_TLS_KEY={credentials}
MANDOLINE_TLS_CRL={REVOKED_FILE}
"
    )
}

fn unit(hosted: &HostedService, task: &TaskUnit) -> String {
    let layout = &hosted.layout;
    let user = run_as(&layout.user());
    let directory = layout.directory.to_string_lossy().replace('%', "%%");
    let store =
        hosted.store_url.as_ref().map(|_| format!("EnvironmentFile={}\n", layout.store_file()));
    let store = store.unwrap_or_default();
    let variables = layout.variables_file();
    // A gate reads the command from the service file.
    let (readers, start) = match layout.is_linked {
        true => ("the server", start_lines(hosted, (LOOPBACK, task.port).into())),
        false => ("the server and its gate", String::new()),
    };
    format!(
        "\
{user}WorkingDirectory={directory}
{store}# Your own variables, for {readers}.
EnvironmentFile=-{variables}
{start}"
    )
}

/// Returns the lines that start a linked program. systemd takes no relative path for a program, so
/// a shell finds that. It gets the words as arguments, and so expands nothing in them.
fn start_lines(hosted: &HostedService, address: SocketAddr) -> String {
    let address = address.to_string().parse().expect("its port is not 0");
    let command = hosted.service.command_at(&address);
    let words: Vec<String> = command.iter().map(|word| quote(&word.to_string_lossy())).collect();
    format!("ExecStart=\nExecStart=/bin/sh -c 'exec \"$$@\"' sh {}\n", words.join(" "))
}

/// Quotes a word of a command line, by systemd.service(5) and systemd.syntax(7).
fn quote(word: &str) -> String {
    let escape = |character: char| match character {
        '%' | '$' => format!("{character}{character}"),
        '"' | '\\' => format!("\\{character}"),
        _ if character.is_ascii_control() => format!("\\x{:02x}", u32::from(character)),
        _ => character.to_string(),
    };
    format!("\"{}\"", word.chars().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_expands_nothing_in_a_word() {
        assert_eq!(quote("5%i of $HOME \"a\\b\"\n;"), r#""5%%i of $$HOME \"a\\b\"\x0a;""#);
    }
}
