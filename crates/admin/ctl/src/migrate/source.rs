//! The RabbitMQ cluster that is migrated.

use std::time::Duration;

use admin_api::links::{EndpointUri, RemoteUri};
use serde_json::Value;
use ureq::http::Uri;

use super::changes::Version;
use super::check::{Finding, Inventory, Level};
use super::queues::{self, Queue, Queues};
use super::state::{Header, Phase, unix_time};
use super::{http, is_selected, text};
use crate::cli::{ConnectionOptions, MigrateOptions};
use crate::client::{Client, elements, encode_segment};
use crate::connectivity;
use crate::exit::{CommandError, Exit, Result};

const DEFAULT_PASSWORD: &str = "guest";
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Source<'a> {
    options: &'a MigrateOptions,
    client: Client,
    overview: Value,
    is_https: bool,
    pub(super) amqp: AmqpAddress,
}

/// The parts of an AMQP URI before and after the virtual host. Contains the password.
#[derive(Clone)]
pub(super) struct AmqpAddress {
    base: String,
    query: String,
    pub(super) remote: RemoteUri,
}

impl AmqpAddress {
    /// Adds credentials to `amqp[s]://HOST[:PORT][?QUERY]`.
    pub(super) fn new(uri: &str, user: &str, password: &str) -> Result<Self> {
        let invalid = |reason: &str| usage(format!("invalid --source-amqp-uri: {reason}"));
        let parsed: EndpointUri = uri.parse().map_err(|reason: String| invalid(&reason))?;
        let (address, query) = uri.split_at(uri.find('?').unwrap_or(uri.len()));
        let (scheme, host) = address.split_once("://").unwrap_or_default();
        let host = host.trim_end_matches('/');
        let Some(remote) = parsed.remote.filter(|_| !host.contains(['@', '/'])) else {
            return Err(invalid("it needs a host, and must have no credentials or virtual host"));
        };
        let (user, password) = (encode_segment(user), encode_segment(password));
        Ok(Self {
            base: format!("{scheme}://{user}:{password}@{host}"),
            query: query.to_owned(),
            remote,
        })
    }

    /// Connects to the address and returns findings. Fails if the address is Leveret's although
    /// the source is not, because each shovel would then feed its own queue forever.
    pub(super) fn probe(
        &self,
        is_source_leveret: bool,
        is_https: bool,
        has_streams: bool,
    ) -> Result<Vec<Finding>> {
        let (host, port) = (self.remote.host.as_str(), self.remote.port);
        let object = format!("AMQP address {host}:{port}");
        let warning = |detail: &str| Finding::new(Level::Warning, "", &object, detail);
        let mut findings = Vec::new();
        let is_leveret = if self.remote.tls.is_some() {
            // The certificate files of the URI may be only on the nodes, so there is no handshake.
            connectivity::connect(host, port, PROBE_TIMEOUT).map(|_| false)
        } else {
            // Leveret's `product` property is "RabbitMQ".
            connectivity::read_connection_start(host, port, PROBE_TIMEOUT)
                .map(|start| String::from_utf8_lossy(&start).contains("leveret_version"))
        };
        match is_leveret {
            Ok(true) if !is_source_leveret => {
                return Err(usage(format!(
                    "the {object} belongs to Leveret; give RabbitMQ's with --source-amqp-uri"
                )));
            }
            Ok(_) => {}
            Err(error) if has_streams => {
                let detail = format!(
                    "failed to connect: {error}. The command must read the last messages of \
                     streams; give --source-amqp-uri, or run it on a node"
                );
                findings.push(Finding::new(Level::Error, "", &object, &detail));
            }
            Err(error) => findings.push(warning(&format!(
                "failed to connect: {error}. If the nodes cannot reach it either, give \
                 --source-amqp-uri"
            ))),
        }
        if is_https && self.remote.tls.is_none() {
            findings.push(warning(
                "the password and the messages travel unencrypted; give an amqps --source-amqp-uri",
            ));
        }
        Ok(findings)
    }

    pub(super) fn uri(&self, vhost: &str) -> String {
        format!("{}/{}{}", self.base, encode_segment(vhost), self.query)
    }
}

impl<'a> Source<'a> {
    pub(super) fn connect(options: &'a MigrateOptions, timeout: Duration) -> Result<Self> {
        let url = options.source_url.as_deref().unwrap_or_default();
        // Errors show the URL, so it must not contain a password.
        let uri =
            url.parse::<Uri>().ok().filter(|uri| uri.scheme().is_some() && !url.contains('@'));
        let host = uri.as_ref().and_then(Uri::host).ok_or_else(|| {
            usage("the source must be a URL without credentials, such as http://rabbit:15672")
        })?;
        let password = options.source_password.as_deref().unwrap_or(DEFAULT_PASSWORD);
        let connection = ConnectionOptions {
            url: Some(url.to_owned()),
            socket: None,
            target_node: None,
            user: Some(options.source_user.clone()),
            password: Some(password.to_owned()),
            password_stdin: false,
            ca_cert: options.source_cacert.clone(),
            client_cert: None,
            client_key: None,
        };
        let client = Client::new(connection, timeout);
        let overview = get(&client, "overview")?;
        if overview["disable_stats"] == true {
            return Err(CommandError::data(
                "RabbitMQ reports no statistics; enable them in its management plugin",
            ));
        }
        let is_https = uri.as_ref().and_then(Uri::scheme_str) == Some("https");
        let amqp_uri =
            options.source_amqp_uri.clone().or_else(|| listener_uri(&overview, host, is_https));
        let amqp_uri = amqp_uri
            .ok_or_else(|| usage("RabbitMQ reports no AMQP listener; give --source-amqp-uri"))?;
        let amqp = AmqpAddress::new(&amqp_uri, &options.source_user, password)?;
        Ok(Self { options, client, overview, is_https, amqp })
    }

