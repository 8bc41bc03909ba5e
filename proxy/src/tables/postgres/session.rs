//! A connection to a PostgreSQL server, for one kind of query. Keys and answers are text,
//! independent of the types in the table.

use std::error::{self, Error as _};
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::TryStreamExt as _;
use mandoline_core::model::user_error::chain;
use mandoline_upstream::dial::{ConnectError, HttpVersion, Io, dial, name_of};
use mandoline_upstream::tls::UpstreamTls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::spawn_local;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::Severity;
use tokio_postgres::tls::{MakeTlsConnect, NoTls};
use tokio_postgres::types::{Format, FromSql, IsNull, Kind, ToSql, Type, to_sql_checked};
use tokio_postgres::{AsyncMessage, Client, Config, Connection, Error};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use crate::tables::postgres::PostgresTable;
use crate::tables::secret::Secret;

/// A key as an untyped parameter. The server converts it to the type that the query compares it
/// with.
#[derive(Debug)]
struct KeyParameter<'a>(&'a [u8]);

impl ToSql for KeyParameter<'_> {
    fn to_sql(
        &self,
        _: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn error::Error + Sync + Send>> {
        out.extend_from_slice(self.0);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}

/// The value of a column as text.
#[derive(Debug, PartialEq, Eq)]
struct ColumnText(Vec<u8>);

impl ColumnText {
    /// Returns true if the proxy can read values of this type. For other types [`as_text`] lets the
    /// server convert them.
    fn is_readable(sql_type: &Type) -> bool {
        is_text(sql_type) || is_integer(sql_type)
    }
}

fn is_text(sql_type: &Type) -> bool {
    let is_known = [Type::TEXT, Type::VARCHAR, Type::BPCHAR, Type::NAME].contains(sql_type);
    is_known || matches!(sql_type.kind(), Kind::Enum(_))
}

fn is_integer(sql_type: &Type) -> bool {
    [Type::INT2, Type::INT4, Type::INT8].contains(sql_type)
}

impl<'a> FromSql<'a> for ColumnText {
    fn from_sql(
        sql_type: &Type,
        raw: &'a [u8],
    ) -> Result<Self, Box<dyn error::Error + Sync + Send>> {
        if !is_integer(sql_type) {
            return Ok(Self(raw.to_vec()));
        }
        let number = match raw.len() {
            2 => i64::from(i16::from_sql(sql_type, raw)?),
            4 => i64::from(i32::from_sql(sql_type, raw)?),
            _ => i64::from_sql(sql_type, raw)?,
        };
        Ok(Self(number.to_string().into_bytes()))
    }

    fn accepts(sql_type: &Type) -> bool {
        Self::is_readable(sql_type)
    }
}

/// Wraps a query so that the server formats its first column as text. A cast to `text` would not
/// do: it turns `t` into `true`.
fn as_text(query: &str) -> String {
    let query = query.trim_end_matches(|c: char| c == ';' || c.is_whitespace());
    // The query has its own lines, because it may end with a comment.
    format!(
        "select case when answer is not null then format('%s', answer) end from (\n{query}\n) as found (answer)"
    )
}

/// The reasons why a query has no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the server reports: {message} ({code})")]
    Server { code: String, message: String, is_fatal: bool },
    #[error("the server requires a password: set password_file")]
    Password,
    #[error("{0}")]
    Other(String),
}

impl From<Error> for SessionError {
    fn from(error: Error) -> Self {
        if let Some(db_error) = error.as_db_error() {
            return Self::Server {
                code: db_error.code().code().to_owned(),
                message: db_error.message().to_owned(),
                is_fatal: matches!(
                    db_error.parsed_severity(),
                    Some(Severity::Fatal | Severity::Panic)
                ),
            };
        }
        // The library has no other way to recognise this error.
        if error.source().is_some_and(|cause| cause.to_string() == "password missing") {
            return Self::Password;
        }
        Self::Other(chain(&error))
    }
}

/// The result of a query with one column: no row, one row, or more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Rows {
    None,
    One(Option<Vec<u8>>),
    Two,
}

/// A connection. Dropping it closes it at once, even during a query.
pub(crate) struct PostgresSession {
    client: Client,
    connection: AbortOnDropHandle<Result<(), Error>>,
    /// True if the server must convert the answer to text, because the proxy cannot read the binary
    /// form of its type.
    as_text: bool,
    is_broken: bool,
}

