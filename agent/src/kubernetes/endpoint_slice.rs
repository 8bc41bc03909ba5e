//! An EndpointSlice, as the API server writes it, and the pods in it.

use mandoline_cli_support::server_defaults::Label;
use mandoline_core::model::task::Address;
use serde::Deserialize;

use crate::server_entry::{ServerEntry, name_from_address};

/// Some of the endpoints of a service. Go writes an empty list as null.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EndpointSlice {
    pub(crate) metadata: SliceMetadata,
    /// IPv4, IPv6 or FQDN.
    address_type: String,
    endpoints: Option<Vec<Endpoint>>,
    ports: Option<Vec<Port>>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct SliceMetadata {
    pub(crate) name: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    addresses: Option<Vec<String>>,
    #[serde(default)]
    conditions: Conditions,
    target_ref: Option<TargetRef>,
    zone: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Clone, Debug, Deserialize)]
struct TargetRef {
    name: Option<String>,
    uid: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
struct Port {
    name: Option<String>,
    port: Option<u16>,
    protocol: Option<String>,
}

/// A pod of the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pod {
    pub(crate) entry: ServerEntry,
    /// The type of its address. A service with two has each pod twice.
    pub(crate) address_type: String,
    pub(crate) phase: PodPhase,
}

/// An endpoint that cannot be a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnusablePod {
    pub(crate) name: Option<String>,
    pub(crate) why: String,
}

/// What a pod can do. The better one counts if a pod is in two slices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PodPhase {
    /// Kubernetes has told it to stop, and its readiness probe fails.
    Terminating,
    /// Kubernetes has told it to stop, but it still serves.
    Leaving,
    /// Its readiness probe fails.
    Unready,
    Ready,
}

impl EndpointSlice {
    /// Returns the pods at the port of this name. Without a name, the slice must have a single
    /// port.
    pub(crate) fn pods(&self, port: Option<&str>) -> Vec<Result<Pod, UnusablePod>> {
        let read = |endpoint: &Endpoint| {
            let name = endpoint.target_ref.as_ref().and_then(|target| target.name.clone());
            let pod = self.port(port).and_then(|port| self.pod(endpoint, port));
            pod.map_err(|why| UnusablePod { name, why })
        };
        self.endpoints.iter().flatten().map(read).collect()
    }

    fn port(&self, wanted: Option<&str>) -> Result<u16, String> {
        let is_tcp = |port: &&Port| port.protocol.as_ref().is_none_or(|protocol| protocol == "TCP");
        let name = |port: &Port| port.name.clone().unwrap_or_default();
        let ports: Vec<&Port> = self.ports.iter().flatten().filter(is_tcp).collect();
        let fits = |port: &&&Port| wanted.is_none_or(|wanted| name(port) == wanted);
        if let [Port { port: Some(port), .. }] = ports.iter().filter(fits).collect::<Vec<_>>()[..] {
            return Ok(*port);
        }
        let names = ports.iter().map(|port| name(port)).collect::<Vec<_>>().join(", ");
        Err(match wanted {
            _ if ports.is_empty() => "it has no TCP port".to_owned(),
            Some(wanted) => {
                format!("it has no port {wanted:?}\n  try: --port with one of these: {names}")
            }
            None => format!("it has several ports\n  try: --port with one of these: {names}"),
        })
    }

