//! TLS handshakes of a node: with peers, which prove that they have the cluster key, and with clients.
//!
//! Invariant: a socket is handed on only after its handshake, and in plaintext only while the cluster migrates.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use kauri_core::{
    config::SecurityProtocol,
    ids::NodeId,
    security::{ADMIN, Mode, Transport},
    session::is_user_name,
};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use slog::{Logger, error, info};
use tokio::{
    io::BufReader,
    net::TcpStream,
    signal::unix::{SignalKind, signal},
    time::timeout,
};
use tokio_rustls::{
    LazyConfigAcceptor, TlsAcceptor, TlsConnector, TlsStream,
    rustls::{
        ClientConfig, ServerConfig,
        pki_types::ServerName,
        server::{Acceptor, WebPkiClientVerifier},
        version::TLS13,
    },
};
use x509_cert::{Certificate, der::Decode};

use super::{
    certificates::{CertificateError, CertificateFiles, Certificates, expiry, server_config},
    key::{ADMIN_SERVER_NAME, ClusterKey},
    principal::{MappingRules, subject},
    provider,
    tokens::Jwks,
};

/// The first byte of a TLS connection. Unambiguous, since a plaintext length prefix starts with a byte of at most 8.
const HANDSHAKE: u8 = 0x16;
/// The read buffer beneath TLS. Without it, rustls would make one system call per 4 KiB.
const CLIENT_BUFFER_BYTES: usize = 32 << 10;
const PEER_BUFFER_BYTES: usize = 128 << 10;
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) enum Socket {
    Plaintext(TcpStream),
    Tls(Box<TlsStream<BufReader<TcpStream>>>),
}

/// A client after its handshake.
pub(crate) struct Accepted {
    pub(crate) socket: Socket,
    pub(crate) transport: Transport,
    /// The expiry of the client's certificate.
    pub(crate) until: Option<SystemTime>,
}

/// The TLS and OAuth state of a node with a cluster key.
pub struct NodeSecurity {
    pub(crate) mode: Mode,
    pub(crate) jwks: Option<Jwks>,
    key: ClusterKey,
    /// Accepts holders of the cluster key: peers and `kauri` commands.
    acceptor: Arc<ServerConfig>,
    connector: TlsConnector,
    files: CertificateFiles,
    certificates: Mutex<Arc<Certificates>>,
    rules: MappingRules,
}

impl NodeSecurity {
    pub fn new(
        node: NodeId,
        mode: Mode,
        key: ClusterKey,
        files: CertificateFiles,
        rules: MappingRules,
        jwks: Option<Jwks>,
    ) -> Result<Self, CertificateError> {
        let (name, roots) = (node_name(node), Arc::new(key.roots()));
        let (chain, private) =
            key.issue(&name, vec![name.clone(), ADMIN_SERVER_NAME.to_owned()], vec![ServerAuth, ClientAuth])?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
            .build()
            .expect("a cluster key yields a root certificate");
        let acceptor = server_config(&[&TLS13], verifier, (chain.clone(), private.clone_key()))
            .expect("a generated certificate matches its key");
        let connector = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let connector = connector.expect("ring has TLS 1.3").with_root_certificates(roots);
        let connector =
            Arc::new(connector.with_client_auth_cert(chain, private).expect("a generated certificate matches its key"))
                .into();
        let certificates = Mutex::new(Arc::new(Certificates::load(&files, Some(&key))?));
        Ok(Self { mode, jwks, key, acceptor, connector, files, certificates, rules })
    }

    /// Fails unless the peer's certificate is that of `node`, or of any node of the cluster for `None`.
    pub(crate) async fn connect_peer(&self, stream: TcpStream, node: Option<NodeId>) -> io::Result<Socket> {
        // To accept any node, expect the administrator's server name, which is in every node's certificate.
        let name = ServerName::try_from(node.map_or_else(|| ADMIN_SERVER_NAME.to_owned(), node_name))
            .expect("a generated server name is a valid DNS name");
        let stream = self.connector.connect(name, BufReader::with_capacity(PEER_BUFFER_BYTES, stream)).await?;
        Ok(Socket::Tls(Box::new(stream.into())))
    }