impl PostgresSession {
    /// Connects and logs in. `on_notification` is called with the text of each notification on the
    /// channels of this connection.
    pub(super) async fn connect(
        table: &PostgresTable,
        query_timeout: Duration,
        on_notification: impl FnMut(&str) + 'static,
    ) -> Result<Self, SessionError> {
        let (io, _) = dial(&table.endpoint, None, HttpVersion::Http1).await?;
        let mut config = Config::new();
        // The server must cancel queries that nobody waits for any more.
        let limit = query_timeout.as_millis().max(1);
        config
            .user(&table.user)
            .dbname(&table.database)
            .application_name("mandoline-proxy")
            .options(format!("-c default_transaction_read_only=on -c statement_timeout={limit}"));
        if let Some(Secret(password)) = &table.password {
            config.password(password);
        }
        let (client, connection) = match &table.tls {
            None => {
                let (client, connection) =
                    config.ssl_mode(SslMode::Disable).connect_raw(io, NoTls).await?;
                (client, spawn_local(drive(connection, on_notification)))
            }
            Some(tls) => {
                let name = name(table, tls)?;
                let mut connector = connector(tls);
                let Ok(connector) = MakeTlsConnect::<Io>::make_tls_connect(&mut connector, &name);
                let (client, connection) =
                    config.ssl_mode(SslMode::Require).connect_raw(io, connector).await?;
                (client, spawn_local(drive(connection, on_notification)))
            }
        };
        let connection = AbortOnDropHandle::new(connection);
        Ok(Self { client, connection, as_text: false, is_broken: false })
    }

    /// Runs a query with the key as its only parameter.
    ///
    /// The query is sent each time instead of being prepared. A prepared query would fail
    /// permanently after a change of the table's types, and a connection pooler may run the next
    /// query in another process.
    pub(super) async fn query(&mut self, query: &str, key: &[u8]) -> Result<Rows, SessionError> {
        let result = self.rows(query, key).await;
        if let Err(SessionError::Server { is_fatal: true, .. }) = result {
            self.is_broken = true;
        }
        result
    }

    async fn rows(&mut self, query: &str, key: &[u8]) -> Result<Rows, SessionError> {
        loop {
            let wrapped;
            let query = if self.as_text {
                wrapped = as_text(query);
                &wrapped
            } else {
                query
            };
            let parameter = (KeyParameter(key), Type::UNKNOWN);
            let mut rows = pin!(self.client.query_typed_raw(query, [parameter]).await?);
            let Some(row) = rows.try_next().await? else { return Ok(Rows::None) };
            let Some(column) = row.columns().first() else { return Ok(Rows::One(None)) };
            if !ColumnText::is_readable(column.type_()) && !self.as_text {
                self.as_text = true;
                continue;
            }
            let value: Option<ColumnText> = row.try_get(0)?;
            if rows.try_next().await?.is_none() {
                return Ok(Rows::One(value.map(|ColumnText(text)| text)));
            }
            // The remaining rows would have to be read before the next answer, and there may be a
            // million of them.
            self.is_broken = rows.try_next().await?.is_some();
            return Ok(Rows::Two);
        }
    }

    /// Subscribes to a channel.
    pub(super) async fn listen(&self, channel: &str) -> Result<(), SessionError> {
        let channel = channel.replace('"', "\"\"");
        Ok(self.client.batch_execute(&format!("listen \"{channel}\"")).await?)
    }

    /// Checks that the server still responds.
    pub(super) async fn check(&self) -> Result<(), SessionError> {
        Ok(self.client.check_connection().await?)
    }

    /// Waits for the end of the connection.
    pub(super) async fn closed(&mut self) -> SessionError {
        match (&mut self.connection).await {
            Ok(Err(error)) => error.into(),
            Ok(Ok(())) | Err(_) => SessionError::Other("the connection has ended".to_owned()),
        }
    }

    /// Returns true if the connection can run another query.
    pub(super) fn is_usable(&self) -> bool {
        !self.is_broken && !self.client.is_closed()
    }
}

/// Transfers data for as long as the connection lasts.
async fn drive<S, T>(
    mut connection: Connection<S, T>,
    mut on_notification: impl FnMut(&str),
) -> Result<(), Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
    T: AsyncRead + AsyncWrite + Unpin,
{
    while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
        if let AsyncMessage::Notification(notice) = message? {
            on_notification(notice.payload());
        }
    }
    Ok(())
}

/// Returns the name that the server's certificate must have.
fn name(table: &PostgresTable, tls: &UpstreamTls) -> Result<String, ConnectError> {
    let name = match &tls.name {
        Some(name) => name.clone(),
        None => name_of(&table.endpoint)
            .map_err(|error| ConnectError::Tls(table.endpoint.clone(), error))?,
    };
    Ok(name.to_str().into_owned())
}

fn connector(tls: &UpstreamTls) -> MakeRustlsConnect {
    let mut config = (*tls.http1).clone();
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    MakeRustlsConnect::new(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_read_as_their_digits_and_texts_as_they_stand() {
        for (sql_type, raw, text) in [
            (Type::INT2, &[255, 254][..], &b"-2"[..]),
            (Type::INT4, &[0, 0, 1, 0], b"256"),
            (Type::INT8, &[0, 0, 0, 1, 0, 0, 0, 0], b"4294967296"),
            (Type::TEXT, &[0xc3, 0xa9], "\u{e9}".as_bytes()),
        ] {
            assert_eq!(
                ColumnText::from_sql(&sql_type, raw).unwrap(),
                ColumnText(text.to_vec()),
                "{sql_type}"
            );
        }
        assert!(ColumnText::from_sql(&Type::INT8, &[1]).is_err());
        assert!(!ColumnText::is_readable(&Type::NUMERIC));
    }
}
