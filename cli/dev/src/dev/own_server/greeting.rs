//! The text with the addresses of a running service, and with commands to try.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use mandoline::http::key::KeyFrom;
use mandoline_cli_support::server_defaults::default_assigners;
use mandoline_core::model::key_source::KeySource;

use crate::dev::control_plane::ControlPlane;
use crate::dev::own_server::options::{Launch, OwnServer};
use crate::dev::program_name;

pub(super) fn greeting(
    plane: &ControlPlane,
    server: &OwnServer,
    proxy: Option<SocketAddr>,
    store: Option<&str>,
    took: Duration,
) -> String {
    let assignment = plane.newest.get();
    let tasks = assignment.iter().flat_map(|it| it.tasks.values());
    let addresses: BTreeMap<_, _> =
        tasks.map(|it| (&it.info.name, it.info.address.as_str())).collect();
    let addresses: Vec<&str> = addresses.into_values().collect();
    let servers = addresses.len();
    let assigner = &plane.client.addresses[0];
    // The user's variable may name a real cluster, whose task a pasted command must not drain.
    let is_default =
        default_assigners().contains(assigner) && std::env::var_os("MANDOLINE_ASSIGNERS").is_none();
    let option = if is_default { String::new() } else { format!(" --assigners {assigner}") };
    let job = &plane.job;
    let program = program_name();

    let (proxy_line, request) = match proxy.zip(server.route.as_ref()) {
        Some((proxy, route)) => {
            (format!("  proxy          http://{proxy}\n"), sample_request(&route.key, proxy))
        }
        None => {
            let first = addresses.first().unwrap_or(&"SERVER");
            (String::new(), format!("http://{first}/PATH    # or give --key, for a proxy"))
        }
    };
    let (servers_line, deploy) = match server.launch {
        Launch::Gated { .. } => {
            (String::new(), format!("{program} reload {}", addresses.join(" ")))
        }
        Launch::Linked { .. } => (
            format!("  servers        http://{}\n", addresses.join(" http://")),
            "kill PROCESS    # one at a time; it drains and starts again".to_owned(),
        ),
    };
    // A user who has forgotten `--hook` would otherwise learn it from the first crash.
    let store_line = match store {
        Some(name) => format!("  store          {name}\n"),
        None => "  state          not saved by Mandoline: see docs/keep-state.md\n".to_owned(),
    };
    let seconds = took.as_secs_f64();
    format!(
        "mandoline dev is ready after {seconds:.1} s: job {job} on {servers} of your servers\n\
         {proxy_line}{servers_line}{store_line}\
         \x20 web page       http://{assigner}/ui/\n\
         try:\n\
         \x20 a request      curl {request}\n\
         \x20 its server     {program} explain {job} ann{option}\n\
         \x20 a drain        {program} task drain server-1 --wait{option}\n\
         \x20 and back       {program} task undrain server-1{option}\n\
         \x20 a new version  {deploy}\n\
         Press Ctrl-C to stop.\n"
    )
}

/// Returns the arguments of curl for a request with the key `ann`.
fn sample_request(key: &KeyFrom, proxy: SocketAddr) -> String {
    match key.to_string().parse() {
        Ok(KeySource::Path(index)) => format!("http://{proxy}{}/ann", "/PATH".repeat(index.into())),
        Ok(KeySource::Query(name)) => format!("'http://{proxy}/?{name}=ann'"),
        Ok(KeySource::Header(name)) => format!("-H '{name}: ann' http://{proxy}/"),
        Ok(KeySource::Cookie(name)) => format!("-b '{name}=ann' http://{proxy}/"),
        Ok(KeySource::Host) => format!("-H 'host: ann' http://{proxy}/"),
        Err(_) => format!("http://{proxy}/    # with ann as {key}"),
    }
}
