//! One connection.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use tokio::time::timeout;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Row, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::postgres::cancel::CONNECT_TIMEOUT;
use crate::postgres::failure::Failure;

pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

type TlsStream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;

/// A connection. It has no task of its own, so it does its I/O only while a call waits.
pub(super) struct Connection {
    pub(super) client: Client,
    pub(super) io: tokio_postgres::Connection<Socket, TlsStream>,
    /// The place of its server among the URL's hosts.
    pub(super) host: usize,
}

impl Connection {
    /// Runs one statement, and returns its rows after the commit.
    pub(super) async fn query(
        &mut self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Failure> {
        let Self { client, io, .. } = self;
        let mut rows = pin!(client.query_typed(statement, parameters));
        let mut is_local_commit = false;
        let rows = poll_fn(|context| {
            loop {
                if let Poll::Ready(rows) = rows.as_mut().poll(context) {
                    return Poll::Ready(rows.map(Some));
                }
                match std::task::ready!(io.poll_message(context)) {
                    // If the wait for a standby is cancelled, the commit can no longer fail. So the
                    // server only warns, in the user's language and without a code of its own.
                    Some(Ok(AsyncMessage::Notice(notice))) => {
                        is_local_commit |= notice.routine() == Some("SyncRepWaitForLSN");
                    }
                    Some(Ok(_)) => {}
                    Some(Err(error)) => return Poll::Ready(Err(error)),
                    None => return Poll::Ready(Ok(None)),
                }
            }
        });
        let rows = rows.await?.expect("a connection ends without an error only after its client");
        if is_local_commit { Err(Failure::LocalCommit) } else { Ok(rows) }
    }

    /// Waits until the server has ended all earlier statements, or until the connection breaks.
    pub(super) async fn until_quiet(&mut self) {
        tokio::select! {
            _ = self.client.check_connection() => {}
            _ = &mut self.io => {}
        }
    }

    /// Returns false if the server has closed the connection while it was idle.
    pub(super) fn is_open(&mut self) -> bool {
        !self.client.is_closed()
            && self.io.poll_message(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Says goodbye to the server, which would otherwise log an error.
    pub(super) async fn close(self) {
        let Self { client, io, .. } = self;
        drop(client);
        drop(timeout(CONNECT_TIMEOUT, io).await);
    }
}
