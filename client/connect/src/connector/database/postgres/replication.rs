//! A replication connection, which tokio-postgres does not offer. Its messages and SCRAM come from postgres-protocol.
//!
//! It reads from the socket only when asked to, so a large transaction waits in the server and not in our memory.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use postgres_protocol::{
    authentication::{
        md5_hash,
        sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256},
    },
    message::{
        backend::{Header, Message},
        frontend,
    },
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_postgres::fallible_iterator::FallibleIterator;

use super::{CONNECT_TIMEOUT, SESSION, Server, Socket, server_error, socket, within};
use crate::{Error, Result};

/// The one message that postgres-protocol does not know.
const COPY_BOTH_RESPONSE: u8 = b'W';
const READ_BYTES: usize = 64 << 10;

pub(super) struct Replication {
    socket: Box<dyn Socket>,
    input: BytesMut,
}

impl Replication {
    pub(super) async fn open(server: &Server) -> Result<Self> {
        within(CONNECT_TIMEOUT, "a replication connection to PostgreSQL", async {
            let mut connection = Self { socket: socket(server).await?, input: BytesMut::new() };
            connection.log_in(server).await?;
            connection.command(&format!("{SESSION}; SET idle_in_transaction_session_timeout = 0")).await?;
            Ok::<_, Error>(connection)
        })
        .await
    }

    /// Runs a command, and returns the values of its rows. After `START_REPLICATION`, [`Self::next`] has the stream.
    pub(super) async fn command(&mut self, command: &str) -> Result<Vec<String>> {
        self.send(|out| frontend::query(command, out)).await?;
        let mut values = Vec::new();
        loop {
            match self.receive().await? {
                None | Some(Message::ReadyForQuery(_)) => return Ok(values),
                Some(Message::DataRow(row)) => {
                    for range in row.ranges().iterator() {
                        let value = &row.buffer()[range.map_err(broken)?.unwrap_or_default()];
                        values.push(String::from_utf8_lossy(value).into_owned());
                    }
                }
                Some(_) => {}
            }
        }
    }

    /// The next message of the stream. It is cancel safe.
    pub(super) async fn next(&mut self) -> Result<Bytes> {
        loop {
            match self.receive().await? {
                Some(Message::CopyData(data)) => return Ok(data.into_bytes()),
                Some(Message::NoticeResponse(_) | Message::ParameterStatus(_)) => {}
                _ => return Err(Error::retriable("PostgreSQL has ended the replication stream")),
            }
        }
    }

    /// Lets the slot forget the transactions that committed before `confirmed`, and asks for a keepalive.
    pub(super) async fn report(&mut self, confirmed: u64) -> Result<()> {
        let mut update = vec![b'r'];
        // Written, flushed and applied; then our clock, which only feeds statistics.
        for number in [confirmed, confirmed, confirmed, 0] {
            update.put_u64(number);
        }
        update.push(1);
        self.send(|out| frontend::CopyData::new(&update[..]).map(|data| data.write(out))).await
    }

    async fn log_in(&mut self, server: &Server) -> Result<()> {
        let parameters = [
            ("user", server.user.as_str()),
            ("database", &server.database),
            ("replication", "database"),
            ("client_encoding", "UTF8"),
            ("application_name", "kauri-connect"),
        ];
        self.send(|out| frontend::startup_message(parameters, out)).await?;
        let password = server.password.as_deref().unwrap_or_default().as_bytes();
        loop {
            match self.receive().await? {
                Some(Message::AuthenticationCleartextPassword) => {
                    self.send(|out| frontend::password_message(password, out)).await?;
                }
                Some(Message::AuthenticationMd5Password(body)) => {
                    let hash = md5_hash(server.user.as_bytes(), password, body.salt());
                    self.send(|out| frontend::password_message(hash.as_bytes(), out)).await?;
                }
                Some(Message::AuthenticationSasl(_)) => self.scram(password).await?,
                Some(Message::ReadyForQuery(_)) => return Ok(()),
                Some(
                    Message::AuthenticationOk
                    | Message::BackendKeyData(_)
                    | Message::NoticeResponse(_)
                    | Message::ParameterStatus(_),
                ) => {}
                _ => return Err(Error::setting("url", "the server asks for a login other than by password")),
            }
        }
    }

    async fn scram(&mut self, password: &[u8]) -> Result<()> {
        let unexpected = || Error::fatal("PostgreSQL did not complete the SCRAM login");
        let mut scram = ScramSha256::new(password, ChannelBinding::unsupported());
        self.send(|out| frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), out)).await?;
        let Some(Message::AuthenticationSaslContinue(body)) = self.receive().await? else { return Err(unexpected()) };
        scram.update(body.data()).map_err(broken)?;
        self.send(|out| frontend::sasl_response(scram.message(), out)).await?;
        let Some(Message::AuthenticationSaslFinal(body)) = self.receive().await? else { return Err(unexpected()) };
        scram.finish(body.data()).map_err(broken)
    }

    async fn send(&mut self, write: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<()> {
        let mut message = BytesMut::new();
        write(&mut message).map_err(Error::fatal)?;
        self.socket.write_all(&message).await.map_err(broken)?;
        self.socket.flush().await.map_err(broken)
    }

    /// The next message that is no error. `None` is [`COPY_BOTH_RESPONSE`].
    async fn receive(&mut self) -> Result<Option<Message>> {
        loop {
            match Header::parse(&self.input).map_err(broken)? {
                Some(header) if self.input.len() > header.len() as usize => {
                    if header.tag() == COPY_BOTH_RESPONSE {
                        drop(self.input.split_to(1 + header.len() as usize));
                        return Ok(None);
                    }
                    let message = Message::parse(&mut self.input).map_err(broken)?;
                    let Some(Message::ErrorResponse(body)) = &message else { return Ok(message) };
                    let field = |tag| match body.fields().find(|field| Ok(field.type_() == tag)) {
                        Ok(Some(field)) => String::from_utf8_lossy(field.value_bytes()).into_owned(),
                        _ => String::new(),
                    };
                    return Err(server_error(&field(b'C'), &field(b'M')));
                }
                _ => self.input.reserve(READ_BYTES),
            }
            if self.socket.read_buf(&mut self.input).await.map_err(broken)? == 0 {
                return Err(Error::retriable("PostgreSQL has closed the replication connection"));
            }
        }
    }
}

fn broken(error: io::Error) -> Error {
    Error::retriable(format!("the replication connection to PostgreSQL failed: {error}"))
}
