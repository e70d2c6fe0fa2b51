//! The requests of clients and of other nodes.

use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi as _;
use admin_api::body::cluster::{DrainFailure, DrainReport};
use admin_api::request::{AdminRequest, Answer, Nodes, Request as _};
use admin_api::view::config::{ConfigSetting, ReloadReport};
use admin_api::view::raft::RaftMember;
use bytes::Bytes;
use client_api::request::{self, Request};
use futures_util::future::BoxFuture;
use metadata::access::{Access, Right};
use metadata::command::{Command, DeclareExchange, DeclareQueue, InitialMembers};
use metadata::objects::binding::{Binding, Destination};
use metadata::refusal::Refusal;
use model::id::NodeId;

use super::{FakeNode, LOCAL_ID};

impl FakeNode {
    pub(super) fn perform_as(&self, access: &Access, request: Request) -> Result<(), Refusal> {
        let (vhost, user) = (Arc::clone(&access.vhost), Arc::clone(&access.user.name));
        let to_binding = |binding: request::Binding| Binding {
            vhost: Arc::clone(&access.vhost),
            source: binding.source.into(),
            destination: if binding.to_queue {
                Destination::Queue(binding.destination.into())
            } else {
                Destination::Exchange(binding.destination.into())
            },
            routing_key: binding.routing_key.into(),
            arguments: binding.arguments,
        };
        let command = match request {
            Request::QueueDeclare(declare) => {
                let state = self.inner.lock().state.clone();
                access.check_queue(&state, Right::Configure, &declare.queue)?;
                Command::DeclareQueue(DeclareQueue {
                    vhost,
                    name: declare.queue.into(),
                    generated: false,
                    durable: declare.durable,
                    auto_delete: declare.auto_delete,
                    exclusive_owner: None,
                    home: LOCAL_ID,
                    members: Vec::new(),
                    offline_members: Vec::new(),
                    arguments: declare.arguments,
                    user,
                })
            }
            Request::QueueDelete { queue, if_empty, .. } => {
                let id = self.queue_id(&vhost, &queue)?;
                if if_empty && !self.inner.lock().queues[&id].is_empty() {
                    return Err(Refusal::in_use(format!(
                        "queue '{queue}' in vhost '{vhost}' is not empty"
                    )));
                }
                Command::DeleteQueue { vhost, name: queue.into(), id: None, term: None }
            }
            Request::QueuePurge { queue, .. } => {
                let id = self.queue_id(&vhost, &queue)?;
                self.inner.lock().queues.get_mut(&id).unwrap().clear();
                return Ok(());
            }
            Request::ExchangeDeclare(declare) => Command::DeclareExchange(DeclareExchange {
                vhost,
                name: declare.exchange.into(),
                kind: declare.kind.into(),
                durable: declare.durable,
                auto_delete: declare.auto_delete,
                internal: declare.internal,
                arguments: declare.arguments,
                user,
                members: InitialMembers::default(),
            }),
            Request::ExchangeDelete { exchange, if_unused, .. } => {
                access.check_exchange(Right::Configure, &exchange)?;
                Command::DeleteExchange { vhost, name: exchange.into(), if_unused }
            }
            Request::Bind(binding) => Command::Bind(to_binding(binding)),
            Request::Unbind(binding) => Command::Unbind(to_binding(binding)),
            other => panic!("{other:?}"),
        };
        self.apply(command).map(drop)
    }

