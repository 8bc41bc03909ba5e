//! Where requests enter a host: the proxy's port, its certificates, and the route of each service.
//!
//! All services share one port. The oldest service decides its number and whether it has HTTPS, so
//! adding a service cannot lock out the clients of another.

use std::collections::HashMap;
use std::num::NonZeroU16;
use std::str::FromStr;

use mandoline_agent::service::{HostSettings, PublicCertificate};
use mandoline_config_values::invalid_text::InvalidText;
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::node_address::{CLIENT_PORT, PEER_PORT};
use mandoline_proxy::config::network::IpNetwork;
use mandoline_proxy::config::pattern::{RouteHostPattern, RoutePathPattern};

use crate::layout::{ADMIN_PORT, READY_PORT};
use crate::service_layout::check_path;
use crate::services::HostedService;

pub(crate) const HTTPS_PORT: u16 = 443;
const HTTP_PORT: u16 = 80;

/// The settings of the proxy that the services make together.
pub(crate) struct Entrance {
    pub(crate) port: u16,
    pub(crate) certificates: Vec<PublicCertificate>,
    /// The networks of the load balancers.
    pub(crate) trusted: Vec<IpNetwork>,
}

/// The conditions of one route. `None` matches all.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RouteMatch {
    pub(crate) host: Option<RouteHostPattern>,
    pub(crate) path: Option<RoutePathPattern>,
}

impl Entrance {
    /// Checks that these services, the oldest first, can share a proxy.
    pub(crate) fn of(services: &[HostedService]) -> Result<Self, UserError> {
        check_routes(services)?;
        let oldest = settings(&services[0]);
        let has_https = oldest.certificate.is_some();
        let default_port = if has_https { HTTPS_PORT } else { HTTP_PORT };
        let port = oldest.port.map_or(default_port, NonZeroU16::get);
        check_port(port, services)?;

        let mut entrance = Self { port, certificates: Vec::new(), trusted: Vec::new() };
        for service in services {
            let HostSettings { port: own_port, certificate, load_balancer, .. } = settings(service);
            let job = service.job();
            let oldest_job = services[0].job();
            if let Some(own_port) = own_port.filter(|own| own.get() != port) {
                return Err(UserError::new(format!(
                    "{job} asks for port {own_port}, but {oldest_job} has port {port}"
                ))
                .because("all services share the proxy's port")
                .try_this(format!("remove each_host.port from the file of {job}")));
            }
            if let Some(certificate) = certificate {
                if !has_https {
                    return Err(UserError::new(format!("{job} has a certificate, but {oldest_job} has none"))
                        .because(format!("all services share port {port}, where the clients of {oldest_job} expect plain HTTP"))
                        .try_this(format!("first give {oldest_job} a certificate, or remove that of {job}")));
                }
                check_path(
                    "each_host.certificate.chain",
                    &certificate.chain,
                    "/etc/tls/chain.pem",
                )?;
                check_path("each_host.certificate.key", &certificate.key, "/etc/tls/key.pem")?;
                add_once(&mut entrance.certificates, certificate);
            }
            for network in parse_all("each_host.load_balancer", &load_balancer)? {
                add_once(&mut entrance.trusted, network);
            }
        }
        Ok(entrance)
    }

    /// Describes the port, such as `port 443 by HTTPS`.
    pub(crate) fn describe(&self) -> String {
        describe_port(self.port, !self.certificates.is_empty())
    }
}

pub(crate) fn describe_port(port: u16, has_https: bool) -> String {
    format!("port {port}{}", if has_https { " by HTTPS" } else { "" })
}

/// Returns a service's routes: each of its host names with each of its paths.
pub(crate) fn routes(service: &HostedService) -> Result<Vec<RouteMatch>, UserError> {
    fn each_or_any<T>(list: Vec<T>) -> Vec<Option<T>> {
        if list.is_empty() { vec![None] } else { list.into_iter().map(Some).collect() }
    }
    let route = service.service.route.clone().unwrap_or_default();
    if route.host.len().max(1) * route.path.len().max(1) > ROUTES_MAX {
        return Err(UserError::new(format!("{} has more than {ROUTES_MAX} routes", service.job()))
            .try_this("use patterns, such as *.example.com and /carts/*"));
    }
    let hosts = each_or_any(parse_all::<RouteHostPattern>("route.host", &route.host)?);
    let paths = each_or_any(parse_all::<RoutePathPattern>("route.path", &route.path)?);

    let mut routes = Vec::new();
    for host in &hosts {
        for path in &paths {
            let is_any = |path: &RoutePathPattern| *path == RoutePathPattern::Below(Box::default());
            let path = path.clone().filter(|path| !is_any(path));
            add_once(&mut routes, RouteMatch { host: host.clone(), path });
        }
    }
    Ok(routes)
}

/// Refuses two services with the same route. Otherwise the more specific route wins.
fn check_routes(services: &[HostedService]) -> Result<(), UserError> {
    let mut jobs = HashMap::new();
    for service in services {
        for route in routes(service)? {
            let Some(other) = jobs.insert(route.clone(), service.job()) else { continue };
            let host = route.host.map_or_else(|| "all hosts".to_owned(), |it| it.to_string());
            let path = route.path.map_or_else(|| "all paths".to_owned(), |it| it.to_string());
            let job = service.job();
            return Err(UserError::new(format!("{other} and {job} would both take the requests for {host} and {path}"))
                .try_this(format!("give {job} a route of its own, such as `route: {{host: {job}.example.com}}` or `route: {{path: /{job}/*}}`")));
        }
    }
    Ok(())
}

fn check_port(port: u16, services: &[HostedService]) -> Result<(), UserError> {
    let tasks = services.iter().flat_map(|service| service.layout.tasks());
    let mut own =
        tasks.flat_map(|task| task.ports()).chain([CLIENT_PORT, PEER_PORT, ADMIN_PORT, READY_PORT]);
    if own.any(|own| own == port) {
        return Err(UserError::new(format!("each_host.port is {port}, which Mandoline needs"))
            .try_this("give another, such as 8080"));
    }
    Ok(())
}

fn settings(service: &HostedService) -> HostSettings {
    service.service.each_host.clone().unwrap_or_default()
}

fn parse_all<T: FromStr<Err = InvalidText>>(
    field: &str,
    texts: &[String],
) -> Result<Vec<T>, UserError> {
    texts.iter().map(|text| text.parse().map_err(|error| UserError::new(error).at(field))).collect()
}

fn add_once<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}

/// Far more than anybody lists by hand.
const ROUTES_MAX: usize = 1_000;
