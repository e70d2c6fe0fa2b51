//! Translates RabbitMQ's peer discovery backends (`docs/design/cluster.md`).

use std::net::IpAddr;

use model::address::short_node_name;

use super::Input;
use super::convert::{self, Converted, Entries};

const ADVICE: &str = "list the nodes in cluster.peers, or set cluster.discovery.addresses";

/// Translates the backend that `cluster_formation.peer_discovery_backend` selects.
pub(super) fn translate(input: &Input<'_>) -> Converted<Entries> {
    let backend = input.get("cluster_formation.peer_discovery_backend").unwrap_or("classic");
    // A backend has short names, and that of its module, such as `rabbit_peer_discovery_k8s`.
    match backend.rsplit('_').next() {
        Some("classic" | "config") => convert::cluster(input),
        Some("k8s" | "kubernetes") => kubernetes(input),
        Some("dns") => dns(input),
        _ => Err(format!("the peer discovery backend {backend} is not supported; {ADVICE}")),
    }
}

/// Returns the host of `RABBITMQ_NODENAME`.
pub(super) fn node_host<'a>(input: &Input<'a>) -> Option<&'a str> {
    Some(input.host.variable("RABBITMQ_NODENAME")?.split_once('@')?.1)
}

/// Returns the entries of a node that is named after the first of `hosts`, and resolves `records`.
pub(super) fn discover(
    input: &Input<'_>,
    records: &[&str],
    hosts: &[String],
) -> Converted<Entries> {
    let mut entries = convert::member(input, &hosts[0], hosts)?;
    let address = |record: &&str| convert::join_address(Some(record), convert::peer_port(input));
    entries.push(("cluster.discovery.addresses", convert::to_list(records.iter().map(address))));
    Ok(entries)
}

fn dns(input: &Input<'_>) -> Converted<Entries> {
    let key = "cluster_formation.dns.hostname";
    let record = input.get(key).ok_or_else(|| format!("the dns backend needs {key}"))?;
    let host = input.host;
    let is_long = host.variable("RABBITMQ_USE_LONGNAME") == Some("true");
    let local = match (node_host(input), &host.domain) {
        (Some(name), _) => name.to_owned(),
        (None, Some(domain)) if is_long => format!("{}.{domain}", host.name),
        (None, _) => host.name.clone(),
    };
    discover(input, &[record], &[local])
}

/// A pod of a `StatefulSet` is `NAME-ORDINAL.DOMAIN`, and `DOMAIN` resolves to all its pods. Every
/// pod but the seed has the seed as a peer, and so never forms a cluster alone.
fn kubernetes(input: &Input<'_>) -> Converted<Entries> {
    let option = |name: &str| {
        let variable = input.host.variable(&format!("K8S_{}", name.to_ascii_uppercase()));
        variable.or_else(|| input.get(&format!("cluster_formation.k8s.{name}")))
    };
    // A pod gets another IP address whenever it is replaced.
    let host = node_host(input).filter(|host| host.parse::<IpAddr>().is_err());
    let host = host.unwrap_or(&input.host.name);
    let (pod, domain) = host.split_once('.').unwrap_or_else(|| {
        let suffix = option("hostname_suffix").and_then(|suffix| suffix.strip_prefix('.'));
        let domain = suffix.or(input.host.domain.as_deref()).or_else(|| option("service_name"));
        (host, domain.unwrap_or("rabbitmq"))
    });
    let set = pod.rsplit_once('-').filter(|(_, ordinal)| ordinal.parse::<u32>().is_ok());
    let seed = match (option("seed_node").map(short_node_name), set) {
        (Some(seed), _) if seed.contains('.') => seed.to_owned(),
        (Some(seed), _) => format!("{seed}.{domain}"),
        (None, Some((set, _))) => {
            format!("{set}-{}.{domain}", option("ordinal_start").unwrap_or("0"))
        }
        (None, None) => {
            return Err(format!(
                "Kubernetes peer discovery needs a pod of a StatefulSet, but {pod} has no ordinal; \
                 remove the backend to run a single node, {ADVICE}"
            ));
        }
    };
    let mut hosts = vec![format!("{pod}.{domain}"), seed];
    hosts.dedup();
    // Most services list only ready pods, so the seed must find itself by its own name.
    discover(input, &[domain, &input.host.name], &hosts)
}

