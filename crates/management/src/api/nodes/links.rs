//! The `cluster_links` field of a node.

use admin_api::view::counters::ByteCounters;
use admin_api::view::node::{ClusterLink, NodeStats};
use model::address::Address;
use serde_json::{Value, json};

use crate::sampler::{Rates, rate_details};

pub(super) fn to_json(node: &NodeStats, rates: &Rates) -> Value {
    node.links.iter().map(|link| link_to_json(&node.name, link, rates)).collect()
}

fn link_to_json(node: &str, link: &ClusterLink, rates: &Rates) -> Value {
    let details = |value: fn(&ByteCounters) -> u64| {
        rate_details(rates.counter_rate(|sample| {
            let links = &sample.nodes.get(node)?.stats.as_ref()?.links;
            Some(value(&links.iter().find(|sampled| sampled.name == link.name)?.bytes))
        }))
    };
    let split = |text: &str| Address::parse(text).map(|address| (address.host, address.port));
    let (local_host, local_port) = split(&link.local_address).unzip();
    let (peer_host, peer_port) = split(&link.peer_address).unzip();
    json!({
        "name": link.name,
        "sock_addr": local_host,
        "sock_port": local_port,
        "peer_addr": peer_host,
        "peer_port": peer_port,
        "recv_bytes": link.bytes.received,
        "send_bytes": link.bytes.sent,
        "stats": {
            "recv_bytes": link.bytes.received,
            "recv_bytes_details": details(|bytes| bytes.received),
            "send_bytes": link.bytes.sent,
            "send_bytes_details": details(|bytes| bytes.sent),
        },
    })
}
