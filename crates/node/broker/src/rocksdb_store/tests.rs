//! Contract tests for the RocksDB store and the in-memory store that replaces it in other tests.

use metadata::command::Command;
use metadata::coordination::CoordinationCommand;
use metadata::objects::vhost::Vhost;
use metadata::state::State;
use metadata::store::{self, KvStore, MemoryStore, StoreError, WriteOp, dump};

use crate::rocksdb_store::RocksDbStore;

fn for_each_store(test: impl Fn(&dyn KvStore)) {
    test(&MemoryStore::new());
    let directory = tempfile::tempdir().unwrap();
    test(&RocksDbStore::open(directory.path()).unwrap());
}

fn scan_entries(kv: &dyn KvStore, prefix: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut out = Vec::new();
    kv.scan(prefix, &mut |key, value| {
        out.push((key.to_vec(), value.to_vec()));
        true
    })
    .unwrap();
    out
}

#[test]
fn get_reflects_put_and_delete() {
    for_each_store(|kv| {
        assert_eq!(kv.get(b"k").unwrap(), None);
        kv.put(b"k", b"1").unwrap();
        kv.put(b"k", b"2").unwrap();
        assert_eq!(kv.get(b"k").unwrap().as_deref(), Some(&b"2"[..]));
        kv.put(b"empty", b"").unwrap();
        assert_eq!(kv.get(b"empty").unwrap().as_deref(), Some(&b""[..]));
        kv.write(vec![WriteOp::Delete(b"k".to_vec())]).unwrap();
        kv.write(vec![WriteOp::Delete(b"k".to_vec())]).unwrap();
        assert_eq!(kv.get(b"k").unwrap(), None);
        kv.flush().unwrap();
        assert_eq!(kv.get(b"empty").unwrap().as_deref(), Some(&b""[..]));
    });
}

#[test]
fn scan_is_ordered_and_can_stop_early() {
    for_each_store(|kv| {
        for key in ["b2", "a", "b1", "b\u{ff}", "c", "b"] {
            kv.put(key.as_bytes(), key.as_bytes()).unwrap();
        }
        let keys = |prefix: &[u8]| -> Vec<_> {
            scan_entries(kv, prefix)
                .into_iter()
                .map(|(key, _)| String::from_utf8(key).unwrap())
                .collect()
        };
        assert_eq!(keys(b"b"), ["b", "b1", "b2", "b\u{ff}"]);
        assert_eq!(keys(b"").len(), 6);
        assert!(keys(b"d").is_empty());
        let mut seen = 0;
        kv.scan(b"", &mut |_, _| {
            seen += 1;
            seen < 2
        })
        .unwrap();
        assert_eq!(seen, 2);
    });
}

#[test]
fn batch_is_applied_in_order() {
    for_each_store(|kv| {
        let put = |key: &str, value: &str| WriteOp::Put(key.into(), value.into());
        kv.write(vec![put("a", "1"), WriteOp::Delete("a".into()), put("b", "1"), put("b", "2")])
            .unwrap();
        assert_eq!(scan_entries(kv, b""), [(b"b".to_vec(), b"2".to_vec())]);
        kv.write(vec![]).unwrap();
    });
}

#[test]
fn rocksdb_persists_writes_and_locks_directory() {
    let directory = tempfile::tempdir().unwrap();
    let kv = RocksDbStore::open(directory.path()).unwrap();
    kv.put(b"k", b"v").unwrap();
    let StoreError { reason } = RocksDbStore::open(directory.path()).unwrap_err();
    assert!(reason.starts_with("failed to open the metadata store"), "{reason}");
    drop(kv);
    let kv = RocksDbStore::open(directory.path()).unwrap();
    assert_eq!(kv.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
}

#[test]
fn rocksdb_is_reopened_after_a_failed_write() {
    let directory = tempfile::tempdir().unwrap();
    let kv = RocksDbStore::open(directory.path()).unwrap();
    kv.put(b"before", b"1").unwrap();
    // The flush starts a new write-ahead log under one of these names.
    let logs = (1..20).map(|number| directory.path().join(format!("{number:06}.log")));
    let obstacles: Vec<_> = logs.filter(|log| std::fs::create_dir(log).is_ok()).collect();
    kv.flush().unwrap_err();
    assert!(kv.db.lock().is_none(), "the failed handle is closed");
    for obstacle in obstacles.iter().filter(|obstacle| obstacle.is_dir()) {
        std::fs::remove_dir(obstacle).unwrap();
    }
    kv.put(b"after", b"3").unwrap();
    let keys: Vec<_> = scan_entries(&kv, b"").into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, [&b"after"[..], b"before"]);
}

#[test]
fn rocksdb_is_read_only_until_there_is_space() {
    let directory = tempfile::tempdir().unwrap();
    let mut kv = RocksDbStore::open(directory.path()).unwrap();
    kv.put(b"k", b"old").unwrap();
    (*kv.db.get_mut(), kv.min_free_bytes) = (None, u64::MAX);
    let count_files = || std::fs::read_dir(directory.path()).unwrap().count();
    let files = count_files();
    let StoreError { reason } = kv.put(b"k", b"new").unwrap_err();
    assert!(reason.ends_with("the disk is full"), "{reason}");
    assert_eq!(scan_entries(&kv, b""), [(b"k".to_vec(), b"old".to_vec())]);
    assert_eq!(count_files(), files);
    kv.min_free_bytes = 0;
    kv.put(b"k", b"new").unwrap();
    assert_eq!(kv.get(b"k").unwrap().as_deref(), Some(&b"new"[..]));
}

#[test]
fn state_round_trips_through_store() {
    let encode = |state: &State| {
        let mut bytes = bytes::BytesMut::new();
        dump::write(state, &mut bytes);
        bytes
    };
    for_each_store(|kv| {
        let mut state = State::new();
        store::save_all(kv, &state, 0).unwrap();
        let commands = [
            Command::PutVhost(Vhost::named("v\0/ü")),
            Command::Coordinate(CoordinationCommand::Create {
                id: "j".into(),
                initial_node: 1,
                incarnation: 9,
            }),
            Command::Coordinate(CoordinationCommand::Acquire {
                id: "j".into(),
                node: 1,
                boot: 1,
                attempt: 1,
                lease_ms: 2000,
            }),
        ];
        for (position, command) in (1..).zip(commands) {
            store::save(kv, &state.apply(command).unwrap(), position).unwrap();
            let (loaded, applied) = store::load(kv).unwrap().unwrap();
            assert_eq!((encode(&loaded), applied), (encode(&state), position));
        }
    });
}
