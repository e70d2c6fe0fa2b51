//! Subscriptions, and the bindings that store them.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::mqtt::StoredSubscription;
use message::table;
use model::mqtt::{
    self, FILTER_ARGUMENT, MEMBER_ARGUMENT, OPTIONS_ARGUMENT, SHARE_PREFIX, SHARED_QUEUE_PREFIX,
};
use rmqtt_codec::v5::{QoS, RetainHandling, SubscriptionOptions};

use crate::message::Outgoing;
use crate::packet::MAX_LENGTH;

/// Each delivery is compared with every wildcard filter, and a shared subscription has a consumer.
const MAX_PATTERNS: usize = 1024;

/// The queue from which a subscription is served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    /// One of [`mqtt::session_queues`]. Index 0 is consumed if it exists, but never declared.
    Own(usize),
    /// The queue of the shared subscription with this filter, which starts with `$share/`.
    Shared(String),
}

impl Source {
    pub(crate) fn queue_name(&self, client_id: &str) -> String {
        match self {
            Self::Own(index) => std::mem::take(&mut mqtt::session_queues(client_id)[*index]),
            Self::Shared(filter) => filter.replacen(SHARE_PREFIX, SHARED_QUEUE_PREFIX, 1),
        }
    }
}

/// The part of a filter that topics are matched against; `None` if it is invalid or too long.
pub(crate) fn topic_filter(filter: &str) -> Option<&str> {
    let Some(shared) = filter.strip_prefix(SHARE_PREFIX) else {
        return (filter.len() <= 255 && mqtt::is_valid_filter(filter)).then_some(filter);
    };
    let (group, filter) = shared.split_once('/')?;
    let fits = SHARED_QUEUE_PREFIX.len() + shared.len() <= 255;
    (fits && mqtt::is_valid_topic(group) && mqtt::is_valid_filter(filter)).then_some(filter)
}

#[derive(Debug, Clone)]
pub(crate) struct Subscription {
    pub(crate) source: Source,
    pub(crate) options: SubscriptionOptions,
    pub(crate) id: Option<NonZeroU32>,
    /// The binding. A second one remains if a connection ends while it replaces the first.
    pub(crate) bindings: Vec<StoredSubscription>,
}

impl Subscription {
    /// Returns `None` for an invalid filter.
    pub(crate) fn new(
        filter: &str,
        mut options: SubscriptionOptions,
        id: Option<NonZeroU32>,
        client_id: &str,
    ) -> Option<Self> {
        let topic_filter = topic_filter(filter)?;
        let mut arguments = FieldTable::default();
        let source = if filter.starts_with(SHARE_PREFIX) {
            // A message that one member leaves unacknowledged goes to another, which QoS 2 forbids.
            options.qos = options.qos.min(QoS::AtLeastOnce);
            let member = Source::Own(1).queue_name(client_id);
            arguments.insert(MEMBER_ARGUMENT.into(), AMQPValue::LongString(member.into()));
            Source::Shared(filter.to_owned())
        } else {
            Source::Own(1)
        };
        let binding_key = mqtt::routing_key(topic_filter);
        if mqtt::filter_of_key(&binding_key) != filter {
            arguments.insert(FILTER_ARGUMENT.into(), AMQPValue::LongString(filter.into()));
        }
        if options != default_options(&source) || id.is_some() {
            let mut table = FieldTable::default();
            table.insert("qos".into(), AMQPValue::ShortShortUInt(options.qos.into()));
            table.insert("no-local".into(), AMQPValue::Boolean(options.no_local));
            table.insert(
                "retain-as-published".into(),
                AMQPValue::Boolean(options.retain_as_published),
            );
            table.insert(
                "retain-handling".into(),
                AMQPValue::ShortShortUInt(options.retain_handling.into()),
            );
            if let Some(id) = id {
                table.insert("id".into(), AMQPValue::LongUInt(id.get()));
            }
            arguments.insert(OPTIONS_ARGUMENT.into(), AMQPValue::FieldTable(table));
        }
        let binding =
            StoredSubscription { queue: source.queue_name(client_id), binding_key, arguments };
        Some(Self { source, options, id, bindings: vec![binding] })
    }

    /// Reads a binding, which RabbitMQ, an import or an operator may have written.
    pub(crate) fn load(binding: StoredSubscription, client_id: &str) -> Option<(String, Self)> {
        let encoded = table::encode(&binding.arguments);
        let argument = |name| table::get(&encoded[4..], name);
        let stored_filter = argument(FILTER_ARGUMENT).and_then(|value| value.as_text());
        let filter =
            stored_filter.map_or_else(|| mqtt::filter_of_key(&binding.binding_key), String::from);
        // The permissions were checked for the key.
        topic_filter(&filter).filter(|filter| mqtt::routing_key(filter) == binding.binding_key)?;
        let sources = if filter.starts_with(SHARE_PREFIX) {
            vec![Source::Shared(filter.clone())]
        } else {
            vec![Source::Own(0), Source::Own(1)]
        };
        let source =
            sources.into_iter().find(|source| source.queue_name(client_id) == binding.queue)?;
        let option = |name| table::get(argument(OPTIONS_ARGUMENT)?.bytes, name);
        let flag = |name| option(name).is_some_and(|value| value.bytes == [1]);
        let qos = option("qos")
            .and_then(|value| QoS::try_from(u8::try_from(value.as_integer()?).ok()?).ok());
        let highest = match source {
            Source::Own(0) => QoS::AtMostOnce,
            Source::Own(_) => QoS::ExactlyOnce,
            Source::Shared(_) => QoS::AtLeastOnce,
        };
        let options = SubscriptionOptions {
            qos: qos.unwrap_or(default_options(&source).qos).min(highest),
            no_local: flag("no-local"),
            retain_as_published: flag("retain-as-published"),
            retain_handling: RetainHandling::AtSubscribe,
        };
        let id =
            option("id").and_then(|value| NonZeroU32::new(value.as_integer()?.try_into().ok()?));
        let id = id.filter(|id| id.get() as usize <= MAX_LENGTH);
        Some((filter, Self { source, options, id, bindings: vec![binding] }))
    }
}

