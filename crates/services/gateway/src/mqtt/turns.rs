//! Bounds the work that the node does at a time for MQTT clients that connect or leave
//! (`docs/design/mqtt.md`).
//!
//! A request holds a *turn* only while the broker works on it, never while the client is awaited.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use client_api::mailbox::Mailbox;
use client_api::request::{Error, Request};
use metadata::objects::Name;
use model::refusal::code;
use parking_lot::Mutex;
use runtime::task::AbortOnDrop;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::Gateway;

/// The turns of a node, which its busy lines share equally. Their metadata changes fill a batch, but
/// hardly delay those of other clients.
const TURNS: usize = 64;
const MIN_TURNS_PER_LINE: usize = 4;
/// How long a connection takes turns, without the time for which it waits for them.
const ARRIVAL_PERIOD: Duration = Duration::from_secs(10);
/// How long the newest request goes first after a client has given up. The oldest ones are then
/// about to give up too, and would leave before their answer.
const NEWEST_FIRST_PERIOD: Duration = Duration::from_secs(1);

/// Each virtual host has a line for each kind of work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Arrival,
    Departure,
}

impl Work {
    /// Work that takes longer continues without its turn, because it probably waits for an
    /// unreachable node or queue.
    fn max_time(self) -> Duration {
        Duration::from_millis(if self == Self::Arrival { 2000 } else { 500 })
    }
}

/// A position in a line. Requests that continue the work on a packet sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    is_new: bool,
    number: u64,
}

#[derive(Debug, Default)]
struct Line {
    running: BTreeSet<Ticket>,
    waiting: BTreeMap<Ticket, oneshot::Sender<()>>,
    newest_first_until: Option<Instant>,
}

impl Line {
    fn pop(&mut self) -> Option<(Ticket, oneshot::Sender<()>)> {
        let is_newest_first = self.waiting.first_key_value()?.0.is_new
            && self.newest_first_until.is_some_and(|until| Instant::now() < until);
        if is_newest_first { self.waiting.pop_last() } else { self.waiting.pop_first() }
    }

    fn remove(&mut self, ticket: Ticket) {
        self.running.remove(&ticket);
        if self.waiting.remove(&ticket).is_some() {
            self.newest_first_until = Some(Instant::now() + NEWEST_FIRST_PERIOD);
        }
    }
}

#[derive(Debug, Default)]
struct Lines {
    /// No line is empty.
    busy: BTreeMap<(Name, Work), Line>,
    last_number: u64,
}

impl Lines {
    /// Changes a line, and grants the turns that it has left.
    fn update(&mut self, key: &(Name, Work), change: impl FnOnce(&mut Line)) {
        let count = self.busy.len() + usize::from(!self.busy.contains_key(key));
        let line = self.busy.entry(key.clone()).or_default();
        change(line);
        while line.running.len() < (TURNS / count).max(MIN_TURNS_PER_LINE)
            && let Some((ticket, granted)) = line.pop()
        {
            line.running.insert(ticket);
            // A request that has stopped waiting removes its ticket next.
            _ = granted.send(());
        }
        if line.running.is_empty() {
            self.busy.remove(key);
        }
    }
}

/// The lines of a node. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Turns(Arc<Mutex<Lines>>);

impl Turns {
    /// Waits for a turn. Cancelling gives up the position in the line.
    async fn take(&self, vhost: Name, work: Work, is_new: bool) -> Turn {
        let (key, (granted_tx, granted_rx)) = ((vhost, work), oneshot::channel());
        let mut turn = {
            let mut lines = self.0.lock();
            lines.last_number += 1;
            let ticket = Ticket { is_new, number: lines.last_number };
            lines.update(&key, |line| drop(line.waiting.insert(ticket, granted_tx)));
            Turn { turns: self.clone(), key, ticket, timer: None }
        };
        _ = granted_rx.await;
        let (turns, key, ticket) = (self.clone(), turn.key.clone(), turn.ticket);
        let timer = runtime::task::spawn(async move {
            sleep(work.max_time()).await;
            turns.0.lock().update(&key, |line| line.remove(ticket));
        });
        turn.timer = Some(AbortOnDrop(timer.abort_handle()));
        turn
    }
}

/// Ends on drop, or after [`Work::max_time`].
#[derive(Debug)]
pub(crate) struct Turn {
    turns: Turns,
    key: (Name, Work),
    ticket: Ticket,
    timer: Option<AbortOnDrop>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        drop(self.timer.take());
        self.turns.0.lock().update(&self.key, |line| line.remove(self.ticket));
    }
}

/// The turns of one connection.
#[derive(Debug, Default)]
pub(crate) struct Arrival {
    /// When it stops taking turns; `None` before the first.
    ends_at: Option<Instant>,
    /// Whether it has had a turn since it last received input.
    pub(crate) has_begun: bool,
}

