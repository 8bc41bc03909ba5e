//! Connects to the cluster with a token and certificates from Python.

use std::path::PathBuf;

use mandoline::Connector;
use pyo3::exceptions::PyTypeError;
use pyo3::{Borrowed, FromPyObject, PyAny, PyErr, PyResult};
use tonic::transport::{Certificate, ClientTlsConfig};

use crate::failure::Failure;

/// An argument: a list of addresses, or a text with commas between them, as in
/// `MANDOLINE_ASSIGNERS`.
pub(crate) struct Addresses(pub(crate) Vec<String>);

impl FromPyObject<'_, '_> for Addresses {
    type Error = PyErr;

    fn extract(given: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(text) = given.extract::<String>() {
            return Ok(Self(text.split(',').map(|address| address.trim().to_owned()).collect()));
        }
        given.extract().map(Self).map_err(|_| {
            PyTypeError::new_err("give addresses as a list, or as a text such as '127.0.0.1:7400'")
        })
    }
}

/// Returns a connector that sends `token`, or the one in `token_file`, and trusts certificates
/// signed by `ca` (PEM).
pub(crate) fn connector(
    token: Option<&str>,
    token_file: Option<PathBuf>,
    ca: Option<&[u8]>,
) -> PyResult<Connector> {
    let mut connector = Connector::default();
    if let Some(ca) = ca {
        let authority = Certificate::from_pem(ca);
        connector = connector.with_tls(ClientTlsConfig::new().ca_certificate(authority));
    }
    if token.is_some() && token_file.is_some() {
        let why = "token and token_file exclude each other: give only one";
        return Err(Failure::Config(why.to_owned()).into());
    }
    if let Some(token) = token {
        connector = connector.with_token(token).map_err(|error| Failure::config(&error))?;
    }
    if let Some(path) = token_file {
        connector = connector.with_token_file(&path).map_err(|error| Failure::config(&error))?;
    }
    Ok(connector)
}
