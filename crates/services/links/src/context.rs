//! The definition and resources that a link shares with its endpoints.

use std::sync::Arc;

use admin_api::links::{EndpointUri, LinkSpec, Owner, QueueTarget, StoredShovel};
use gateway::context::GatewayContext;
use model::message::Message;

use crate::budget::LinkBudget;
use crate::checkpoint::Checkpoint;
use crate::endpoint::{DestinationChannels, EndpointResult, SourceChannels};
use crate::federation::stamp::MAX_STAMP_BYTES;
use crate::job::Definition;
use crate::rewrite::Rewriter;
use crate::{LinkHost, exchange_queue, federation, local, remote, static_shovel};

pub(crate) struct LinkContext {
    pub(crate) gateway: Arc<GatewayContext>,
    pub(crate) host: Arc<dyn LinkHost>,
    pub(crate) definition: Definition,
    /// `None` if an administrator created the link.
    pub(crate) owner: Option<Owner>,
    pub(crate) spec: LinkSpec,
    pub(crate) budget: LinkBudget,
    pub(crate) checkpoint: Checkpoint,
    /// That of a shovel. A federation link stamps messages according to its connection.
    pub(crate) rewriter: Option<Rewriter>,
}

impl LinkContext {
    /// Fails if the definition is invalid.
    pub(crate) fn new(
        gateway: Arc<GatewayContext>,
        host: Arc<dyn LinkHost>,
        definition: Definition,
        mut budget: LinkBudget,
    ) -> Result<Self, String> {
        let state = gateway.metadata_store.state();
        let (spec, owner, rewriter) = match &definition {
            Definition::Shovel(shovel) => {
                let StoredShovel { definition, owner, .. } =
                    StoredShovel::from_parameter(shovel).ok_or("unknown format; set it again")?;
                let spec = LinkSpec::of_shovel(&shovel.name, &definition)
                    .map_err(|reason| format!("invalid definition: {reason}"))?;
                let rewriter =
                    Rewriter::new(&spec, &host.cluster_name(&state), shovel, owner.is_none());
                (spec, owner, Some(rewriter))
            }
            Definition::Federation(link) => {
                (link.spec(&state), link.upstream.definition.owner.clone(), None)
            }
        };
        let empty = Message::from_parts("", "", &[0, 0], b"");
        let growth =
            rewriter.as_ref().map_or(MAX_STAMP_BYTES, |it| it.apply(&empty, 0).encoded_len());
        budget.message_overhead += growth as u64;
        let checkpoint = Checkpoint::new(&state, definition.lock_id());
        Ok(Self { gateway, host, definition, owner, spec, budget, checkpoint, rewriter })
    }

    /// The context of an earlier definition of the same link.
    pub(crate) fn for_definition(&self, definition: Definition) -> Result<Self, String> {
        Self::new(
            Arc::clone(&self.gateway),
            Arc::clone(&self.host),
            definition,
            self.budget.clone(),
        )
    }

    /// Each `attempt` takes the next of the alternative URIs.
    pub(crate) async fn run_source(
        self: Arc<Self>,
        attempt: usize,
        channels: SourceChannels,
    ) -> EndpointResult {
        let uri = &self.spec.source.uris[attempt % self.spec.source.uris.len()];
        match &self.definition {
            Definition::Shovel(shovel) => {
                Box::pin(static_shovel::declare(&self, shovel, "source", uri)).await?;
                let queue = Box::pin(exchange_queue::prepare(&self, shovel, attempt)).await?;
                self.consume(uri, queue, channels).await
            }
            Definition::Federation(link) => {
                Box::pin(federation::run_source(&self, link, uri, channels)).await
            }
        }
    }

    /// `queue` is the one that an exchange source must bind.
    pub(crate) async fn consume(
        &self,
        uri: &EndpointUri,
        queue: Option<QueueTarget>,
        channels: SourceChannels,
    ) -> EndpointResult {
        let Some(address) = &uri.remote else {
            return Box::pin(local::run_source(self, uri, queue, channels)).await;
        };
        Box::pin(remote::run_source(self, (uri, address), queue, channels)).await
    }

    pub(crate) async fn run_destination(
        self: Arc<Self>,
        attempt: usize,
        channels: DestinationChannels,
    ) -> EndpointResult {
        let spec = &self.spec.destination;
        let uri = &spec.uris[attempt % spec.uris.len()];
        if let Some(shovel) = self.definition.shovel() {
            Box::pin(static_shovel::declare(&self, shovel, "destination", uri)).await?;
        }
        let Some(address) = &uri.remote else {
            return Box::pin(local::run_destination(&self, uri, channels)).await;
        };
        let serve =
            async |client| Ok(remote::serve_destination(client, &spec.target, channels).await);
        Box::pin(remote::run(&self, "destination", uri, address, serve)).await
    }
}
