//! Decides which bindings an exchange link needs on its upstream. Pure.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use admin_api::links::federation::FederationLink;
use amq_protocol_types::{AMQPValue, FieldTable};
use metadata::arguments;
use metadata::objects::Name;
use metadata::objects::binding::Binding;

/// The argument to which each link that a binding crosses prepends an entry.
const TRAIL: &str = "x-bound-from";

/// The routing key and the canonical arguments, which are all that matters upstream.
pub(super) type Key = (Name, String);

/// The distinct bindings of the local exchange, each with the number of its destinations.
#[derive(Debug, Default)]
pub(super) struct Bindings(BTreeMap<Key, (usize, Arc<Binding>)>);

pub(super) fn key_of(binding: &Binding) -> Key {
    (Name::clone(&binding.routing_key), arguments::canonical(&binding.arguments))
}

impl Bindings {
    /// Applies additions (`true`) and removals. Returns those for the upstream, additions first, so that
    /// a message that matches both an old and a new binding is never missed.
    pub(super) fn apply(
        &mut self,
        mut changes: Vec<(bool, Arc<Binding>)>,
    ) -> Vec<(bool, Arc<Binding>)> {
        changes.sort_by_key(|(is_added, _)| !is_added);
        let net = changes.into_iter().filter_map(|(is_added, binding)| {
            match (self.0.entry(key_of(&binding)), is_added) {
                (Entry::Vacant(entry), true) => {
                    Some((true, Arc::clone(&entry.insert((1, binding)).1)))
                }
                (Entry::Vacant(_), false) => None,
                (Entry::Occupied(entry), false) if entry.get().0 == 1 => {
                    Some((false, entry.remove().1))
                }
                (Entry::Occupied(mut entry), _) => {
                    let (count, _) = entry.get_mut();
                    *count = if is_added { *count + 1 } else { *count - 1 };
                    None
                }
            }
        });
        net.collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Binding>> + Clone {
        self.0.values().map(|(_, binding)| binding)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

/// The arguments of the upstream's copy of a binding; `None` if no message may come that way.
///
/// `suffix` is that of the link's exchange. With it, the bindings of the old and the new exchange remain
/// distinct on the next upstream of a chain.
pub(super) fn upstream_arguments(
    link: &FederationLink,
    upstream_cluster: &str,
    suffix: &str,
    local: &FieldTable,
) -> Option<FieldTable> {
    let trail =
        local.inner().get(TRAIL).and_then(AMQPValue::as_array).map_or(&[][..], |it| it.as_slice());
    let entries = || trail.iter().filter_map(AMQPValue::as_field_table);
    let is_upstream = |entry: &FieldTable| {
        arguments::string(entry, "cluster-name").as_deref() == Some(upstream_cluster)
            && arguments::string(entry, "vhost").as_deref() == Some(&link.uri().vhost)
    };
    let remaining = entries()
        .next()
        .map(|last| arguments::integer(last, "hops").unwrap_or(0).saturating_sub(1));
    let hops = remaining.unwrap_or(i64::MAX).min(link.upstream.max_hops.into());
    let hops = i16::try_from(hops).ok().filter(|hops| *hops > 0 && !entries().any(is_upstream))?;

    let text = |text: &str| AMQPValue::LongString(text.into());
    let own = FieldTable::from(BTreeMap::from([
        ("cluster-name".into(), text(&link.cluster_name)),
        ("vhost".into(), text(link.vhost())),
        ("exchange".into(), text(&format!("{}:{}{suffix}", link.vhost(), link.name))),
        ("hops".into(), AMQPValue::ShortInt(hops)),
    ]));
    let trail: Vec<_> =
        [AMQPValue::FieldTable(own)].into_iter().chain(trail.iter().cloned()).collect();
    let mut arguments = local.clone();
    arguments.insert(TRAIL.into(), AMQPValue::FieldArray(trail.into()));
    // No message has the trail as a header. The local binding drops what this lets through.
    if arguments::string(local, "x-match").as_deref() == Some("all-with-x") {
        arguments.insert("x-match".into(), text("all"));
    }
    Some(arguments)
}

#[cfg(test)]
mod tests {
    use metadata::objects::binding::Destination;
    use serde_json::json;

    use super::*;
    use crate::federation::stamp::tests::link;

    fn changes(bindings: &mut Bindings, text: &str) -> String {
        let parse = |word: &str| {
            let (key, queue) = word.get(1..).unwrap().split_once('>').unwrap();
            let (routing_key, destination) = (key.into(), Destination::Queue(queue.into()));
            let binding = Binding {
                vhost: "/".into(),
                source: "x".into(),
                destination,
                routing_key,
                arguments: <_>::default(),
            };
            (word.starts_with('+'), Arc::new(binding))
        };
        let net = bindings.apply(text.split(' ').map(parse).collect());
        net.iter()
            .flat_map(|(is_added, it)| [if *is_added { "+" } else { "-" }, &it.routing_key])
            .collect()
    }

    #[test]
    fn a_key_stays_while_any_queue_needs_it() {
        let mut bindings = Bindings::default();
        assert_eq!(changes(&mut bindings, "+a>1 +a>2 +b>1"), "+a+b");
        assert_eq!(changes(&mut bindings, "-a>1 -b>1 +b>2"), "");
        assert_eq!(changes(&mut bindings, "-a>2 +c>2"), "+c-a");
    }

    #[test]
    fn a_binding_crosses_as_many_links_as_a_message_and_never_returns() {
        let link = link("exchange", &json!({"uri": "amqp://far/up", "max-hops": 3}));
        for (trail, expected) in [
            (json!([]), Some(3)),
            (json!([{"hops": 9}]), Some(3)),
            (json!([{"hops": 2}]), Some(1)),
            (json!([{"hops": 1}]), None),
            (json!([{"hops": 9}, {"cluster-name": "there", "vhost": "up"}]), None),
            (json!([{"hops": 9}, {"cluster-name": "there", "vhost": "other"}]), Some(3)),
        ] {
            let local =
                admin_api::from_json::table(json!({ TRAIL: trail }).as_object().unwrap()).unwrap();
            let hops = upstream_arguments(&link, "there", " A", &local).map(|arguments| {
                let own = &arguments.inner()[TRAIL].as_array().unwrap().as_slice()[0];
                arguments::integer(own.as_field_table().unwrap(), "hops").unwrap()
            });
            assert_eq!(hops, expected, "{trail}");
        }
    }
}
