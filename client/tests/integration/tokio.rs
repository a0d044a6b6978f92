//! The driver for tokio over real sockets on loopback, against the brokers in memory.
#![cfg(feature = "tokio")]

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kauri_client::{Acks, Builder, Client, ClusterConfig, Error, ErrorKind, NewTopic};
use kauri_protocol::{
    frame::{FrameLimits, FrameSplitter},
    header::RequestHeader,
    messages::{Request, Response},
    wire::Reader,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
    sync::Notify,
};

use crate::support::{broker::Brokers, coordinator::Group, world::encode};

/// One broker on a port of its own.
struct Server {
    shared: Arc<Shared>,
    config: ClusterConfig,
}

struct Shared {
    brokers: Mutex<Brokers>,
    /// Notified after every Produce.
    written: Notify,
    /// The broker stops reading, like a suspended process.
    is_stopped: AtomicBool,
}

impl Server {
    async fn start() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut brokers = Brokers::new(&[1]);
        brokers.create("t", 2);
        (brokers.auto_create, brokers.group) = (Some(1), Some(Group::new(1)));
        let shared =
            Arc::new(Shared { brokers: Mutex::new(brokers), written: Notify::new(), is_stopped: false.into() });
        let served = Arc::clone(&shared);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, Arc::clone(&served), port));
            }
        });
        Self { shared, config: ClusterConfig::new(vec![("127.0.0.1".to_owned(), port)], "test") }
    }

    fn builder(&self) -> Builder {
        self.config.clone().into()
    }

    fn written(&self, partition: i32) -> usize {
        self.shared.brokers.lock().unwrap().partition("t", partition).records().len()
    }
}

async fn serve(mut stream: impl AsyncRead + AsyncWrite + Unpin, shared: Arc<Shared>, port: u16) {
    let mut splitter = FrameSplitter::new(FrameLimits::Fixed { bytes_max: 100 << 20 });
    loop {
        match stream.read(splitter.spare()).await {
            Ok(0) | Err(_) => return,
            Ok(count) => splitter.commit(count),
        }
        if shared.is_stopped.load(Ordering::Relaxed) {
            return std::future::pending().await;
        }
        while let Some(frame) = splitter.next_frame().unwrap() {
            if let Some(response) = respond(&shared, frame, port).await {
                let length = u32::try_from(response.len()).unwrap().to_be_bytes();
                if stream.write_all(&[&length[..], &response].concat()).await.is_err() || stream.flush().await.is_err()
                {
                    return;
                }
            }
        }
    }
}

async fn respond(shared: &Shared, frame: Bytes, port: u16) -> Option<Bytes> {
    let Shared { brokers, written, .. } = shared;
    let mut reader = Reader::new(frame);
    let header = RequestHeader::decode(&mut reader).unwrap();
    let request = Request::decode(header.api_key, &mut reader, header.api_version).unwrap();
    let is_produce = matches!(request, Request::Produce(_));
    let mut may_wait = matches!(request, Request::Fetch(_));
    loop {
        let written = written.notified();
        let mut written = std::pin::pin!(written);
        written.as_mut().enable();
        let response = brokers.lock().unwrap().respond(1, request.clone(), may_wait);
        if is_produce {
            shared.written.notify_waiters();
        }
        if let Some(mut response) = response {
            if let Response::Metadata(metadata) = &mut response {
                for broker in &mut metadata.brokers {
                    broker.host = "127.0.0.1".into();
                    broker.port = port.into();
                }
            }
            if let Response::FindCoordinator(found) = &mut response {
                for coordinator in &mut found.coordinators {
                    (coordinator.host, coordinator.port) = ("127.0.0.1".into(), port.into());
                }
            }
            return Some(encode(&header, &response));
        }
        if !may_wait {
            return None;
        }
        may_wait = tokio::time::timeout(Duration::from_millis(200), written).await.is_ok();
    }
}

