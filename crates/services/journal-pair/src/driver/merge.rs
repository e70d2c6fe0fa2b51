//! Decides when two copies are merged.
//!
//! If both copies were valid at the same sequence before they were damaged, their union has every
//! confirmed message that still exists. The primary then merges them without an operator and is
//! valid at that sequence again. Otherwise the merge is the first step of an adoption.

use std::sync::Arc;

use bytes::Bytes;
use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::file;
use journal_activation::machine::Phase;
use model::id::NodeId;
use model::time::Millis;
use runtime::{lease_clock, task};
use tokio::sync::mpsc::{self, UnboundedSender};

use crate::driver::{Driver, Input, deadline_after};
use crate::merge::{MergeSession, blocking};
use crate::transport::{Kind, PairSession};

const OFFER_INTERVAL: Millis = Millis(1000);
/// Minimum time between the starts of two automatic merges.
const RETRY_INTERVAL: Millis = Millis(10_000);

/// The driver's part of a merge.
#[derive(Debug, Default)]
pub(super) struct MergeState {
    /// Forwards messages to the latest [`MergeSession`], which fails if this is dropped.
    pub(super) link: Option<(PairSession, UnboundedSender<(Kind, Bytes)>)>,
    /// No offer is sent or accepted before this time.
    next_offer_at: Millis,
}

impl Driver {
    /// Returns the state that the copy had before it was damaged, if an automatic merge is due.
    fn state_before_damage(&self) -> Option<StateRecord> {
        let record = self.machine.local().record;
        let CopyState::Damaged(Some(sequence)) = record.state else {
            return None;
        };
        let is_due = self.is_discovering() && self.merge.next_offer_at <= lease_clock::now();
        is_due.then_some(StateRecord { state: CopyState::Valid(sequence), ..record })
    }

    fn encoded_state(&self) -> Bytes {
        Bytes::copy_from_slice(&file::encode(self.uid, &self.machine.local().record))
    }

    /// Offers a damaged copy to the primary.
    pub(super) fn offer_merge(&mut self) {
        if self.state_before_damage().is_some()
            && let Some(entry) = self.entry().filter(|entry| entry.node != self.cx.local.node)
        {
            self.merge.next_offer_at = deadline_after(OFFER_INTERVAL);
            let session = self.new_session(entry.node);
            self.cx.transport.send(entry.node, Kind::Offer.encode(session, &self.encoded_state()));
        }
    }

    /// Handles a message of a merge. `None` ends the session.
    pub(super) fn on_merge_message(
        &mut self,
        session: PairSession,
        message: Option<(Kind, Bytes)>,
    ) {
        let is_not_active = self.replicated().is_none() && self.stop_waiters.is_empty();
        if let Some((_, sender)) = self.merge.link.as_ref().filter(|link| link.0 == session) {
            match message {
                Some(message) if is_not_active => drop(sender.send(message)),
                _ => self.merge.link = None,
            }
            return;
        }
        if !is_not_active
            || self.peer() != Some(session.peer)
            || *self.machine.phase() == Phase::Stopped
        {
            return;
        }
        match message {
            Some((Kind::Offer, state)) if state == self.encoded_state() => {
                self.merge_and_restart(session, state);
            }
            Some((Kind::Start, state)) if state.is_empty() || state == self.encoded_state() => {
                let is_partial = self.machine.local().record.state == CopyState::Syncing;
                let (source, name) = (self.open_merge(session), Arc::clone(&self.name));
                task::spawn(async move {
                    if let Err(error) = source.send_copy(is_partial).await {
                        tracing::error!(journal = %name, %error, "failed to send the local copy for a merge");
                    }
                });
            }
            _ => {}
        }
    }

    fn merge_and_restart(&mut self, session: PairSession, expected: Bytes) {
        let Some(valid) = self.state_before_damage() else { return };
        self.merge.next_offer_at = deadline_after(RETRY_INTERVAL);
        self.stop_machine();
        let (target, cx, name) =
            (self.open_merge(session), self.cx.clone(), Arc::clone(&self.name));
        let (sender, dir) = (self.sender.clone(), Arc::clone(&self.dir));
        tracing::warn!(journal = %name, "both copies are damaged; merging their intact records");
        self.spawn_close(async move {
            let result = target.receive_copy(cx, Arc::clone(&name), expected).await;
            let contents = blocking(move || {
                if let Err(error) = result.and_then(|()| dir.write_state(&valid)) {
                    tracing::error!(journal = %name, %error, "failed to merge the copies; will retry");
                }
                dir.inspect()
            })
            .await;
            drop(sender.send(Input::Amended(contents)));
        });
    }

    /// Opens a merge if the local copy is damaged. Without a link to the other node, the merge
    /// fails unless `may_skip` is set.
    pub(super) fn open_merge_for_adoption(&mut self, may_skip: bool) -> Option<MergeSession> {
        let is_damaged = matches!(self.machine.local().record.state, CopyState::Damaged(_));
        let peer = self.peer().filter(|_| is_damaged)?;
        if may_skip && !self.cx.transport.is_up(peer) {
            tracing::warn!(
                journal = %self.name,
                "adopting a damaged copy without a merge because the other node is unreachable; \
                 messages that are intact only there are lost"
            );
            return None;
        }
        Some(self.open_merge(self.new_session(peer)))
    }

    pub(super) fn new_session(&self, peer: NodeId) -> PairSession {
        PairSession { journal: self.uid, peer, id: rand::random() }
    }

    fn open_merge(&mut self, session: PairSession) -> MergeSession {
        let (sender, messages) = mpsc::unbounded_channel();
        self.merge.link = Some((session, sender));
        let (transport, dir) = (Arc::clone(&self.cx.transport), Arc::clone(&self.dir));
        MergeSession { session, transport, dir, messages }
    }
}
