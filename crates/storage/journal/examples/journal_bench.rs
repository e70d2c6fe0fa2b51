//! Benchmarks the journal on a real disk.
//!
//! Usage: `journal_bench DIR CASE [COUNT] [BYTES]`, where CASE is:
//!
//! - `flow`: puts of BYTES in batches of 100, with at most 4,000 in flight, released in groups
//!   of ten once durable. CPU time per record includes the release.
//! - `fill`: COUNT puts of BYTES without releases, followed by an unclean and a clean recovery.
//! - `old`: like `flow`, but the first record stays live. Reports peak disk usage.
//! - `recover`: recovery of an existing journal.

#![expect(clippy::cast_precision_loss, reason = "the results are approximate")]

use std::io::Write;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use journal::disk::real::RealDisk;
use journal::journal::Journal;
use journal::listener::Listener;
use journal::op::{Lsn, Op, Payload, PutClass, RecordMeta};
use journal::options::Options;
use model::id::{KeyspaceId, Seq};
use model::message::Message;

struct ChannelListener(mpsc::Sender<Lsn>);

impl Listener for ChannelListener {
    fn on_durable(&self, lsn: Lsn) {
        // The receiver is dropped when the benchmark ends.
        let _disconnected = self.0.send(lsn).is_err();
    }
    fn on_full(&self, _: bool) {}
    fn on_failed(&self, _: &std::io::Error) {
        std::process::abort();
    }
}

fn print_line(text: std::fmt::Arguments<'_>) {
    let mut out = std::io::stdout().lock();
    drop(writeln!(out, "{text}"));
}

/// User and system time of the process so far.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("failed to read /proc/self/stat");
    let fields: Vec<_> =
        stat.rsplit(") ").next().expect("malformed /proc/self/stat").split(' ').collect();
    let ticks: u64 =
        fields[11].parse::<u64>().expect("utime") + fields[12].parse::<u64>().expect("stime");
    Duration::from_millis(ticks * 10)
}

fn resident_kib() -> u64 {
    let status =
        std::fs::read_to_string("/proc/self/status").expect("failed to read /proc/self/status");
    let line = status.lines().find(|line| line.starts_with("VmRSS")).expect("VmRSS is missing");
    line.split_whitespace()
        .nth(1)
        .and_then(|text| text.parse().ok())
        .expect("VmRSS is not a number")
}

fn put(seq: u64, message: &Message) -> Op {
    let meta = RecordMeta::new(&[7; 20]);
    let payload = Payload::Message(message.clone());
    Op::Put { keyspace: KeyspaceId(1), seq: Seq(seq), class: PutClass::Bulk, meta, payload }
}

struct OpenJournal {
    journal: Journal,
    durable: mpsc::Receiver<Lsn>,
    records: u64,
}

fn open(dir: &PathBuf) -> OpenJournal {
    let (sender, durable) = mpsc::channel();
    let before = resident_kib();
    let started = Instant::now();
    let options = Options::new(dir);
    let (journal, recovery) =
        Journal::open(options, Arc::new(RealDisk), Arc::new(ChannelListener(sender)))
            .expect("failed to open the journal");
    let opened = started.elapsed();
    let clean = recovery.is_clean();
    let scanned = recovery.report().scanned;
    let mut records = 0;
    recovery.for_each(|_, _, _, _| records += 1).expect("failed to read recovered records");
    let visited = started.elapsed();
    if records > 0 {
        print_line(format_args!(
            "recovery clean={clean} scanned={scanned} records={records} open {opened:?} visited \
             {visited:?} resident {} -> {} KiB",
            before,
            resident_kib()
        ));
    }
    OpenJournal { journal, durable, records }
}

fn main() {
    let mut arguments = std::env::args().skip(1);
    let usage = "journal_bench DIR flow|fill|old|recover [COUNT] [BYTES]";
    let dir = PathBuf::from(arguments.next().expect(usage));
    let case = arguments.next().expect(usage);
    let count: u64 = arguments.next().map_or(1_000_000, |text| text.parse().expect(usage));
    let bytes: usize = arguments.next().map_or(16, |text| text.parse().expect(usage));
    let body = vec![b'x'; bytes];
    let message = Message::from_parts("", "bench", &[0x10, 0, 2], &body);
    match case.as_str() {
        "flow" => run_flow(&dir, count, &message, false),
        "old" => run_flow(&dir, count, &message, true),
        "fill" => {
            run_fill(&dir, count, &message);
        }
        "recover" => drop(open(&dir)),
        _ => panic!("{usage}"),
    }
}

