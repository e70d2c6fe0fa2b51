//! openraft's network traits, implemented on top of [`Transport`](crate::api::Transport).

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, Stream};
use futures_util::{StreamExt, TryStreamExt};
use model::codec;
use model::id::NodeId;
use openraft::async_runtime::Select2;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{AppendResult, SnapshotResponse, TransferLeaderResponse};
use openraft::type_config::TypeConfigExt;
use tokio::sync::watch;

use crate::api::RequestError;
use crate::links::Links;
use crate::rpc::Request;
use crate::session::{AppendSession, AppendSessions, Route, wait_connected};
use crate::snapshot::SnapshotPayload;
use crate::snapshot_transfer::SnapshotSender;
use crate::types::{
    AppendRequest, Snapshot, TransferRequest, Types, Vote, VoteRequest, VoteResponse,
};

/// Creates the clients of one group.
pub(crate) struct NetworkFactory {
    pub(crate) links: Arc<Links>,
    pub(crate) sessions: Arc<AppendSessions>,
    /// Dropped when the openraft instance stops.
    pub(crate) running: watch::Sender<()>,
    /// See [`Route::delays_commits`].
    pub(crate) delays_commits: bool,
    /// Also provides the address, transport and state machine for all other RPCs.
    pub(crate) snapshot_sender: SnapshotSender,
}

/// Sends one group's RPCs to one member.
pub(crate) struct PeerClient {
    route: Route,
    running: watch::Receiver<()>,
    snapshot_sender: SnapshotSender,
}

impl RaftNetworkFactory<Types> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, (): &()) -> PeerClient {
        let route = Route {
            address: self.snapshot_sender.address.clone(),
            to: NodeId(target),
            transport: Arc::clone(&self.snapshot_sender.transport),
            links: Arc::clone(&self.links),
            sessions: Arc::clone(&self.sessions),
            delays_commits: self.delays_commits,
        };
        let (running, snapshot_sender) = (self.running.subscribe(), self.snapshot_sender.clone());
        PeerClient { route, running, snapshot_sender }
    }
}

impl PeerClient {
    async fn request(&self, request: Request, option: &RPCOption) -> RpcResult<Bytes> {
        let Route { to, transport, .. } = &self.route;
        let reply = transport.request(*to, request.encode(), option.hard_ttl()).await;
        reply.map_err(|error| match error {
            RequestError::NotConnected => RPCError::Unreachable(Unreachable::new(&error)),
            RequestError::TimedOut | RequestError::Refused(_) => network_error(&error),
        })
    }
}

fn network_error(error: &(impl Error + 'static)) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(error))
}

type RpcResult<T> = Result<T, RPCError<Types>>;
type ResponseStream<'s> = BoxStream<'s, RpcResult<AppendResult<Types>>>;

impl NetStreamAppend<Types> for PeerClient {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, RpcResult<ResponseStream<'s>>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        // openraft polls a session to its end even after it has stopped, and a session would wait
        // for as long as its follower is down.
        let stopped = self.running.changed();
        let session = AppendSession::new(self.route.clone(), input).take_until(stopped);
        let session: ResponseStream<'s> = Box::pin(session.map_ok(|it| it.map_err(Into::into)));
        Box::pin(std::future::ready(Ok(session)))
    }
}

impl NetVote<Types> for PeerClient {
    async fn vote(&mut self, request: VoteRequest, option: RPCOption) -> RpcResult<VoteResponse> {
        let term = request.vote.leader_id.term;
        let request = Request::Vote { group: self.route.address.get(), request };
        let reply = self.request(request, &option).await;
        let response: RpcResult<VoteResponse> =
            reply.and_then(|reply| codec::decode(&reply).map_err(|error| network_error(&error)));
        // Report rejections so that the supervisor does not wait for an election that is lost.
        if !response.as_ref().is_ok_and(|response| response.vote_granted) {
            self.snapshot_sender.state_machine.ballot.on_rejected(term, self.route.to);
        }
        response
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest,
        option: RPCOption,
    ) -> RpcResult<VoteResponse> {
        let request = Request::PreVote { group: self.route.address.get(), request };
        let reply = self.request(request, &option).await?;
        codec::decode(&reply).map_err(|error| network_error(&error))
    }
}

impl NetTransferLeader<Types> for PeerClient {
    async fn transfer_leader(
        &mut self,
        request: TransferRequest,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        let request = Request::Transfer { group: self.route.address.get(), request };
        self.request(request, &option).await?;
        Ok(Ok(()))
    }
}

impl NetSnapshot<Types> for PeerClient {
    type SnapshotData = SnapshotPayload;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let Route { to, links, .. } = &self.route;
        if links.generation(*to).is_none() {
            // Wait for a reconnect instead of retrying, then fail so that openraft picks the latest
            // snapshot.
            drop(snapshot);
            let connected = pin!(wait_connected(links.watch(*to), 0));
            return Err(match Types::select2(cancel, connected).await {
                Select2::First(closed) => StreamingError::Closed(closed),
                Select2::Second(_) => {
                    StreamingError::from(network_error(&RequestError::NotConnected))
                }
            });
        }
        let _guard = self.route.sessions.track_snapshot_send();
        let transfer = self.snapshot_sender.send(*to, vote, snapshot);
        match Types::select2(cancel, transfer).await {
            Select2::First(closed) => Err(StreamingError::Closed(closed)),
            Select2::Second(Ok(vote)) => Ok(SnapshotResponse::new(vote)),
            // `Unreachable` makes openraft back off, which suits every cause.
            Select2::Second(Err(error)) => {
                let node = self.route.transport.node_name(*to);
                let group = self.snapshot_sender.state_machine.display_name.as_str();
                tracing::warn!(group, %node, %error, "failed to send snapshot; retrying");
                Err(StreamingError::Unreachable(Unreachable::new(&error)))
            }
        }
    }
}

impl NetBackoff<Types> for PeerClient {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}