/// The options of a binding without arguments.
fn default_options(source: &Source) -> SubscriptionOptions {
    let qos = if *source == Source::Own(0) { QoS::AtMostOnce } else { QoS::AtLeastOnce };
    SubscriptionOptions { qos, ..SubscriptionOptions::default() }
}

/// The combined options of the subscriptions for which a message is delivered.
#[derive(Debug)]
pub(crate) struct Match {
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) ids: Vec<NonZeroU32>,
    /// Whether a filter matches the topic itself, so that the subscription's permission covers it.
    pub(crate) is_exact: bool,
}

/// The subscriptions of a session, by filter.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    exact: BTreeMap<String, Box<Subscription>>,
    /// Those whose binding keys have wildcards, and the shared ones.
    patterns: BTreeMap<String, Box<Subscription>>,
    no_local_count: usize,
}

fn is_pattern(filter: &str) -> bool {
    filter.contains(['+', '#', '*']) || filter.starts_with(SHARE_PREFIX)
}

impl Subscriptions {
    pub(crate) fn get(&self, filter: &str) -> Option<&Subscription> {
        self.exact.get(filter).or_else(|| self.patterns.get(filter)).map(Box::as_ref)
    }

    pub(crate) fn has_room_for(&self, filter: &str) -> bool {
        self.patterns.len() < MAX_PATTERNS || !is_pattern(filter) || self.get(filter).is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.patterns.is_empty()
    }

    pub(crate) fn has_no_local(&self) -> bool {
        self.no_local_count > 0
    }

    pub(crate) fn insert(&mut self, filter: String, subscription: Subscription) {
        self.remove(&filter);
        self.no_local_count += usize::from(subscription.options.no_local);
        let map = if is_pattern(&filter) { &mut self.patterns } else { &mut self.exact };
        map.insert(filter, Box::new(subscription));
    }

    pub(crate) fn remove(&mut self, filter: &str) -> Option<Subscription> {
        let removed = self.exact.remove(filter).or_else(|| self.patterns.remove(filter))?;
        self.no_local_count -= usize::from(removed.options.no_local);
        Some(*removed)
    }

    /// Decides how a message from `source` is delivered, if at all. The exchange routes more than
    /// MQTT allows: it knows neither `$` topics nor No Local, and takes dots for separators.
    pub(crate) fn find(
        &self,
        source: &Source,
        message: &Outgoing<'_>,
        client_id: &str,
    ) -> Option<Match> {
        let topic = message.topic.as_str();
        let matching = || {
            let patterns = self.patterns.iter().filter(|(filter, subscription)| match source {
                Source::Shared(_) => {
                    subscription.source == *source
                        && topic_filter(filter).is_some_and(|it| mqtt::matches(it, topic))
                }
                Source::Own(_) => {
                    matches!(subscription.source, Source::Own(_)) && mqtt::matches(filter, topic)
                }
            });
            let exact = self.exact.get(topic).filter(|_| matches!(source, Source::Own(_)));
            patterns.map(|(_, subscription)| subscription).chain(exact)
        };
        let new_match = |qos, is_exact| Match { qos, retain: false, ids: Vec::new(), is_exact };
        let (mut found, mut has_own) = (None, false);
        let mut add = |subscription: &Subscription, is_exact: bool| {
            let Subscription { options, id, .. } = subscription;
            if !(options.no_local && message.is_from(client_id)) {
                let found = found.get_or_insert(new_match(options.qos, is_exact));
                found.qos = found.qos.max(options.qos);
                found.retain |= options.retain_as_published && message.is_retained();
                found.ids.extend(id);
            }
        };
        for subscription in matching().filter(|it| it.source == *source) {
            has_own = true;
            add(subscription, true);
        }
        if has_own {
            return found;
        }
        let bound = self.bound_to(source, message.message.routing_key());
        if bound.is_empty() {
            // Another binding has routed the message, or its subscription has ended.
            if matching().next().is_none() {
                return Some(new_match(QoS::AtLeastOnce, false));
            }
            // A subscription that has left the former queue for QoS 0 still has messages there.
            matching().for_each(|subscription| add(subscription, true));
        }
        // A routing key does not say which of its dots belong to a level.
        for (filter, subscription) in bound.into_iter().filter(|_| !topic.contains('.')) {
            if mqtt::matches(&mqtt::topic_of_key(mqtt::without_group(filter)), topic) {
                add(subscription, false);
            }
        }
        found
    }

    /// The subscriptions of `source` whose bindings match `key`, by the rules of the exchange.
    fn bound_to(&self, source: &Source, key: &str) -> Vec<(&str, &Subscription)> {
        // A further level makes `$` an ordinary character.
        let topic = format!("/{}", mqtt::topic_of_key(key));
        let matches = |key: &str| mqtt::matches(&format!("/{}", mqtt::filter_of_key(key)), &topic);
        let patterns = self.patterns.iter().filter(|(_, it)| matches(&it.bindings[0].binding_key));
        let exact = self.exact.iter().filter(|(_, it)| it.bindings[0].binding_key == key);
        let bound = patterns.chain(exact).filter(|(_, it)| it.source == *source);
        bound.map(|(filter, subscription)| (filter.as_str(), &**subscription)).collect()
    }
}
