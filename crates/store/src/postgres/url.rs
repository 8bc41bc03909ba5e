//! Reads a URL as libpq does.
//!
//! The driver parses each part. But it knows only some of libpq's options, and adds an option such
//! as `port` to the URL's own where libpq replaces that. So this module sorts the options first.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::net::IpAddr;
use std::num::NonZeroU16;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode, TargetSessionAttrs};

use crate::postgres::tls::{Authorities, ClientCertificate, TlsSettings};

/// One connection has the saves, and the other one the claims and the rest. So twenty tasks leave
/// more than half of PostgreSQL's default 100 connections free, even while it stalls.
const DEFAULT_CONNECTION_LIMIT: usize = 2;

/// What a URL asks for.
pub(super) struct UrlSettings {
    /// One for each host, in the URL's order. There is at least one.
    pub(super) hosts: Vec<Config>,
    pub(super) tls: TlsSettings,
    pub(super) connection_limit: usize,
    /// Whether the URL names a host to fail over to, and does not accept the loss of its lag.
    pub(super) needs_synchronous_standby: bool,
}

/// The options after the `?`, with their values still percent-encoded. The last of a name counts.
struct Options<'a>(BTreeMap<&'a str, &'a str>);

/// The parts of a URL, without their separators.
struct UrlParts<'a> {
    /// `USER:PASSWORD@`, or nothing.
    credentials: &'a str,
    hosts: &'a str,
    database: &'a str,
    query: &'a str,
}

pub(super) fn parse(url: &str) -> Result<UrlSettings, String> {
    let parts = UrlParts::split(url);
    // The rest of a password with an `@` is read as a host or an option, and no error may quote it.
    if parts.hosts.contains('@') || parts.database.contains('@') {
        return Err(STRAY_AT.to_owned());
    }
    parse_parts(&parts)
        .map_err(|why| if parts.query.contains('@') { STRAY_AT.to_owned() } else { why })
}

const STRAY_AT: &str =
    "it has an @ in the wrong place; write %40 for all but the one before the host";

fn parse_parts(parts: &UrlParts<'_>) -> Result<UrlSettings, String> {
    let mut options = Options::parse(parts.query)?;
    let addresses = addresses(parts.hosts, &mut options)?;
    let tls = TlsSettings::new(
        options.take_sslmode().as_deref(),
        options.take("sslrootcert").map(Authorities::named),
        options.take_client_certificate()?,
        addresses.iter().all(HostAddress::is_local),
    )?;
    let connection_limit = match options.take("connection_limit").map(|it| it.parse::<NonZeroU16>())
    {
        None => DEFAULT_CONNECTION_LIMIT,
        Some(Ok(limit)) => limit.get().into(),
        Some(Err(_)) => return Err("give a number from 1 as connection_limit".to_owned()),
    };

    let needs_synchronous_standby = match options.take("standby").as_deref() {
        None => addresses.len() > 1,
        Some("async") => false,
        Some(_) => return Err("its option standby can only be async".to_owned()),
    };

    let name = options.take("fallback_application_name").unwrap_or_else(|| "mandoline".to_owned());
    let UrlParts { credentials, database, .. } = parts;
    let mut shared =
        by_driver(&format!("postgres://{credentials}/{database}?{}", options.rest()?))?;
    // A replica would refuse each write, and its reads may be old.
    shared.ssl_mode(tls.mode).target_session_attrs(TargetSessionAttrs::ReadWrite);
    if shared.get_application_name().is_none() {
        shared.application_name(name);
    }
    let hosts = addresses.iter().map(|address| address.add_to(shared.clone())).collect();
    Ok(UrlSettings { hosts, tls, connection_limit, needs_synchronous_standby })
}

impl<'a> UrlParts<'a> {
    fn split(url: &'a str) -> Self {
        let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
        // A password may have a `/` or a `?`. After both, an `@` belongs to an option.
        let is_in_query =
            |at: usize| rest[..at].split_once('/').is_some_and(|it| it.1.contains('?'));
        let hosts_at = rest.find('@').filter(|at| !is_in_query(*at)).map_or(0, |at| at + 1);
        let (credentials, rest) = rest.split_at(hosts_at);
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (hosts, database) = rest.split_once('/').unwrap_or((rest, ""));
        Self { credentials, hosts, database, query }
    }
}