    /// `None`: the other end closed the connection without sending a byte, as a health check does.
    pub(crate) async fn accept_peer(&self, stream: TcpStream) -> io::Result<Option<Socket>> {
        let Some(is_tls) = self.begins_with_tls(&stream).await? else { return Ok(None) };
        if !is_tls {
            return Ok(Some(Socket::Plaintext(stream)));
        }
        let acceptor = TlsAcceptor::from(Arc::clone(&self.acceptor));
        let stream = acceptor.accept(BufReader::with_capacity(PEER_BUFFER_BYTES, stream)).await?;
        Ok(Some(Socket::Tls(Box::new(stream.into()))))
    }

    /// Returns `None` if the client closed the connection without sending a byte.
    pub(crate) async fn accept_client(
        &self,
        stream: TcpStream,
        protocol: SecurityProtocol,
    ) -> io::Result<Option<Accepted>> {
        let Some(is_tls) = self.begins_with_tls(&stream).await? else { return Ok(None) };
        if !is_tls {
            return Ok(Some(Accepted::plaintext(stream)));
        }
        let started =
            LazyConfigAcceptor::new(Acceptor::default(), BufReader::with_capacity(CLIENT_BUFFER_BYTES, stream)).await?;
        let is_admin = started.client_hello().server_name() == Some(ADMIN_SERVER_NAME);
        let config =
            if is_admin { Arc::clone(&self.acceptor) } else { self.config_for(started.client_hello().server_name()) };
        let stream = started.into_stream(config).await?;
        let (user, until) = match stream.get_ref().1.peer_certificates().and_then(<[_]>::first) {
            // The client would be ANONYMOUS, which an operator who gave an SSL listener authorities does not expect.
            None if !protocol.has_sasl() && self.files.client_ca.is_some() && self.mode == Mode::On => {
                return Err(io::Error::other("the client of an SSL listener has no certificate"));
            }
            None => (None, None),
            Some(_) if is_admin => (Some(ADMIN.to_owned()), None),
            Some(der) => {
                let certificate = Certificate::from_der(der).map_err(io::Error::other)?;
                let subject = subject(certificate.tbs_certificate().subject()).unwrap_or_default();
                let user = self.rules.user(&subject).filter(|user| is_user_name(user));
                let unmapped =
                    || io::Error::other(format!("principal_mapping_rules make no user of the subject {subject}"));
                (Some(user.ok_or_else(unmapped)?), Some(expiry(&certificate)))
            }
        };
        Ok(Some(Accepted { socket: Socket::Tls(Box::new(stream.into())), transport: Transport::Tls { user }, until }))
    }

    async fn begins_with_tls(&self, stream: &TcpStream) -> io::Result<Option<bool>> {
        let mut first = [0];
        if stream.peek(&mut first).await.unwrap_or(0) == 0 {
            return Ok(None);
        }
        if first != [HANDSHAKE] && self.mode == Mode::On {
            return Err(io::Error::other("the connection is plaintext"));
        }
        Ok(Some(first == [HANDSHAKE]))
    }

    /// The tokens that grant the metrics of topics and groups. `None` if no token is needed.
    pub(crate) fn metrics_tokens(&self) -> Option<Vec<kauri_protocol::sasl::Secret>> {
        (self.mode == Mode::On).then(|| self.key.metrics_tokens())
    }

    /// When the first certificate for clients expires.
    pub(crate) fn certificates_expire(&self) -> Option<SystemTime> {
        self.certificates().expire()
    }

    /// The TLS configuration for clients and browsers that ask for this server name.
    pub fn config_for(&self, name: Option<&str>) -> Arc<ServerConfig> {
        self.certificates().config_for(name)
    }

    /// The authority that the cluster key derives.
    pub fn ca_pem(&self) -> String {
        self.key.ca_pem()
    }