fn run_flow(dir: &PathBuf, count: u64, message: &Message, keep_first: bool) {
    let OpenJournal { journal, durable, .. } = open(dir);
    let mut first = 1;
    if keep_first {
        journal.submit(vec![put(1, message)]);
        first = 2;
    }
    let (mut next, mut released, mut durable_lsn) = (first, first, 0);
    let (mut peak, mut bound) = (0, 0);
    // The LSN and exclusive end sequence number of each batch in flight.
    let mut batch_ends: std::collections::VecDeque<(u64, u64)> = std::collections::VecDeque::new();
    let (started, cpu_before) = (Instant::now(), cpu_time());
    while released < first + count {
        if next < first + count && next - released < 4000 {
            let ops: Vec<_> = (next..next + 100).map(|seq| put(seq, message)).collect();
            next += 100;
            batch_ends.push_back((journal.submit(ops).0, next));
        } else {
            durable_lsn = durable.recv().expect("the journal writer stopped").0;
        }
        while let Ok(lsn) = durable.try_recv() {
            durable_lsn = lsn.0;
        }
        let mut ops = Vec::new();
        while let Some(&(lsn, end)) = batch_ends.front() {
            if lsn > durable_lsn {
                break;
            }
            batch_ends.pop_front();
            while released < end {
                let last = Seq(released + 9);
                ops.push(Op::Release { keyspace: KeyspaceId(1), first: Seq(released), last });
                released += 10;
            }
        }
        if !ops.is_empty() {
            journal.submit(ops);
        }
        if keep_first && next % 10_000 < 100 {
            let stats = journal.stats();
            if stats.disk_bytes > peak {
                peak = stats.disk_bytes;
                bound = 3 * stats.live_bytes + 6 * (32 << 20);
            }
        }
    }
    let (elapsed, cpu_used) = (started.elapsed(), cpu_time().saturating_sub(cpu_before));
    let stats = journal.stats();
    print_line(format_args!(
        "flow of {count} x {} bytes: {:.0} puts/s, {:.3} us CPU per record, {} syncs, {} writes, \
         {} batches, {:.1} MB/s written",
        message.body().len(),
        count as f64 / elapsed.as_secs_f64(),
        cpu_used.as_secs_f64() * 1e6 / count as f64,
        stats.syncs,
        stats.writes,
        stats.batches,
        stats.written_bytes as f64 / 1e6 / elapsed.as_secs_f64(),
    ));
    if keep_first {
        print_line(format_args!("peak disk usage {peak} bytes (bound {bound})"));
    }
    print_line(format_args!("{stats:?}"));
    journal.close().expect("failed to close the journal");
}

fn run_fill(dir: &PathBuf, count: u64, message: &Message) {
    let OpenJournal { journal, durable, records } = open(dir);
    assert_eq!(records, 0, "the directory should be new");
    let before = resident_kib();
    let (started, cpu_before) = (Instant::now(), cpu_time());
    let (mut next, mut durable_lsn) = (1, 0);
    while durable_lsn < count {
        if next <= count && next - durable_lsn < 4000 {
            let ops: Vec<_> =
                (next..(next + 100).min(count + 1)).map(|s| put(s, message)).collect();
            next += 100;
            journal.submit(ops);
        } else {
            durable_lsn = durable.recv().expect("the journal writer stopped").0;
        }
        while let Ok(lsn) = durable.try_recv() {
            durable_lsn = lsn.0;
        }
    }
    let (elapsed, cpu_used) = (started.elapsed(), cpu_time().saturating_sub(cpu_before));
    let stats = journal.stats();
    print_line(format_args!(
        "fill with {count} x {} bytes: {:.0} puts/s, {:.3} us CPU per record, {} syncs; index {:.2} \
         bytes per record, resident {} -> {} KiB, disk {} MB",
        message.body().len(),
        count as f64 / elapsed.as_secs_f64(),
        cpu_used.as_secs_f64() * 1e6 / count as f64,
        stats.syncs,
        stats.index_bytes as f64 / count as f64,
        before,
        resident_kib(),
        stats.disk_bytes / 1_000_000,
    ));
    // Simulate a crash.
    drop(journal);
    let OpenJournal { journal, .. } = open(dir);
    journal.close().expect("failed to close the journal");
    let OpenJournal { journal, .. } = open(dir);
    let seqs: Vec<_> = (1..=count.min(100_000)).map(Seq).collect();
    let started = Instant::now();
    let mut out = Vec::new();
    journal.read(KeyspaceId(1), &seqs, &mut out);
    assert!(out.iter().all(Result::is_ok), "failed to read a record");
    print_line(format_args!(
        "read {} in {:?} with {} preads",
        seqs.len(),
        started.elapsed(),
        journal.stats().reads
    ));
    journal.close().expect("failed to close the journal");
}
