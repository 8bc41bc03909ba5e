//! The gate: callers reach the server through the agent, which holds the lease.
//!
//! So a server of any language can own keys exclusively. `admission` lets a request in, `forward`
//! sends it to the server, and `answer` lets the answer out while the key is owned. `release` takes
//! keys out of the server's memory.

mod key_table;
mod hook;
pub(crate) mod options;
mod registration;
mod release;
mod admission;
mod upload;
mod answer;
mod forward;
mod listen;

use std::net::TcpListener;
use std::sync::Arc;

use mandoline::Slicelet;
use mandoline::slicelet::{Builder, StartError};
use mandoline_core::task::Address;
use mandoline_core::user_error::UserError;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::gate::admission::AdmissionRules;
use crate::gate::forward::ServerClient;
use crate::gate::hook::Hook;
use crate::gate::key_table::{KeyTable, UnloadReason};
use crate::gate::listen::GatePort;
use crate::gate::options::GateArgs;
use crate::gate::registration::{CurrentRegistration, LAST_RELEASE, Registration};
use crate::gate::release::LoadedKeys;

/// The gate of one server. Clones share it.
#[derive(Clone)]
pub(crate) struct Gate(Arc<GatePort>);

impl Gate {
    /// Makes a gate that admits nothing yet.
    pub(crate) fn new(args: &GateArgs, server: &Address, is_http2: bool) -> Self {
        let registration = CurrentRegistration::default();
        let keys = args.hook.clone().map(|path| {
            let hook = Hook::new(path, server.clone(), is_http2);
            let table = KeyTable::new(args.max_keys.get());
            Arc::new(LoadedKeys::new(hook, table, args.idle_after.0, registration.clone()))
        });
        let key = args.key.clone().expect("clap requires --key with --gate");
        let rules = AdmissionRules { key, registration, keys };
        Self(Arc::new(GatePort { rules, server: ServerClient::new(server, is_http2) }))
    }

    /// Serves callers and calls the hook, until the port fails.
    pub(crate) async fn run(
        self,
        listener: TcpListener,
        server_ended: CancellationToken,
    ) -> UserError {
        let hook_calls = async {
            match self.keys() {
                Some(keys) => Arc::clone(keys).run(server_ended).await,
                None => std::future::pending().await,
            }
        };
        let failed = UserError::new("the gate cannot accept connections");
        tokio::select! {
            Err(error) = Arc::clone(&self.0).serve(listener) => failed.because(error),
            () = hook_calls => failed,
        }
    }

    /// Calls the hook without keys. A server whose hook does not work must get none.
    pub(crate) async fn try_hook(&self) -> Result<(), String> {
        let Some(keys) = self.keys() else { return Ok(()) };
        keys.hook.call(UnloadReason::Lost, &[]).await
    }

    /// Starts the server's slicelet, and admits requests by it.
    pub(crate) fn register(&self, mut builder: Builder) -> Result<Arc<Slicelet>, StartError> {
        if let Some(keys) = self.keys() {
            let released = Arc::clone(keys);
            let removed = Arc::clone(keys);
            let runtime = Handle::current();
            builder = builder
                // So an outage of the assigners costs the server no state.
                .keep_memory()
                .on_release(move |slice| runtime.block_on(released.release(slice)))
                .on_removed(move |slices| removed.remove(slices));
        }
        let slicelet = Arc::new(builder.start()?);
        let registration = Registration::new(Arc::clone(&slicelet));
        self.0.rules.registration.send_replace(Some(Arc::new(registration)));
        Ok(slicelet)
    }

    /// Releases the keys that no other task has taken, and waits for the last requests. Call this
    /// after the drain, while the session lasts.
    pub(crate) async fn release_rest(&self) {
        let Some(registration) = self.0.rules.registration.borrow().clone() else { return };
        registration.ending.cancel();
        registration.requests.close();
        let released = async {
            registration.requests.wait().await;
            if let Some(keys) = self.keys() {
                keys.release_all().await;
            }
        };
        if timeout(LAST_RELEASE, released).await.is_err() {
            warn!(
                waited = ?LAST_RELEASE,
                "Server has not finished its requests or its hook; ending its session anyway"
            );
        }
    }

    /// Lets go of a slicelet whose session has ended.
    pub(crate) fn unregister(&self) {
        self.0.rules.registration.send_replace(None);
    }

    fn keys(&self) -> Option<&Arc<LoadedKeys>> {
        self.0.rules.keys.as_ref()
    }
}
