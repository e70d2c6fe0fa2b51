//! A node whose metadata store and file system queries hang.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use config::Config;
use metadata::store::{KvStore, MemoryStore, ScanVisitor, StoreError, WriteOp};
use tokio::sync::{RwLock, watch};

use super::fixture::{Fixture, queue};
use crate::limits::ResourceLimits;
use crate::platform::{Platform, System};

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct Host {
    /// Disk operations hang while this is locked for writing.
    disk: RwLock<()>,
    hanging_operations: watch::Sender<u32>,
    resident: AtomicU64,
}

impl Host {
    /// Panics on a runtime worker if the disk hangs.
    fn use_disk(&self) {
        if self.disk.try_read().is_err() {
            self.hanging_operations.send_modify(|count| *count += 1);
            drop(self.disk.blocking_read());
        }
    }
}

impl Platform for Arc<Host> {
    fn open_store(&self, _: &Path) -> Result<Arc<dyn KvStore>, StoreError> {
        Ok(Arc::new(Store(MemoryStore::new(), Arc::clone(self))))
    }

    fn resource_limits(&self, config: &Config) -> ResourceLimits {
        System.resource_limits(config)
    }

    fn resident_bytes(&self) -> io::Result<u64> {
        Ok(self.resident.load(Ordering::Relaxed))
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        self.use_disk();
        Ok(1 << 40)
    }

    fn has_unix_sockets(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct Store(MemoryStore, Arc<Host>);

impl KvStore for Store {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.0.get(key)
    }

    fn write(&self, batch: Vec<WriteOp>) -> Result<(), StoreError> {
        self.1.use_disk();
        self.0.write(batch)
    }

    fn scan(&self, prefix: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), StoreError> {
        self.0.scan(prefix, visit)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.0.flush()
    }
}

async fn serve_while_the_disk_hangs() {
    let host: &'static Arc<Host> = Box::leak(Box::<Arc<Host>>::default());
    let fixture = Fixture::start_on(host, |_| ()).await;
    let (mut client, node) = (fixture.client().await, &fixture.running.node);
    let _hanging = host.disk.write().await;
    client.declare(queue("first")).await;
    // A write to the store and a query of the free space.
    host.hanging_operations.subscribe().wait_for(|count| *count == 2).await.unwrap();

    client.declare(queue("q")).await;
    client.publish("q", true, b"x");
    assert!(client.get("q").await.is_some(), "the node routes with the latest metadata");
    assert!(node.metadata_store.read_lease.is_valid());

    host.resident.store(u64::MAX, Ordering::Relaxed);
    let mut holds = node.resource_alarms.subscribe();
    holds.wait_for(|it| it.of_connection(None).is_some()).await.unwrap();
    assert!(node.resource_alarms.local_alarms().memory);
    assert_eq!(*host.hanging_operations.borrow(), 2, "operations do not pile up");
}

#[test]
fn node_with_one_worker_applies_changes_and_raises_memory_alarms() {
    // A timeout within the runtime would not fire if its only thread were blocked.
    let (done_tx, done_rx) = mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(serve_while_the_disk_hangs());
        done_tx.send(()).unwrap();
    });
    done_rx.recv_timeout(TIMEOUT).expect("the node keeps responding");
}