    fn handle(&self, node: NodeId, request: AdminRequest) -> Bytes {
        let unreachable = || Refusal::unavailable("node is unreachable");
        // These lock the state themselves.
        match &request {
            AdminRequest::Unacknowledged(it) => return it.reply(Ok(Some(self.held_messages()))),
            AdminRequest::Groups(it) => {
                return it.reply(Ok(self.list_groups(it.queue, it.selection)));
            }
            AdminRequest::GroupMembers(it) => {
                return it.reply(Ok(self.list_members(it.queue, it.id, it.first)));
            }
            AdminRequest::Delayed(it) => return it.reply(self.read_delayed(&it.query).map(Some)),
            _ => {}
        }
        let mut inner = self.inner.lock();
        match request {
            AdminRequest::TransferLeadership(it) if it.to == LOCAL_ID => it.reply(Ok(())),
            AdminRequest::TransferLeadership(it) => it.reply(Err(Refusal::unavailable(format!(
                "failed to transfer leadership of {}",
                it.queue
            )))),
            AdminRequest::Drain(it) if node != LOCAL_ID => it.reply(Err(unreachable())),
            AdminRequest::Drain(it) => it.reply(Ok(DrainReport {
                connections: 2,
                leaders_moved: 3,
                leaders_stayed: vec![DrainFailure {
                    vhost: Some("/".into()),
                    name: "q".into(),
                    reason: "non_stable_members".into(),
                }],
                journals_moved: 1,
                journals_stayed: vec![DrainFailure {
                    vhost: None,
                    name: "orders".into(),
                    reason: "journal has no backup".into(),
                }],
            })),
            AdminRequest::Evacuate(it) => it.reply(Ok(())),
            AdminRequest::Revive(it) => it.reply(Ok(())),
            AdminRequest::Config(it) => {
                let [key, value, origin] = ["log.level", "info", "default"].map(str::to_owned);
                it.reply(Ok(vec![ConfigSetting { key, value, origin, reloadable: true }]))
            }
            AdminRequest::ReloadConfig(it) => it.reply(Ok(ReloadReport::default())),
            AdminRequest::SetConfig(it) => it.reply(Ok(())),
            AdminRequest::Reset(it) => it.reply(Ok(())),
            AdminRequest::StartApp(it) => it.reply(Ok(())),
            AdminRequest::Shutdown(it) => it.reply(Ok(())),
            AdminRequest::SyncMetadata(it) => it.reply(Ok(())),
            AdminRequest::ReconcileNow(it) => it.reply(Ok(())),
            AdminRequest::Reconciliation(it) => it.reply(Ok(self.local_reconciliation_report())),
            AdminRequest::LostMembers(it) => {
                it.reply(Ok(inner.lost_members.iter().copied().collect()))
            }
            AdminRequest::Moves(it) => it.reply(Ok(inner.moves.clone())),
            AdminRequest::PollTap(it) => {
                inner.polled_taps.push(it.spec.clone());
                it.reply(Ok(inner.tap_batch.clone()))
            }
            AdminRequest::Shovels(it) => it.reply(Ok(inner.shovels.clone())),
            AdminRequest::RestartShovel(it) => {
                inner.shovels.retain(|status| status.vhost != it.vhost || status.name != it.name);
                it.reply(Ok(true))
            }
            AdminRequest::VerifyMember(it) => {
                let is_intact = |member: &RaftMember| member.queue == it.queue && !member.damaged;
                let is_verified = node == LOCAL_ID && inner.members.iter().any(is_intact);
                it.reply(is_verified.then_some(()).ok_or_else(unreachable))
            }
            AdminRequest::VerifyJournal(it) => it.reply(Ok(())),
            AdminRequest::AmendCopy(it) => {
                let mut copies = inner.copies.iter().flat_map(|entry| &entry.copies);
                let previous = copies
                    .find(|copy| copy.uid == it.uid)
                    .map(|copy| copy.state_file_summary.clone());
                inner.amendments.push((node, it.amendment.clone()));
                it.reply(Ok(previous.unwrap_or_default()))
            }
            AdminRequest::AbandonedDeclarations(it) => {
                let found = inner.declarations.iter().find(|saved| *saved.uid == *it.uid);
                let text = found.map(metadata::declarations::Declarations::encode);
                it.reply(
                    text.ok_or_else(|| {
                        Refusal::invalid("no declarations were saved for this journal")
                    }),
                )
            }
            AdminRequest::RecentWarnings(it) => it.reply(Ok(Vec::new())),
            AdminRequest::Discards(it) => {
                let series = inner.discards.iter();
                it.reply(Ok(series
                    .filter_map(|series| it.query.describe(series, |at| at))
                    .collect()))
            }
            AdminRequest::CloseConnection(it) => {
                inner.connections.retain(|connection| connection.name != it.name);
                inner.closed_connections.push((it.name.clone(), it.reason.clone()));
                it.reply(Ok(true))
            }
            other => panic!("{other:?}"),
        }
    }
}

impl Nodes for FakeNode {
    fn send(&self, node: NodeId, request: AdminRequest, _: Duration) -> Answer<'_, Bytes> {
        Box::pin(async move { Ok(self.handle(node, request)) })
    }

    /// The local node answers for all.
    fn send_to_all(
        &self,
        request: AdminRequest,
        _: Duration,
    ) -> BoxFuture<'_, Vec<(NodeId, Result<Bytes, Refusal>)>> {
        Box::pin(async move {
            let replies: Vec<Bytes> = match request {
                AdminRequest::JournalCopies(it) => {
                    let copies = self.inner.lock().copies.clone();
                    let concurrent_commands =
                        std::mem::take(&mut self.inner.lock().concurrent_commands);
                    for command in concurrent_commands {
                        self.apply(command).unwrap();
                    }
                    copies.into_iter().map(|copies| it.reply(Ok(copies))).collect()
                }
                AdminRequest::AbandonedJournals(it) => self
                    .inner
                    .lock()
                    .abandoned
                    .iter()
                    .map(|journals| it.reply(Ok(journals.clone())))
                    .collect(),
                request => vec![self.handle(LOCAL_ID, request)],
            };
            replies.into_iter().map(|reply| (LOCAL_ID, Ok(reply))).collect()
        })
    }
}