    fn is_leveret(&self) -> bool {
        text(&self.overview, "node").starts_with("leveret@")
    }

    /// A version that cannot be parsed counts as the one that Leveret follows.
    fn version(&self) -> Version {
        let mut parts = text(&self.overview, "rabbitmq_version").split('.');
        let mut next = || parts.next()?.parse::<u32>().ok();
        next().zip(next()).unwrap_or((4, 3))
    }

    pub(super) fn probe_amqp(&self, queues: &Queues) -> Result<Vec<Finding>> {
        self.amqp.probe(self.is_leveret(), self.is_https, queues.values().any(Queue::is_stream))
    }

    /// The header of a new migration. Fails if the source is the target, whose global parameters
    /// are given.
    pub(super) fn header(&self, target_parameters: &Value) -> Result<Header> {
        let parameters = get(&self.client, "global-parameters")?;
        let id = cluster_id(&parameters);
        // An earlier import of RabbitMQ's definitions may have copied the ID.
        if self.is_leveret() && id.is_some() && id == cluster_id(target_parameters) {
            return Err(usage("the source is this cluster; give RabbitMQ's management URL"));
        }
        let mut vhosts = self.options.only_vhosts.clone();
        vhosts.sort();
        vhosts.dedup();
        Ok(Header {
            source_id: id.unwrap_or_else(|| text(&self.overview, "cluster_name")).to_owned(),
            source_url: self.options.source_url.clone().unwrap_or_default(),
            source_user: self.options.source_user.clone(),
            vhosts,
            phase: Phase::Importing,
            started_at: unix_time().as_secs(),
        })
    }

    pub(super) fn queues(&self) -> Result<Queues> {
        let listing = get(&self.client, queues::PATH)?;
        let mut queues = queues::parse(&listing, &self.options.only_vhosts);
        // RabbitMQ 3 has no default delivery limit, and does not report the effective one.
        for queue in queues.values_mut().filter(|_| self.version() < (4, 0)) {
            let is_policy_known = !queue.0["effective_policy_definition"].is_null();
            if is_policy_known && queue.value("delivery-limit").is_none() {
                queue.0["delivery_limit"] = "unlimited".into();
            }
        }
        Ok(queues)
    }

    pub(super) fn exchanges(&self) -> Result<Vec<Value>> {
        self.list("exchanges?columns=vhost,name,messages_delayed")
    }

    pub(super) fn inventory(&self, queues: Queues) -> Result<Inventory> {
        Ok(Inventory {
            version: self.version(),
            definitions: get(&self.client, "definitions")?,
            queues,
            exchanges: self.exchanges()?,
            connections: self.list("connections?columns=vhost,protocol")?,
        })
    }

    fn list(&self, path: &str) -> Result<Vec<Value>> {
        let listing = get(&self.client, path)?;
        let is_included = |row: &&Value| is_selected(&self.options.only_vhosts, text(row, "vhost"));
        Ok(elements(&listing).iter().filter(is_included).cloned().collect())
    }
}

fn get(client: &Client, path: &str) -> Result<Value> {
    http::get(client, path).map_err(|error| {
        let advice = match error.exit {
            Exit::NoUser | Exit::NoPermission => {
                ". Give --source-user and the password of an administrator"
            }
            _ => "",
        };
        CommandError::new(error.exit, format!("RabbitMQ: {}{advice}", error.reason))
    })
}

pub(super) fn listener_uri(overview: &Value, host: &str, prefers_tls: bool) -> Option<String> {
    let listeners = elements(&overview["listeners"]);
    let mut protocols = [("amqp", "amqp"), ("amqp/ssl", "amqps")];
    if prefers_tls {
        protocols.reverse();
    }
    protocols.into_iter().find_map(|(protocol, scheme)| {
        let matching = listeners.iter().filter(|listener| listener["protocol"] == protocol);
        // Nodes that share a host have different ports.
        let listener = matching.min_by_key(|listener| listener["node"] != overview["node"])?;
        Some(format!("{scheme}://{host}:{}", listener["port"]))
    })
}

fn cluster_id(parameters: &Value) -> Option<&str> {
    let found = elements(parameters).iter().find(|entry| entry["name"] == "internal_cluster_id");
    found?["value"].as_str()
}

fn usage(reason: impl Into<String>) -> CommandError {
    CommandError::new(Exit::Usage, reason)
}