impl<'a> Options<'a> {
    fn parse(query: &'a str) -> Result<Self, String> {
        let pairs = query.split('&').filter(|it| !it.is_empty()).map(|it| it.split_once('='));
        let options = pairs.collect::<Option<_>>();
        options.map(Self).ok_or_else(|| "an option has no value; write it as NAME=VALUE".to_owned())
    }

    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).map(|value| percent_decode_str(value).decode_utf8_lossy().into_owned())
    }

    fn take_sslmode(&mut self) -> Option<String> {
        // libpq takes this form for the sake of JDBC's URLs.
        let requires = self.0.get("ssl") == Some(&"true") && self.take("ssl").is_some();
        self.take("sslmode").or_else(|| requires.then(|| "require".to_owned()))
    }

    fn take_client_certificate(&mut self) -> Result<Option<ClientCertificate>, String> {
        match (self.take("sslcert"), self.take("sslkey")) {
            (Some(chain), Some(key)) => {
                Ok(Some(ClientCertificate { chain: chain.into(), key: key.into() }))
            }
            (None, None) => Ok(None),
            _ => Err("give both sslcert and sslkey, or neither".to_owned()),
        }
    }

    /// Returns the remaining options as a query for the driver.
    fn rest(self) -> Result<String, String> {
        let mut query = Vec::new();
        for (name, value) in self.0 {
            match (name, value) {
                // These ask for what the store does anyway, or for something without effect on it.
                ("client_encoding" | "target_session_attrs" | "sslcompression", _)
                | ("gssencmode", "disable" | "prefer")
                | ("sslsni", "1")
                | ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2") => {}
                ("keepalives_count", _) => query.push(format!("keepalives_retries={value}")),
                // The driver takes the first `@` of a URL for the end of the credentials.
                _ if DRIVER_OPTIONS.contains(&name) => {
                    query.push(format!("{name}={}", value.replace('@', "%40")));
                }
                _ => {
                    return Err(format!(
                        "the store does not support its option `{name}`; remove that"
                    ));
                }
            }
        }
        Ok(query.join("&"))
    }
}

const DRIVER_OPTIONS: [&str; 14] = [
    "application_name",
    "channel_binding",
    "connect_timeout",
    "dbname",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "load_balance_hosts",
    "options",
    "password",
    "sslnegotiation",
    "tcp_user_timeout",
    "user",
];

/// One server of a URL. With an `ip`, the `host` is only the name for its certificate.
struct HostAddress {
    host: Host,
    ip: Option<IpAddr>,
    port: u16,
}

/// Returns the servers of a URL, whose options replace its own hosts and ports.
fn addresses(url_hosts: &str, options: &mut Options<'_>) -> Result<Vec<HostAddress>, String> {
    let in_url = by_driver(&format!("postgres://{url_hosts}"))?;
    let mut given = Vec::new();
    for name in ["host", "hostaddr", "port"] {
        let values = options.0.remove(name).into_iter().flat_map(|list| list.split(','));
        given.extend(values.map(|value| format!("{name}={value}")));
    }
    let given = by_driver(&format!("postgres://?{}", given.join("&")))?;

    let ips = given.get_hostaddrs();
    let ports = if given.get_ports().is_empty() { &in_url } else { &given }.get_ports();
    let mut hosts =
        if given.get_hosts().is_empty() { &in_url } else { &given }.get_hosts().to_vec();
    if hosts.is_empty() {
        hosts.extend(ips.iter().map(|ip| Host::Tcp(ip.to_string())));
    }
    if hosts.is_empty() {
        return Err("it names no host; for a Unix socket, add ?host=FOLDER".to_owned());
    }
    if ![0, hosts.len()].contains(&ips.len()) || ![0, 1, hosts.len()].contains(&ports.len()) {
        return Err("give as many values of hostaddr and port as there are hosts".to_owned());
    }

    let address = |(index, host)| HostAddress {
        host,
        ip: ips.get(index).copied(),
        port: ports.get(index).or_else(|| ports.first()).copied().unwrap_or(DEFAULT_PORT),
    };
    Ok(hosts.into_iter().enumerate().map(address).collect())
}

const DEFAULT_PORT: u16 = 5432;

impl HostAddress {
    /// Returns true if the server is on loopback or at a Unix socket.
    fn is_local(&self) -> bool {
        match (&self.host, self.ip) {
            (_, Some(ip)) => ip.is_loopback(),
            (Host::Tcp(name), None) => {
                name == "localhost" || name.parse().is_ok_and(|it: IpAddr| it.is_loopback())
            }
            (Host::Unix(_), None) => true,
        }
    }

    fn add_to(&self, mut config: Config) -> Config {
        match (&self.host, self.ip) {
            // PostgreSQL has no TLS at a Unix socket, so libpq ignores `sslmode` there.
            (Host::Unix(folder), None) => config.host_path(folder).ssl_mode(SslMode::Disable),
            (Host::Unix(_), Some(ip)) => config.host(ip.to_string()),
            (Host::Tcp(name), None) => config.host(name),
            (Host::Tcp(name), Some(ip)) => config.host(name).hostaddr(ip),
        };
        config.port(self.port);
        config
    }
}

fn by_driver(url: &str) -> Result<Config, String> {
    url.parse().map_err(|error: tokio_postgres::Error| {
        error.source().map_or_else(|| error.to_string(), ToString::to_string)
    })
}