#[cfg(test)]
mod tests {
    use crate::Config;
    use crate::rabbitmq::{Host, translate_files};

    const K8S: &str = "cluster_formation.peer_discovery_backend = k8s\n";

    /// Returns the node's name, the record that it resolves and its peers, or the first error.
    fn summary(text: &str, domain: Option<&str>, variables: &[(&str, &str)]) -> String {
        let cookie = [("RABBITMQ_ERLANG_COOKIE", "a cookie of 16 or more")];
        let variables = cookie.iter().chain(variables);
        let host = Host {
            name: "mq-1".to_owned(),
            domain: domain.map(str::to_owned),
            variables: variables.map(|it| (it.0.to_owned(), it.1.to_owned())).collect(),
            ..Host::default()
        };
        let translation = translate_files(&[("rabbitmq.conf".into(), text.to_owned())], &[], &host);
        match Config::from_entries(translation.entries, translation.errors) {
            Ok((Config { node, cluster, .. }, _)) => {
                assert_eq!(cluster.advertised.unwrap().host, node.name);
                let peers: Vec<&str> = cluster.peers.iter().map(|it| it.name.as_str()).collect();
                format!("{} {} [{}]", node.name, cluster.discovery.addresses[0], peers.join(" "))
            }
            Err(errors) => errors[0].to_string(),
        }
    }

    #[test]
    fn every_pod_but_the_seed_has_the_seed_as_its_peer() {
        for backend in ["k8s", "kubernetes", "rabbit_peer_discovery_k8s"] {
            let text = format!(
                "cluster_formation.peer_discovery_backend = {backend}\n\
                 cluster_formation.k8s.host = kubernetes.default\n\
                 cluster_formation.classic_config.nodes.1 = rabbit@unused"
            );
            let pod = |name| summary(&text, None, &[("RABBITMQ_NODENAME", name)]);
            assert_eq!(pod("rabbit@a-b-0.s.ns"), "a-b-0.s.ns s.ns:25672 []");
            assert_eq!(pod("rabbit@a-b-10.s.ns"), "a-b-10.s.ns s.ns:25672 [a-b-0.s.ns]");
            assert!(pod("rabbit@mq-7d9f-x2k4j").contains("has no ordinal"));
        }
    }

    #[test]
    fn pod_also_resolves_its_own_name() {
        let host = Host { name: "mq-0".to_owned(), domain: Some("s".into()), ..Host::default() };
        let translation = translate_files(&[("rabbitmq.conf".into(), K8S.to_owned())], &[], &host);
        let (config, _) = Config::from_entries(translation.entries, translation.errors).unwrap();
        assert_eq!(config.cluster.discovery.addresses[1].to_string(), "mq-0:25672");
    }

    #[test]
    fn seed_can_be_chosen() {
        for (setting, peers) in [
            ("ordinal_start = 1", ""),
            ("seed_node = rabbit@mq-1", ""),
            ("seed_node = rabbit@mq-2", "mq-2.s"),
            ("seed_node = rabbit@mq-1.other", "mq-1.other"),
        ] {
            let text = format!("{K8S}cluster_formation.k8s.{setting}");
            assert_eq!(summary(&text, Some("s"), &[]), format!("mq-1.s s:25672 [{peers}]"));
        }
    }

    #[test]
    fn domain_is_derived_if_the_node_name_has_none() {
        let expected = "mq-1.s s:25672 [mq-0.s]";
        assert_eq!(summary(K8S, Some("other"), &[("K8S_HOSTNAME_SUFFIX", ".s")]), expected);
        assert_eq!(summary(K8S, Some("s"), &[("RABBITMQ_NODENAME", "rabbit@10.0.0.1")]), expected);
        assert_eq!(summary(K8S, None, &[("K8S_SERVICE_NAME", "s")]), expected);
    }

    #[test]
    fn dns_backend_resolves_its_host_name() {
        let backend = "cluster_formation.peer_discovery_backend = dns\n";
        assert!(summary(backend, None, &[]).contains("needs cluster_formation.dns.hostname"));
        let text = format!("{backend}cluster_formation.dns.hostname = all");
        assert_eq!(summary(&text, Some("lan"), &[]), "mq-1 all:25672 []");
        let long = [("RABBITMQ_USE_LONGNAME", "true")];
        assert_eq!(summary(&text, Some("lan"), &long), "mq-1.lan all:25672 []");
    }
}
