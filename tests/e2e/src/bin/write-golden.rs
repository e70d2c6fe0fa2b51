//! Writes the golden archives of the current version. Run with `make golden`.

use std::fs;
use std::path::Path;

use e2e::golden::{self, Deployment, Shutdown};

fn main() {
    let version = env!("CARGO_PKG_VERSION");
    assert!(!version.ends_with("-dev"), "{version} is not a release; set the workspace version");
    let release = Path::new(golden::DIRECTORY).join(version);
    assert!(
        !release.join(golden::BACKUP_ARCHIVE).exists(),
        "the archives of {version} exist and must not change; raise the workspace version first"
    );
    let host = fs::read_to_string("/proc/sys/kernel/hostname").expect("read host name");
    assert_eq!(host.trim(), "localhost", "RocksDB stores the host name; use `make golden`");

    let staging = tempfile::tempdir().expect("create temporary directory");
    for deployment in [Deployment::Single, Deployment::Cluster, Deployment::Pair] {
        for shutdown in [Shutdown::Stopped, Shutdown::Killed] {
            golden::write_directories(staging.path(), deployment, shutdown);
            golden::verify_directories(staging.path(), deployment, shutdown);
        }
    }
    golden::write_backup(staging.path());
    golden::verify_backup(staging.path());

    fs::create_dir_all(&release).expect("create release directory");
    for entry in fs::read_dir(staging.path()).expect("list archives") {
        let entry = entry.expect("read entry");
        fs::copy(entry.path(), release.join(entry.file_name())).expect("copy archive");
    }
    eprintln!("wrote tests/golden/{version}; commit it together with the version change");
}