impl Gateway {
    /// Whether `request` belongs to an MQTT handshake, or to the subscriptions that follow it.
    pub(crate) fn needs_turn(&self, request: &Request) -> bool {
        match request {
            Request::OpenSession(_) => true,
            Request::QueueDeclare(_) | Request::Consume(_) | Request::Bind(_) => {
                self.arrival.ends_at.is_some_and(|end| Instant::now() < end)
            }
            _ => false,
        }
    }

    /// # Errors
    /// 320 if the node closes the connection meanwhile, or the client leaves before it has a session.
    /// Later requests are still performed, because a `DISCONNECT` may follow them.
    pub(crate) async fn wait_for_turn(&mut self) -> Result<Turn, Error> {
        let (vhost, since) = (Arc::clone(&self.phase.session()?.vhost), Instant::now());
        let mailbox = self.record.handle.sink.mailbox().filter(|_| self.mqtt.is_none());
        // The driver polls the request whenever it sets this flag.
        let has_left = poll_fn(|_| {
            if mailbox.is_some_and(Mailbox::is_client_gone) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        let turn = tokio::select! {
            biased;
            () = has_left => Err("the client disconnected while it waited behind other MQTT clients"),
            turn = self.cx.mqtt_turns.take(vhost, Work::Arrival, !self.arrival.has_begun) => Ok(turn),
            error = self.record.closed() => Err(error.text.as_str()),
        };
        let turn = turn.map_err(|text| Error::new(code::CONNECTION_FORCED, text))?;
        let ends_at = self.arrival.ends_at.unwrap_or(since + ARRIVAL_PERIOD) + since.elapsed();
        self.arrival = Arrival { ends_at: Some(ends_at), has_begun: true };
        Ok(turn)
    }

    /// Waits until a closed MQTT connection may clean up. One that the node has closed does not wait,
    /// because its successor or the shutdown waits for it.
    pub(crate) async fn wait_for_departure(&mut self) -> Option<Turn> {
        let vhost = Arc::clone(&self.claim()?.vhost);
        tokio::select! {
            biased;
            _ = self.record.closed() => None,
            turn = self.cx.mqtt_turns.take(vhost, Work::Departure, true) => Some(turn),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::{BoxFuture, join_all};

    use super::*;

    async fn take_all(turns: &Turns) -> Vec<Turn> {
        join_all((0..TURNS).map(|_| turns.take("a".into(), Work::Arrival, true))).await
    }

    fn join_line(turns: &Turns, is_new: bool) -> BoxFuture<'_, Turn> {
        let mut request = turns.take("a".into(), Work::Arrival, is_new).boxed();
        assert!((&mut request).now_or_never().is_none());
        request
    }

    /// Ends one turn at a time, and returns the indexes of the requests that get them.
    fn order(mut running: Vec<Turn>, requests: Vec<BoxFuture<'_, Turn>>) -> Vec<usize> {
        let mut requests: Vec<_> =
            requests.into_iter().map(futures_util::FutureExt::fuse).collect();
        let mut order = Vec::new();
        while order.len() < requests.len() {
            drop(running.pop());
            for (index, request) in requests.iter_mut().enumerate() {
                if let Some(turn) = request.now_or_never() {
                    order.push(index);
                    running.push(turn);
                }
            }
        }
        order
    }

    #[tokio::test(start_paused = true)]
    async fn begun_work_goes_first_and_then_the_oldest() {
        let turns = Turns::default();
        let running = take_all(&turns).await;
        let requests = [true, true, false, true].map(|is_new| join_line(&turns, is_new));
        assert_eq!(order(running, requests.into()), [2, 0, 1, 3]);
        assert!(turns.0.lock().busy.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_newest_goes_first_only_while_clients_give_up() {
        for (pause, expected) in [(Duration::ZERO, [1, 2, 0]), (NEWEST_FIRST_PERIOD, [1, 0, 2])] {
            let turns = Turns::default();
            let running = take_all(&turns).await;
            drop(join_line(&turns, true));
            let requests = [true, false, true].map(|is_new| join_line(&turns, is_new));
            sleep(pause).await;
            assert_eq!(order(running, requests.into()), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_line_delays_no_other_and_gives_up_its_share() {
        let turns = Turns::default();
        let mut running = take_all(&turns).await;
        let mut request = join_line(&turns, true);
        assert!(turns.take("a".into(), Work::Departure, true).now_or_never().is_some());
        let _other = turns.take("b".into(), Work::Arrival, true).now_or_never().unwrap();
        running.truncate(TURNS / 2);
        assert!((&mut request).now_or_never().is_none());
        drop(running.pop());
        assert!(request.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_work_loses_its_turn() {
        let (turns, started_at) = (Turns::default(), Instant::now());
        let _stuck = take_all(&turns).await;
        drop(join_line(&turns, true).await);
        assert_eq!(started_at.elapsed(), Work::Arrival.max_time());
    }
}
