//! The backup side of a pair: stores and acknowledges the active node's requests.
//!
//! A *replication session* lasts from the backup's registration until either node disconnects.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use journal::op::Lsn;
use journal_activation::replication::message::{
    ActiveMessage, BackupMessage, Lookup, Request, RequestNumber,
};
use journal_activation::replication::receiver::{Effect, Receiver};
use journal_activation::replication::wire;
use runtime::task;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::watch;

use crate::backup_copy::BackupCopy;
use crate::ops;
use crate::transport::{PairSession, PairTransport};

/// The backup's state for one replication session.
#[derive(Debug)]
pub(crate) struct BackupSession {
    session: PairSession,
    receiver: Receiver,
    copy: Option<Arc<BackupCopy>>,
    /// The active node limits the number of unanswered lookups.
    lookups_tx: UnboundedSender<(u64, Lookup)>,
    /// Buffers lookups until the copy is open.
    lookups_rx: Option<UnboundedReceiver<(u64, Lookup)>>,
    /// The LSN and number of each request that is submitted but not yet durable.
    unsynced: VecDeque<(Lsn, RequestNumber)>,
    durable: Lsn,
    transport: Arc<dyn PairTransport>,
}

impl BackupSession {
    /// Starts a session by registering with its peer.
    pub(crate) fn register(
        session: PairSession,
        transport: Arc<dyn PairTransport>,
        out: &mut Vec<Effect>,
    ) -> Self {
        let receiver = Receiver::new(session.journal, out);
        let (lookups_tx, lookups_rx) = mpsc::unbounded_channel();
        Self {
            session,
            receiver,
            copy: None,
            lookups_tx,
            lookups_rx: Some(lookups_rx),
            unsynced: VecDeque::new(),
            durable: Lsn(0),
            transport,
        }
    }

    pub(crate) fn session(&self) -> PairSession {
        self.session
    }

    /// Handles a message from the active node. An empty message ends the session.
    pub(crate) fn on_message(&mut self, message: Bytes, out: &mut Vec<Effect>) {
        if message.is_empty() {
            return self.receiver.on_closed(out);
        }
        match wire::decode_active_message(message) {
            Ok(ActiveMessage::Lookup(id, lookup)) => {
                if self.lookups_tx.send((id, lookup)).is_err() {
                    self.receiver.on_closed(out);
                }
            }
            Ok(message) => self.receiver.on_message(message, out),
            Err(error) => {
                tracing::error!(journal = %self.session.journal, %error, "failed to decode a message from the active node; closing the session");
                self.receiver.on_closed(out);
            }
        }
    }

    /// Handles the loss of the link.
    pub(crate) fn on_closed(&mut self, out: &mut Vec<Effect>) {
        self.receiver.on_closed(out);
    }

    /// Starts storing requests in `copy`, which must be empty.
    pub(crate) fn start_sync(&mut self, copy: BackupCopy, out: &mut Vec<Effect>) {
        self.copy = Some(Arc::new(copy));
        self.receiver.start_sync(out);
    }

    /// Starts answering lookups. Call once the buffered requests have been submitted.
    pub(crate) fn serve_lookups(&mut self, durable: watch::Receiver<Lsn>) {
        let (Some(copy), Some(lookups)) = (&self.copy, self.lookups_rx.take()) else { return };
        let (session, transport) = (self.session, Arc::clone(&self.transport));
        let respond = move |id, result| {
            let frame = session.encode_to_active(&BackupMessage::LookupResult(id, result));
            transport.send(session.peer, frame);
        };
        task::spawn(BackupCopy::serve_lookups(Arc::downgrade(copy), durable, lookups, respond));
    }

    /// Reports that the activation sequence has been written to the state file.
    pub(crate) fn send_in_sync(&mut self, out: &mut Vec<Effect>) {
        self.receiver.send_in_sync(out);
    }

    /// Acknowledges the requests that are durable at `lsn`.
    pub(crate) fn on_durable(&mut self, lsn: Lsn, out: &mut Vec<Effect>) {
        self.durable = lsn.max(self.durable);
        let lsn = self.durable;
        let mut through = None;
        while let Some((_, number)) =
            self.unsynced.pop_front_if(|(request_lsn, _)| *request_lsn <= lsn)
        {
            through = Some(number);
        }
        if let Some(number) = through {
            self.receiver.on_durable(number, out);
        }
    }

    /// Executes the send and store effects. Returns the others, which concern the activation state
    /// machine.
    pub(crate) fn execute(&mut self, effects: Vec<Effect>) -> Vec<Effect> {
        let mut unhandled = Vec::new();
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            let mut follow_ups = Vec::new();
            match effect {
                Effect::Send(message) => {
                    let frame = self.session.encode_to_active(&message);
                    if !self.transport.send(self.session.peer, frame) {
                        self.receiver.on_closed(&mut follow_ups);
                    }
                }
                Effect::Store(number, request) => {
                    if self.store(number, request) {
                        // A request that wrote nothing may already be durable, in which case no
                        // callback follows.
                        self.on_durable(self.durable, &mut follow_ups);
                    } else {
                        self.receiver.on_closed(&mut follow_ups);
                    }
                }
                other => unhandled.push(other),
            }
            effects.extend(follow_ups);
        }
        unhandled
    }

    fn store(&mut self, number: RequestNumber, request: Request) -> bool {
        let (Request::Chunk { bytes, .. } | Request::Batch { bytes, .. }) = request else {
            return true;
        };
        let Some(BackupCopy { journal, compared, .. }) = self.copy.as_deref() else { return false };
        match ops::decode(bytes, &mut compared.lock()) {
            Ok(ops) => {
                let lsn = journal.submit(ops);
                self.unsynced.push_back((lsn, number));
                // Sync immediately, because the active node waits for every acknowledgement.
                journal.request_sync();
                true
            }
            Err(error) => {
                tracing::error!(journal = %self.session.journal, %error, "failed to decode operations from the active node; closing the session");
                false
            }
        }
    }

    /// Ends the session. The caller must close the returned copy.
    pub(crate) fn end(self) -> Option<Arc<BackupCopy>> {
        self.transport.send(self.session.peer, self.session.encode_end());
        self.copy
    }
}
