//! The Kubernetes service that an agent follows, and where its API server is.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;

use crate::kubernetes::endpoint_slice::address_of;

/// The service whose pods become tasks.
pub(crate) struct KubernetesService {
    pub(crate) name: ServiceName,
    /// The name of the service's port, if it has several.
    pub(crate) port: Option<String>,
    /// The folder with the token and the CA certificate for the API server.
    pub(crate) account: PathBuf,
}

/// The name of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceName {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl FromStr for ServiceName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_label = |name: &str| {
            let is_plain =
                |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            (1..=63).contains(&name.len()) && name.bytes().all(is_plain)
        };
        match text.split_once('/') {
            Some((namespace, name)) if is_label(namespace) && is_label(name) => {
                Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
            }
            _ => Err(format!("{text:?} is no service: give NAMESPACE/SERVICE, such as default/kv")),
        }
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Returns the address of the API server, from the variables that Kubernetes sets in each pod.
pub(crate) fn api_server() -> Result<Address, UserError> {
    let variable = |name: &str| {
        std::env::var(name).map_err(|_| {
            UserError::new(format!("--endpoint-slices needs a Kubernetes API server, but {name} is not set"))
                .try_this("run the agent in the cluster, or set KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT")
        })
    };
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    address_of(&host, port).map_err(|error| {
        UserError::new("KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT name no server")
            .because(error)
    })
}
