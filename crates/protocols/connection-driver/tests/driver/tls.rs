//! Tests of client certificates and certificate reloading.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use amqp::config::SessionConfig;
use amqp::session::Session;
use client_api::mailbox::Mailbox;
use client_api::status::SaslMechanism;
use connection_driver::driver::{CloseSummary, Connection};
use connection_driver::listener::{ConnectionHandler, PeerInfo, listen};
use runtime::memory::MemoryBudget;
use runtime::net::TcpListener;
use runtime::sockets::tls::{ClientAuth, TlsLoader, TlsSettings};
use runtime::sockets::transport::{Listener, Transport};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::broker::{BrokerState, EchoBroker};
use crate::client::Client;

fn testdata(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name)
}

struct EchoHandler(Arc<BrokerState>);

impl ConnectionHandler for EchoHandler {
    fn on_connected(&self, peer: &PeerInfo) -> Option<Connection> {
        let tls = peer.tls.as_ref()?;
        self.0.record(format!("{} {:?}", tls.protocol, tls.distinguished_name));
        let mailbox = Mailbox::new();
        let mut broker = EchoBroker::new(Arc::clone(&self.0), mailbox.clone());
        broker.user.clone_from(&tls.common_name);
        let config = SessionConfig {
            mechanisms: vec![SaslMechanism::Plain, SaslMechanism::External],
            ..SessionConfig::default()
        };
        Some(Connection {
            alternative: None,
            broker: Box::new(broker),
            mailbox,
            session: Session::boxed(Arc::new(config), 1),
            memory: MemoryBudget::default(),
        })
    }

    fn on_closed(&self, _: &PeerInfo, ended: &CloseSummary) {
        self.0.record(format!("ended {:?}", ended.reason));
    }
}

async fn start(tls: Arc<TlsLoader>) -> (SocketAddr, Arc<BrokerState>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let shared = Arc::new(BrokerState::default());
    listen(
        Listener {
            socket: listener,
            transport: Transport { tls: Some(tls), ..Transport::default() },
        },
        Arc::new(EchoHandler(Arc::clone(&shared))),
        runtime::sockets::SocketBudget::default(),
    );
    (address, shared)
}

pub(crate) async fn connect(
    address: SocketAddr,
    certificate: Option<&str>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let provider = Arc::new(runtime::sockets::tls::crypto_provider());
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&testdata("ca.pem")) {
        roots.add(certificate).unwrap();
    }
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match certificate {
        None => builder.with_no_client_auth(),
        Some(name) => {
            let key = PrivateKeyDer::from_pem_file(testdata("client.key")).unwrap();
            builder.with_client_auth_cert(certificates(&testdata(name)), key).unwrap()
        }
    };
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::try_from("localhost").unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

fn certificates(path: &Path) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_file_iter(path).unwrap().collect::<Result<_, _>>().unwrap()
}

fn settings(certificate: PathBuf, key: PathBuf) -> TlsSettings {
    let versions = rustls::DEFAULT_VERSIONS.to_vec();
    TlsSettings {
        intermediates: None,
        certificate,
        key,
        authorities: None,
        client_auth: ClientAuth::Disabled,
        versions,
        ciphers: Vec::new(),
    }
}

pub(crate) fn verifying(client_auth: ClientAuth) -> Arc<TlsLoader> {
    let base = settings(testdata("server.pem"), testdata("server.key"));
    let authorities = Some(testdata("ca.pem"));
    Arc::new(TlsLoader::load(TlsSettings { authorities, client_auth, ..base }).unwrap())
}

#[tokio::test]
async fn client_is_identified_by_certificate() {
    let (address, shared) = start(verifying(ClientAuth::Required)).await;
    let stream = connect(address, Some("client.pem")).await.unwrap();
    let mut client = Client::open(stream, "EXTERNAL").await;
    client.consume().await;
    client.publish(100_000).await;
    client.next_method().await;
    client.close().await;
    let log = shared.log.lock().unwrap();
    assert_eq!(log[0], "TLSv1.3 Some(\"CN=alice,O=Test,C=DE\")");
    assert_eq!(log[1], "login alice");
}

#[tokio::test]
async fn client_certificate_is_optional_unless_required() {
    let (address, shared) = start(verifying(ClientAuth::Optional)).await;
    let mut client = Client::open(connect(address, None).await.unwrap(), "PLAIN").await;
    client.close().await;
    assert_eq!(shared.log.lock().unwrap()[0], "TLSv1.3 None");
    let (address, shared) = start(verifying(ClientAuth::Required)).await;
    // With TLS 1.3, the client only sees the rejection on its first read.
    if let Ok(mut stream) = connect(address, None).await {
        use tokio::io::AsyncReadExt;
        let mut buffer = [0; 1];
        assert!(stream.read(&mut buffer).await.is_err());
    }
    assert!(shared.log.lock().unwrap().is_empty());
}

#[tokio::test]
async fn changed_files_are_reloaded() {
    let directory = tempfile::tempdir().unwrap();
    let install = |name: &str, from: &str, age: u64| {
        let path = directory.path().join(name);
        fs::copy(testdata(from), &path).unwrap();
        let time = SystemTime::now() - Duration::from_secs(age);
        fs::File::options().write(true).open(&path).unwrap().set_modified(time).unwrap();
        path
    };
    let files =
        settings(install("cert.pem", "server.pem", 100), install("key.pem", "server.key", 100));
    let tls = Arc::new(TlsLoader::load(files).unwrap());
    assert!(!tls.reload_if_changed(), "nothing has changed");
    // A mismatched key leaves the old certificate in use.
    install("key.pem", "server2.key", 50);
    assert!(!tls.reload_if_changed());
    let (address, _) = start(Arc::clone(&tls)).await;
    let served_certificate = async || {
        let stream = connect(address, None).await.unwrap();
        stream.get_ref().1.peer_certificates().unwrap()[0].clone()
    };
    assert_eq!(served_certificate().await, certificates(&testdata("server.pem"))[0]);
    install("cert.pem", "server2.pem", 50);
    tls.watch();
    let renewed = certificates(&testdata("server2.pem")).remove(0);
    let reloaded = async { while served_certificate().await != renewed {} };
    tokio::time::timeout(Duration::from_secs(20), reloaded).await.unwrap();
}

#[test]
fn load_errors_name_the_file() {
    let load = |certificate: &str, key: &str| {
        TlsLoader::load(settings(testdata(certificate), testdata(key))).unwrap_err().to_string()
    };
    assert!(load("absent.pem", "server.key").contains("absent.pem: No such file"));
    assert!(load("server.key", "server.key").contains("server.key: no PEM certificate found"));
    assert!(load("server.pem", "server.pem").contains("server.pem: no PEM private key found"));
    assert!(load("server.pem", "client.key").contains("client.key: "));
}
