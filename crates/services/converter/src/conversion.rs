//! Converts one queue.
//!
//! 1. **Begin** in the metadata, which allocates the keyspace of the member.
//! 2. **Copy** the messages into it, while the queue serves.
//! 3. **Seal** the queue, copy the rest, and store its state as the group's snapshot.
//! 4. **Complete** in the metadata. Every node then switches, and this one drops the old keyspace.
//!
//! The queue serves again only once step 4 is known to have failed. After a crash, the node learns that
//! before it starts any queue, and drops the keyspace that the metadata does not name.

use std::time::Duration;

use journal::error::ReadError;
use metadata::command::{Command, ConversionChange, MemberRef};
use model::id::{KeyspaceId, Seq};
use queue_classic::conversion::{Bodies, Step};
use queue_quorum::conversion::ConvertedLog;
use queue_shard::conversion::RunningQueue;
use tokio::time::{Instant, sleep, timeout};

use crate::Room;
use crate::source::Source;

/// Each pass copies what has arrived during the last one. Publishers may be faster, so they are few.
const MAX_PASSES: usize = 4;
/// How long a sealed queue waits for its dead letters in flight.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long step 3 may take, for example on a disk that has stalled.
const SEAL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The journal's overhead for a record.
const RECORD_BYTES: u64 = 64;
const NO_ROOM: &str = "a copy of its messages does not fit on the disk; free disk space";

pub(crate) struct Conversion<'a> {
    pub(crate) source: &'a Source<'a>,
    pub(crate) room: &'a Room<'a>,
}

/// The messages that have been copied.
struct Copied {
    log: ConvertedLog,
    next: Seq,
    count: u64,
    /// Messages without a record, which must have left the queue.
    missing: Vec<Seq>,
}

impl Conversion<'_> {
    pub(crate) async fn run(&self) -> Result<(), String> {
        let (services, queue) = (self.source.services, self.source.queue.id);
        let node = services.metadata.local_id().0;
        if !self.room.fits(self.source.bytes) {
            return Err(NO_ROOM.to_owned());
        }
        let mut keyspace = None;
        let attempt = async {
            let begun = self.submit(ConversionChange::Begin { queue, node }).await?;
            let keyspace = *keyspace.insert(begun.ok_or("the queue has been deleted")?);
            self.write_log(keyspace).await?;
            let member = MemberRef { queue, node, keyspace: keyspace.0 };
            self.submit(ConversionChange::Complete(member)).await.map(drop)
        };
        let result = attempt.await;
        // A command can still be applied after an error, but not after a later command.
        while result.is_err() && self.submit(ConversionChange::Abandon { queue }).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
        let state = services.metadata.state();
        let record = state.queue_by_id(queue);
        if result.is_ok() || record.is_some_and(|it| it.has_raft_group()) {
            self.source.send(Step::Complete);
            return Ok(());
        }
        self.source.send(Step::Abandon);
        if let Some(keyspace) = keyspace {
            services.replicas.delete(queue, keyspace);
        }
        result.or_else(|error| if record.is_some() { Err(error) } else { Ok(()) })
    }

    /// Returns the keyspace of a conversion that has begun.
    async fn submit(&self, change: ConversionChange) -> Result<Option<KeyspaceId>, String> {
        let outcome = self.source.services.metadata.submit(Command::Convert(change)).await;
        Ok(outcome.map_err(|refusal| refusal.text)?.queue.and_then(|queue| queue.conversion))
    }

    /// Steps 2 and 3. The replica finds the log when the metadata starts it.
    async fn write_log(&self, keyspace: KeyspaceId) -> Result<(), String> {
        let replicas = &self.source.services.replicas;
        let log = replicas.new_log(keyspace);
        let mut copy = Copied { log, next: Seq(0), count: 0, missing: Vec::new() };
        for _ in 0..MAX_PASSES {
            if self.copy_pass(&mut copy).await? {
                break;
            }
        }
        let finish = async {
            let running = self.seal().await?;
            while !self.copy_pass(&mut copy).await? {}
            let is_needed = |seq: &&Seq| running.queue.message_meta(**seq).is_some();
            if let Some(seq) = copy.missing.iter().find(is_needed) {
                return Err(unreadable(*seq, &ReadError::Missing));
            }
            copy.log.finish(*running).await.map_err(|error| error.to_string())
        };
        let log = timeout(SEAL_TIMEOUT, finish).await;
        let log = log.map_err(|_| "the disk is too slow; check it for errors")??;
        replicas.add_recovered([(keyspace, log)]);
        Ok(())
    }

    /// Copies the messages that the queue has now. Returns whether that has reached its end.
    async fn copy_pass(&self, copy: &mut Copied) -> Result<bool, String> {
        let mut end = Seq(u64::MAX);
        while copy.next <= end {
            let percent = (copy.count * 100 / self.source.messages.max(1)).min(99) as u8;
            let read = |reply_tx| Step::Read { from: copy.next, percent, reply_tx };
            let Bodies { messages, next, is_last, last_seq } = self.source.ask(read).await?;
            if messages.is_empty() && !is_last {
                // The queue is loading the next part of its backlog.
                sleep(POLL_INTERVAL).await;
            }
            let sizes = messages.iter().flat_map(|(_, body)| body).map(|it| it.len() as u64);
            if !self.room.take(sizes.map(|bytes| bytes + RECORD_BYTES).sum()) {
                return Err(NO_ROOM.to_owned());
            }
            (copy.next, end) = (next, end.min(last_seq));
            copy.count += messages.len() as u64;
            for (seq, body) in messages {
                match body {
                    Ok(body) => {
                        copy.log.store_body(seq, body).await.map_err(|it| it.to_string())?;
                    }
                    Err(ReadError::Missing) => copy.missing.push(seq),
                    Err(error) => return Err(unreadable(seq, &error)),
                }
            }
            if is_last {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn seal(&self) -> Result<Box<RunningQueue>, String> {
        let patient_until = Instant::now() + FORWARDING_TIMEOUT;
        loop {
            let is_patient = Instant::now() < patient_until;
            match self.source.ask(|reply_tx| Step::Seal { is_patient, reply_tx }).await? {
                Some(running) => return Ok(running),
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

fn unreadable(seq: Seq, error: &ReadError) -> String {
    format!("message {seq} cannot be read ({error}); check the disk for errors")
}