#[tokio::test]
async fn the_example_of_the_front_page_works_in_a_task() {
    let server = Server::start().await;
    let address = format!("127.0.0.1:{}", server.config.bootstrap[0].1);
    let example = async move {
        let kauri = kauri_client::connect(address).await?;
        kauri.send("greetings", "hello").await?;
        let mut records = kauri.subscribe("greetings").group("workers").await?;
        assert_eq!(records.next().await.unwrap()?.text()?, "hello");
        records.close().await?;
        kauri.close().await
    };
    tokio::spawn(example).await.unwrap().unwrap();
    let committed = server.shared.brokers.lock().unwrap().group.as_ref().unwrap().committed.clone();
    assert_eq!(committed, [(("greetings".into(), 0), 1)].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sent_records_are_received() {
    let kauri = Server::start().await.builder().connect().await.unwrap();
    let mut records = kauri.subscribe("t").await.unwrap();
    let mut deliveries = Vec::new();
    for value in 0..1000u32 {
        deliveries.push(kauri.send("t", value.to_be_bytes()).partition(0).enqueue().await.unwrap());
    }
    for (offset, delivery) in (0..).zip(deliveries) {
        assert_eq!(delivery.await.unwrap().offset, Some(offset));
    }
    for value in 0..1000u32 {
        let record = records.next().await.unwrap().unwrap();
        assert_eq!((record.offset, record.bytes()), (i64::from(value), &value.to_be_bytes()[..]));
    }
    assert_eq!(records.position("t", 0), Some(1000));
    assert_eq!(records.end_offset("t", 0).await, Ok(1000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_tasks_share_a_producer_and_a_small_buffer() {
    let server = Server::start().await;
    let builder = server.builder().linger(Duration::from_millis(1));
    let kauri = builder.producer_config(|config| config.buffer_bytes = 20_000).connect().await.unwrap();
    let send = |kauri: Client| async move {
        for _ in 0..100 {
            kauri.send("t", [7; 500]).partition(1).enqueue().await.unwrap();
        }
    };
    for task in [(); 8].map(|()| tokio::spawn(send(kauri.clone()))) {
        task.await.unwrap();
    }
    kauri.flush().await.unwrap();
    assert_eq!(server.written(1), 800);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_the_last_client_still_sends_buffered_records() {
    for acks in [Acks::All, Acks::None] {
        let server = Server::start().await;
        let builder = server.builder().linger(Duration::from_secs(60)).producer_config(|config| config.acks = acks);
        let kauri = builder.connect().await.unwrap();
        let delivery = kauri.send("t", "last").enqueue().await.unwrap();
        drop(kauri);
        delivery.await.unwrap();
        let mut records = server.builder().connect().await.unwrap().subscribe("t").await.unwrap();
        assert_eq!(records.next().await.unwrap().unwrap().text(), Ok("last"));
    }
}

/// Only the drop can wake the producer: it is connected, has its metadata, and would linger for a minute.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_the_last_idle_client_sends_at_once() {
    let kauri = Server::start().await.builder().linger(Duration::from_secs(60)).connect().await.unwrap();
    kauri.send_all("t", ["first"]).await.unwrap();
    let last = kauri.send("t", "last").enqueue().await.unwrap();
    drop(kauri);
    tokio::time::timeout(Duration::from_secs(30), last)
        .await
        .expect("the record is sent long before its delivery timeout")
        .unwrap();
}

#[test]
fn a_client_that_outlives_its_runtime_fails_instead_of_waiting() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (kauri, mut records, delivery) = runtime().block_on(async {
        let kauri = Server::start().await.builder().connect().await.unwrap();
        let records = kauri.subscribe("t").await.unwrap();
        let delivery = kauri.send("t", "unsent").try_enqueue().unwrap();
        (kauri, records, delivery)
    });
    runtime().block_on(async {
        assert_eq!(delivery.await.unwrap_err().kind(), ErrorKind::Closed);
        assert_eq!(kauri.send("t", "late").await, Err(Error::Closed));
        assert_eq!((records.next().await, records.next().await), (Some(Err(Error::Closed)), None));
        assert_eq!(kauri.transactions("id").await.unwrap_err(), Error::Closed);
        assert!(matches!(kauri.close().await, Err(Error::Flush { failed: 1, .. })));
    });
    assert_eq!(Client::builder("localhost").connect_lazy().unwrap_err().kind(), ErrorKind::Config);
}

#[tokio::test]
async fn timeouts_fire_while_a_broker_reads_nothing() {
    let server = Server::start().await;
    let builder = server.builder().cluster_config(|config| config.request_timeout = Duration::from_secs(1));
    let kauri = builder.record_bytes_max(40 << 20).delivery_timeout(Duration::from_secs(3)).connect().await.unwrap();
    kauri.send("t", "small").await.unwrap();
    server.shared.is_stopped.store(true, Ordering::Relaxed);
    let sent = tokio::time::timeout(Duration::from_secs(25), kauri.send("t", vec![0; 32 << 20])).await;
    assert!(sent.expect("the delivery timeout fires").unwrap_err().is_retriable());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_are_administered() {
    let admin = Server::start().await.builder().connect().await.unwrap().admin();
    admin.create_topic(NewTopic::new("new").partitions(3)).await.unwrap();
    assert_eq!(admin.create_topic("new").await.unwrap_err().kind(), ErrorKind::AlreadyExists);
    admin.ensure_topic("new").await.unwrap();
    assert_eq!(admin.offsets("new").await.unwrap(), [(0, 0..0), (1, 0..0), (2, 0..0)].into());
    assert_eq!(admin.list_topics().await.unwrap(), ["new", "t"]);
    admin.delete_topic("new").await.unwrap();
    assert_eq!(admin.describe_topic("new").await, Err(Error::NoTopic("new".into())));
    assert_eq!(admin.describe_cluster().await.unwrap().controller, Some(1));
}

#[tokio::test]
async fn a_refused_connection_is_named() {
    // Bound and not listening, so that nobody else takes the port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let message = format!("{:?}", kauri_client::connect(&address).await.unwrap_err());
    assert!([&address, "refused", "check the address"].iter().all(|part| message.contains(part)), "{message}");
}

#[cfg(not(feature = "tls"))]
#[tokio::test]
async fn tls_without_its_feature_is_an_error() {
    let error = Server::start().await.builder().tls(kauri_client::Tls::default()).connect().await.unwrap_err();
    assert!(error.to_string().contains("feature `tls`"), "{error}");
}

#[cfg(feature = "tls")]
mod tls {
    use kauri_client::{ClientCertificate, Secret, Tls, error::AccessError};
    use rcgen::{CertifiedKey, KeyPair, generate_simple_self_signed};
    use tokio_rustls::{
        TlsAcceptor,
        rustls::{RootCertStore, ServerConfig, pki_types::PrivateKeyDer, server::WebPkiClientVerifier},
    };

    use super::*;

    fn certificate(name: &str) -> CertifiedKey<KeyPair> {
        generate_simple_self_signed([name.to_owned()]).unwrap()
    }

    fn present(own: &CertifiedKey<KeyPair>) -> Option<ClientCertificate> {
        let key_pem = Secret::new(own.signing_key.serialize_pem());
        Some(ClientCertificate { chain_pem: own.cert.pem().into_bytes(), key_pem })
    }

    /// Starts a broker named `broker` that demands a client certificate. Returns a configuration that it accepts.
    #[allow(deprecated, reason = "ring is the only provider here")]
    async fn start() -> ClusterConfig {
        let (broker, client, mut roots) = (certificate("broker"), certificate("client"), RootCertStore::empty());
        roots.add(client.cert.der().clone()).unwrap();
        let key = PrivateKeyDer::Pkcs8(broker.signing_key.serialize_der().into());
        let config = ServerConfig::builder()
            .with_client_cert_verifier(WebPkiClientVerifier::builder(roots.into()).build().unwrap())
            .with_single_cert(vec![broker.cert.der().clone()], key);
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let (port, shared) = (listener.local_addr().unwrap().port(), Server::start().await.shared);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (accepted, shared) = (acceptor.accept(stream), Arc::clone(&shared));
                tokio::spawn(async move {
                    if let Ok(stream) = accepted.await {
                        serve(stream, shared, port).await;
                    }
                });
            }
        });
        let ca_pem = Some(broker.cert.pem().into_bytes());
        let tls = Some(Tls {
            ca_pem,
            certificate: present(&client),
            server_name: Some("broker".to_owned()),
            ..Tls::default()
        });
        let mut config = ClusterConfig::new(vec![("127.0.0.1".to_owned(), port)], "test");
        config.tls = tls;
        config
    }

    #[tokio::test]
    async fn a_large_record_passes_through_mutual_tls() {
        let (config, value) = (start().await, vec![7; 500_000]);
        let kauri = Builder::from(config).connect().await.unwrap();
        kauri.send("t", &value).await.unwrap();
        assert_eq!(kauri.subscribe("t").await.unwrap().next().await.unwrap().unwrap().bytes(), value);
    }

    #[tokio::test]
    async fn a_failed_verification_on_either_side_is_reported_without_a_timeout() {
        let config = start().await;
        let (right, other) = (config.tls.clone().unwrap(), certificate("broker"));
        let failure = async |tls| match Builder::from(config.clone())
            .tls(tls)
            .retry_for(Duration::from_secs(600))
            .connect()
            .await
        {
            Err(Error::Access(error)) => error,
            other => panic!("{other:?}"),
        };
        let other_authority = Tls { ca_pem: Some(other.cert.pem().into_bytes()), ..right.clone() };
        assert!(matches!(failure(other_authority).await, AccessError::BrokerNotTrusted(_)));
        assert!(matches!(failure(Tls { server_name: None, ..right.clone() }).await, AccessError::BrokerNotTrusted(_)));
        assert!(matches!(failure(Tls { certificate: None, ..right.clone() }).await, AccessError::TlsRefused(_)));
        let stranger = Tls { certificate: present(&other), ..right.clone() };
        assert!(matches!(failure(stranger).await, AccessError::TlsRefused(_)));
        assert!(matches!(failure(Tls { ca_pem: Some(Vec::new()), ..right }).await, AccessError::TlsConfig(_)));
    }
}