    fn certificates(&self) -> Arc<Certificates> {
        Arc::clone(&self.certificates.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reloads the certificate files when they change, and on SIGHUP. Existing connections are not affected.
    pub async fn reload_certificates(self: Arc<Self>, logger: Logger) -> io::Result<()> {
        if self.files.contents().is_empty() {
            return Ok(());
        }
        // Start with `loaded` empty to force one reload: the files may have changed since start-up.
        let (mut hangups, mut loaded) = (signal(SignalKind::hangup())?, Vec::new());
        loop {
            let contents = self.files.contents();
            if contents != loaded {
                match Certificates::load(&self.files, Some(&self.key)) {
                    Ok(certificates) => {
                        *self.certificates.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(certificates);
                        loaded = contents;
                        info!(logger, "the certificates were loaded");
                    }
                    Err(reason) => {
                        error!(logger, "the new certificates are broken, and the old ones stay"; "reason" => %reason);
                    }
                }
            }
            // Check again after the interval or a SIGHUP.
            let _ = timeout(RELOAD_INTERVAL, hangups.recv()).await;
        }
    }
}

impl Accepted {
    pub(crate) fn plaintext(stream: TcpStream) -> Self {
        Self { socket: Socket::Plaintext(stream), transport: Transport::Plaintext, until: None }
    }
}

fn node_name(node: NodeId) -> String {
    format!("node-{node}")
}

#[cfg(test)]
mod tests {
    use kauri_protocol::sasl::Secret;
    use tokio::{io::AsyncWriteExt, net::TcpListener};

    use super::*;

    fn node(id: i32, mode: Mode, lines: &[&Secret]) -> NodeSecurity {
        let lines: Vec<&[u8]> = lines.iter().map(|line| line.expose()).collect();
        let key = ClusterKey::parse(&Secret::new(lines.concat())).unwrap();
        NodeSecurity::new(NodeId(id), mode, key, CertificateFiles::default(), MappingRules::default(), None).unwrap()
    }

    async fn sockets() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), listener.accept().await.unwrap().0)
    }

    /// Whether the acceptor takes a link that was meant for node 2.
    async fn links(from: &NodeSecurity, to: &NodeSecurity) -> bool {
        let (dialled, accepted) = sockets().await;
        let (_, accepted) = tokio::join!(from.connect_peer(dialled, Some(NodeId(2))), to.accept_peer(accepted));
        accepted.is_ok_and(|socket| socket.is_some())
    }

    #[tokio::test]
    async fn peers_link_only_with_a_common_key_and_at_every_step_of_a_rotation() {
        let (old, new) = (ClusterKey::new_line(), ClusterKey::new_line());
        let steps: [&[&Secret]; 4] = [&[&old], &[&old, &new], &[&new, &old], &[&new]];
        for (first, from) in steps.iter().enumerate() {
            for (second, to) in steps.iter().enumerate() {
                assert_eq!(
                    links(&node(1, Mode::On, from), &node(2, Mode::On, to)).await,
                    first.abs_diff(second) <= 1,
                    "{first} {second}"
                );
            }
        }
        assert!(
            !links(&node(1, Mode::On, steps[0]), &node(3, Mode::On, steps[0])).await,
            "another node has the address"
        );
    }

    #[tokio::test]
    async fn plaintext_is_accepted_only_while_the_cluster_migrates() {
        for mode in [Mode::Migrate, Mode::On] {
            let node = node(1, mode, &[&ClusterKey::new_line()]);
            let [(mut peer, from_peer), (mut client, from_client)] = [sockets().await, sockets().await];
            peer.write_all(&[0, 0, 0, 9]).await.unwrap();
            client.write_all(&[0, 0, 0, 9]).await.unwrap();
            assert_eq!(node.accept_peer(from_peer).await.is_ok(), mode == Mode::Migrate);
            assert_eq!(node.accept_client(from_client, SecurityProtocol::SaslSsl).await.is_ok(), mode == Mode::Migrate);
        }
    }
}