    fn pod(&self, endpoint: &Endpoint, port: u16) -> Result<Pod, String> {
        let target = endpoint.target_ref.as_ref();
        let name = target.and_then(|target| target.name.as_deref());
        let shown = name.unwrap_or("without a name");
        let Some(host) = endpoint.addresses.iter().flatten().next() else {
            return Err(format!("pod {shown} has no address, so it is no task yet"));
        };
        let address = address_of(host, port).map_err(|error| format!("pod {shown}: {error}"))?;
        let name = name.map_or_else(|| name_from_address(&address), str::parse);
        let entry = ServerEntry {
            name: name.map_err(|error| format!("pod {shown} cannot be a task: {error}"))?,
            address,
            labels: Vec::from_iter(
                endpoint
                    .zone
                    .clone()
                    .filter(|zone| !zone.is_empty())
                    .map(|value| Label { key: "zone".to_owned(), value }),
            ),
            process: target.and_then(|target| target.uid.clone()),
        };
        let phase = match endpoint.conditions {
            Conditions { terminating: Some(true), serving: Some(true), .. } => PodPhase::Leaving,
            Conditions { terminating: Some(true), .. } => PodPhase::Terminating,
            Conditions { ready: Some(false), .. } => PodPhase::Unready,
            _ => PodPhase::Ready,
        };
        Ok(Pod { entry, address_type: self.address_type.clone(), phase })
    }
}

/// Returns the address of a host and a port. An IPv6 address gets brackets.
pub(crate) fn address_of(host: &str, port: impl std::fmt::Display) -> Result<Address, String> {
    let address =
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    address.parse().map_err(|error| format!("{error}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pods(endpoint: &Value, ports: &Value, port: Option<&str>) -> Vec<Result<Pod, UnusablePod>> {
        let slice = json!({
            "metadata": {"name": "kv-x"}, "addressType": "IPv4", "endpoints": [endpoint], "ports": ports,
        });
        serde_json::from_value::<EndpointSlice>(slice).unwrap().pods(port)
    }

    #[test]
    fn an_endpoint_is_named_after_its_pod() {
        let pod = json!({
            "addresses": ["10.0.0.7"], "conditions": {}, "zone": "a",
            "targetRef": {"kind": "Pod", "name": "kv-0", "uid": "u"},
        });
        let port = json!([{"name": "", "port": 9000, "protocol": "TCP"}]);
        let found = pods(&pod, &port, None).remove(0).unwrap();
        assert_eq!(found.entry.to_string(), "kv-0=10.0.0.7:9000");
        assert_eq!(found.entry.labels, ["zone=a".parse().unwrap()]);
        assert_eq!((found.entry.process.as_deref(), found.phase), (Some("u"), PodPhase::Ready));
        let bare = pods(&json!({"addresses": ["fd00::7"]}), &port, None).remove(0).unwrap();
        assert_eq!(bare.entry.to_string(), "v6-fd00--7-9000=[fd00::7]:9000");
    }

    #[test]
    fn an_endpoint_that_cannot_be_a_task_says_why() {
        let pod = |addresses: Value, name: &str| json!({"addresses": addresses, "targetRef": {"name": name}});
        let one =
            json!([{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]);
        let two = json!([{"name": "http", "port": 80}, {"name": "admin", "port": 81}]);
        let good = pod(json!(["10.0.0.7"]), "kv-0");
        assert!(pods(&good, &one, None)[0].is_ok());
        assert!(pods(&good, &two, Some("admin"))[0].is_ok());
        for (pod, ports, port, expected_error) in [
            (&pod(json!([]), "kv-0"), &one, None, "pod kv-0 has no address"),
            (&pod(Value::Null, "kv-0"), &one, None, "pod kv-0 has no address"),
            (&pod(json!(["a b"]), "kv-0"), &one, None, "pod kv-0: \"a b:80\" is no address"),
            (
                &pod(json!(["a"]), &"x".repeat(64)),
                &one,
                None,
                "cannot be a task: the name is 64 bytes",
            ),
            (
                &good,
                &two,
                None,
                "it has several ports\n  try: --port with one of these: http, admin",
            ),
            (
                &good,
                &two,
                Some("grpc"),
                "it has no port \"grpc\"\n  try: --port with one of these: http, admin",
            ),
            (&good, &Value::Null, None, "it has no TCP port"),
        ] {
            let error = pods(pod, ports, port).remove(0).unwrap_err().why;
            assert!(error.contains(expected_error), "{error}");
        }
    }
}
