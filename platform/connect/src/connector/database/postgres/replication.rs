//! A replication connection, which tokio-postgres does not offer. Its messages and SCRAM come from postgres-protocol.
//!
//! It reads from the socket only when asked to, so a large transaction waits in the server and not in our memory.

use std::{io, time::Duration};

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
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf},
    sync::watch,
    task::JoinSet,
    time::timeout,
};
use tokio_postgres::fallible_iterator::FallibleIterator;

use super::{CONNECT_TIMEOUT, SESSION, Server, Socket, server_error, socket, within};
use crate::{Error, Result};

/// The one message that postgres-protocol does not know.
const COPY_BOTH_RESPONSE: u8 = b'W';
const READ_BYTES: usize = 64 << 10;
/// How often the slot hears from us.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Replication {
    reader: ReadHalf<Box<dyn Socket>>,
    /// `None` once the stream has begun. A task then reports, so the server does not give up while nothing is read.
    writer: Option<WriteHalf<Box<dyn Socket>>>,
    reporter: JoinSet<()>,
    confirmed: watch::Sender<Confirmed>,
    input: BytesMut,
}

/// The LSNs of a report. Only `flushed` moves the slot.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Confirmed {
    written: u64,
    flushed: u64,
}

impl Replication {
    pub(super) async fn open(server: &Server) -> Result<Self> {
        within(CONNECT_TIMEOUT, "a replication connection to PostgreSQL", async {
            let (reader, writer) = tokio::io::split(socket(server).await?);

            let mut connection = Self {
                reader,
                writer: Some(writer),
                reporter: JoinSet::new(),
                confirmed: watch::Sender::default(),
                input: BytesMut::new(),
            };
            connection.log_in(server).await?;
            connection.command(&format!("{SESSION}; SET idle_in_transaction_session_timeout = 0")).await?;
            Ok::<_, Error>(connection)
        })
        .await
    }

    pub(super) async fn command(&mut self, command: &str) -> Result<()> {
        self.send(|out| frontend::query(command, out)).await?;
        while !matches!(self.receive().await?, None | Some(Message::ReadyForQuery(_))) {}
        Ok(())
    }

    /// Runs `START_REPLICATION`. [`Self::next`] then has the stream.
    pub(super) async fn start(&mut self, command: &str) -> Result<()> {
        self.command(command).await?;
        let mut writer = self.writer.take().expect("a stream begins once");
        let mut confirmed = self.confirmed.subscribe();
        self.reporter.spawn(async move {
            loop {
                let mut update = vec![b'r'];
                let mut message = BytesMut::new();
                let Confirmed { written, flushed } = *confirmed.borrow_and_update();
                // Written, flushed and applied; then our clock, which only feeds statistics; and the wish for a keepalive.
                for number in [written, flushed, flushed, 0] {
                    update.put_u64(number);
                }
                update.push(1);
                frontend::CopyData::new(&update[..]).expect("the report is short").write(&mut message);
                // The reader notices a broken connection.
                if writer.write_all(&message).await.is_err() || writer.flush().await.is_err() {
                    return;
                }
                timeout(REPORT_INTERVAL, confirmed.changed()).await.ok();
            }
        });
        Ok(())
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

    /// Lets the slot forget the transactions that committed before this LSN, unless it `keeps_log`.
    pub(super) fn confirm(&self, lsn: u64, keeps_log: bool) {
        // A server that shuts down waits until `flushed` is at its end. With 0 there, `written` is enough.
        let new = Confirmed { written: lsn, flushed: if keeps_log { 0 } else { lsn } };
        self.confirmed.send_if_modified(|confirmed| std::mem::replace(confirmed, new) != new);
    }

    /// Asks for a keepalive at once.
    pub(super) fn ask(&self) {
        self.confirmed.send_modify(|_| ());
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
        let writer = self.writer.as_mut().expect("commands precede the stream");
        writer.write_all(&message).await.map_err(broken)?;
        writer.flush().await.map_err(broken)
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
            if self.reader.read_buf(&mut self.input).await.map_err(broken)? == 0 {
                return Err(Error::retriable("PostgreSQL has closed the replication connection"));
            }
        }
    }
}

fn broken(error: io::Error) -> Error {
    Error::retriable(format!("the replication connection to PostgreSQL failed: {error}"))
}
