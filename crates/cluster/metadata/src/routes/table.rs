//! The bindings of an exchange, indexed according to its type.

use std::sync::Arc;

use crate::objects::binding::Binding;
use crate::objects::exchange::{Exchange, ExchangeKind};
use crate::routes::content::Content;
use crate::routes::direct::DirectTable;
use crate::routes::federation::HopFilter;
use crate::routes::headers::HeadersTable;
use crate::routes::hop::{Hop, HopSet};
use crate::routes::modulo::ModuloTable;
use crate::routes::rendezvous::RendezvousTable;
use crate::routes::topic::TopicTrie;
use crate::routes::walk::RouteSink;

#[derive(Debug, Clone)]
pub(crate) enum BindingTable {
    /// The default exchange, which routes by queue name and stores no bindings.
    Default,
    Direct(DirectTable),
    Fanout(HopSet),
    Topic(TopicTrie),
    Headers(HeadersTable),
    ConsistentHash(RendezvousTable),
    ModulusHash(ModuloTable),
    Random(ModuloTable),
    LocalRandom(ModuloTable),
    FederationUpstream(HopSet, HopFilter),
}

impl BindingTable {
    pub(crate) fn new(exchange: &Exchange) -> Self {
        match exchange.routing_kind() {
            ExchangeKind::Direct if exchange.name.is_empty() => Self::Default,
            ExchangeKind::Direct | ExchangeKind::Delayed => Self::Direct(DirectTable::default()),
            ExchangeKind::Fanout => Self::Fanout(HopSet::default()),
            ExchangeKind::FederationUpstream => {
                Self::FederationUpstream(HopSet::default(), HopFilter::new(&exchange.arguments))
            }
            ExchangeKind::Topic => Self::Topic(TopicTrie::default()),
            ExchangeKind::Headers => Self::Headers(HeadersTable::default()),
            ExchangeKind::ConsistentHash => {
                Self::ConsistentHash(RendezvousTable::new(&exchange.arguments))
            }
            ExchangeKind::ModulusHash => Self::ModulusHash(ModuloTable::default()),
            ExchangeKind::Random => Self::Random(ModuloTable::default()),
            ExchangeKind::LocalRandom => Self::LocalRandom(ModuloTable::default()),
        }
    }

    pub(crate) fn bind(&mut self, hop: Hop, binding: &Binding) {
        match self {
            Self::Default => {}
            Self::Direct(direct) => direct.bind(Arc::clone(&binding.routing_key), hop),
            Self::Fanout(hops) | Self::FederationUpstream(hops, _) => hops.add(hop),
            Self::Topic(topic) => topic.bind(&binding.routing_key, hop),
            Self::Headers(headers) => headers.bind(&binding.arguments, hop),
            Self::ConsistentHash(rendezvous) => rendezvous.bind(hop, binding),
            Self::ModulusHash(table) | Self::Random(table) | Self::LocalRandom(table) => {
                table.bind(hop, binding);
            }
        }
    }

    pub(crate) fn unbind(&mut self, hop: &Hop, binding: &Binding) {
        match self {
            Self::Default => {}
            Self::Direct(direct) => direct.unbind(&binding.routing_key, hop),
            Self::Fanout(hops) | Self::FederationUpstream(hops, _) => hops.remove(hop),
            Self::Topic(topic) => topic.unbind(&binding.routing_key, hop),
            Self::Headers(headers) => headers.unbind(&binding.arguments, hop),
            Self::ConsistentHash(rendezvous) => rendezvous.unbind(hop, binding),
            Self::ModulusHash(table) | Self::Random(table) | Self::LocalRandom(table) => {
                table.unbind(hop, binding);
            }
        }
    }

    /// Whether routing is independent of message properties and randomness.
    pub(crate) fn depends_only_on_keys(&self) -> bool {
        match self {
            Self::Default
            | Self::Direct(_)
            | Self::Fanout(_)
            | Self::Topic(_)
            | Self::ModulusHash(_) => true,
            Self::ConsistentHash(rendezvous) => rendezvous.depends_only_on_keys(),
            Self::Headers(_)
            | Self::Random(_)
            | Self::LocalRandom(_)
            | Self::FederationUpstream(..) => false,
        }
    }

    /// Adds every hop whose binding matches one of the keys to `sink`. Exchange types that select a
    /// single destination use only the first key.
    pub(crate) fn route<'r>(
        &'r self,
        routing_keys: &[&str],
        content: &dyn Content,
        sink: &mut RouteSink<'r, '_>,
    ) {
        match self {
            Self::Default => sink.for_each_key(routing_keys, RouteSink::add_queue_by_name),
            Self::Direct(direct) => sink.for_each_key(routing_keys, |sink, key| {
                if let Some(hops) = direct.get(key) {
                    sink.add_hops(hops);
                }
            }),
            Self::Fanout(hops) => sink.add_hops(hops),
            Self::FederationUpstream(hops, filter) => {
                if filter.allows(content.headers()) {
                    sink.add_hops(hops);
                }
            }
            Self::Topic(topic) => {
                sink.for_each_key(routing_keys, |sink, key| topic.route(key, sink));
            }
            Self::Headers(headers) => headers.route(content, sink),
            Self::ConsistentHash(rendezvous) => {
                if sink.charge(rendezvous.steps(content)) {
                    sink.add_hop(rendezvous.choose(routing_keys, content));
                }
            }
            Self::ModulusHash(table) => sink.add_hop(table.select_by_key(routing_keys)),
            Self::LocalRandom(table) => {
                if sink.charge(table.len()) {
                    sink.add_hop(table.select_local(content));
                }
            }
            Self::Random(table) => {
                if !table.is_empty() {
                    sink.add_hop(table.select(content.random()));
                }
            }
        }
    }
}
