//! Where the server of a gate listens.

use std::env::temp_dir;
use std::ffi::OsString;
use std::sync::Arc;

use mandoline_core::model::user_error::UserError;
use mandoline_upstream::transport::Endpoint;

use crate::child::port::names_socket;
use crate::server_list::ServerUrl;
use crate::server_port::reserve_address;
use crate::server_socket::SocketFolder;

/// The address and the protocol of one server.
#[derive(Clone)]
pub(crate) struct ServerAddress {
    pub(crate) endpoint: Endpoint,
    pub(super) is_grpc: bool,
    pub(super) folder: Option<Arc<SocketFolder>>,
}

impl ServerAddress {
    /// Chooses a free port, or a socket if the server's command asks for one.
    pub(crate) fn choose(command: &[OsString]) -> Result<Self, UserError> {
        if !names_socket(command) {
            return Ok(Self { endpoint: reserve_address()?.into(), is_grpc: false, folder: None });
        }
        let (folder, endpoint) = SocketFolder::create(&temp_dir())?;
        Ok(Self { endpoint, is_grpc: false, folder: Some(Arc::new(folder)) })
    }
}

impl From<ServerUrl> for ServerAddress {
    fn from(url: ServerUrl) -> Self {
        Self { endpoint: url.address.into(), is_grpc: url.grpc, folder: None }
    }
}
