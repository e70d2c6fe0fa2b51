//! Tests of certificate loading and error classification.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

use super::*;

fn testdata(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name)
}

#[test]
fn changed_files_are_reloaded_only_if_valid() {
    let dir = tempfile::tempdir().unwrap();
    let install = |name: &str, from: &str, age: u64| {
        let path = dir.path().join(name);
        fs::copy(testdata(from), &path).unwrap();
        let time = SystemTime::now() - Duration::from_secs(age);
        File::options().write(true).open(&path).unwrap().set_modified(time).unwrap();
        path
    };
    let files = TlsFiles {
        certificate: install("cert.pem", "node.pem", 100),
        key: install("key.pem", "node.key", 100),
        authorities: testdata("ca.pem"),
        mutual: true,
    };
    let Ok(Tls::Verified(loader)) = Tls::load(files) else { panic!("failed to load the files") };
    let first = loader.current();
    loader.reload_if_changed();
    assert!(Arc::ptr_eq(&first, &loader.current()), "nothing has changed");
    install("key.pem", "untrusted.key", 50);
    loader.reload_if_changed();
    assert!(Arc::ptr_eq(&first, &loader.current()), "the key does not match the certificate");
    install("cert.pem", "untrusted.pem", 50);
    loader.reload_if_changed();
    assert!(!Arc::ptr_eq(&first, &loader.current()));
}

#[test]
fn load_errors_name_the_file() {
    let load = |certificate: &str, key: &str, authorities: &str| {
        let [certificate, key, authorities] = [certificate, key, authorities].map(testdata);
        let files = TlsFiles { certificate, key, authorities, mutual: true };
        Tls::load(files).unwrap_err().to_string()
    };
    assert!(load("node.pem", "node.key", "absent.pem").contains("absent.pem: No such file"));
    assert!(load("node.key", "node.key", "ca.pem").contains("node.key: no PEM certificate found"));
    assert!(load("node.pem", "node.pem", "ca.pem").contains("node.pem: no PEM private key found"));
    assert!(load("node.pem", "untrusted.key", "ca.pem").contains("untrusted.key: "));
}

#[tokio::test]
async fn forged_record_is_an_integrity_failure_on_both_nodes() {
    let (dialer, acceptor) = duplex(1 << 16);
    let name = ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    let (client, server) = tokio::join!(
        TlsConnector::from(anonymous::client_config()).connect(name, dialer),
        TlsAcceptor::from(anonymous::server_config()).accept(acceptor),
    );
    let (mut client, mut server) = (client.unwrap(), server.unwrap());
    // The header of 32 bytes of application data, followed by zeros.
    let mut record = [0_u8; 37];
    record[..5].copy_from_slice(&[0x17, 3, 3, 0, 32]);
    client.get_mut().0.write_all(&record).await.unwrap();
    assert!(is_integrity_failure(&server.read_u8().await.unwrap_err()));
    drop(server);
    assert!(is_integrity_failure(&client.read_u8().await.unwrap_err()));
    assert!(!is_integrity_failure(&io::Error::from(io::ErrorKind::ConnectionReset)));
}
