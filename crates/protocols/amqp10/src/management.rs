//! The requests and responses of the management link, with which RabbitMQ's clients declare objects.

use amq_protocol_types::FieldTable;
use amqp10_codec::address::{decode, encode};
use amqp10_codec::convert::field;
use amqp10_codec::sections::{Sections, section};
use amqp10_codec::value::{Value, code};
use amqp10_codec::write;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use client_api::request::{
    Binding, ChannelId, Error, ExchangeDeclare, QueueDeclare, QueueDetails, Reply, Request,
};
use message::table;
use model::refusal::code::{NOT_FOUND, PRECONDITION_FAILED};

use crate::terminus::to_table;

pub(crate) const ADDRESS: &str = "/management";

/// The parts of a request that its response repeats.
#[derive(Debug)]
pub(crate) struct Call {
    /// The encoded `message-id`.
    id: Vec<u8>,
    /// The bindings that are listed.
    bindings: Option<Binding>,
}

impl Call {
    /// Returns the call, and its request or why it is invalid.
    pub(crate) fn parse(
        sections: &Sections<'_>,
        channel: ChannelId,
    ) -> (Self, Result<Request, Error>) {
        let (method, path) =
            (sections.subject().unwrap_or_default(), sections.to().unwrap_or_default());
        let request = parse_request(channel, method, path, sections.value.unwrap_or(Value::NULL));
        let request = request
            .ok_or_else(|| Error::invalid(format!("invalid request: {method:.16} {path:.255}")));
        let bindings =
            if let Ok(Request::ListBindings(it)) = &request { Some(it.clone()) } else { None };
        let [id] = sections.properties.value.fields();
        (Self { id: id.raw().to_vec(), bindings }, request)
    }

    /// The sections of the response.
    pub(crate) fn respond(&self, reply: &Reply, vhost: &str) -> Vec<u8> {
        let status = match reply {
            Reply::Refused(Error { code: NOT_FOUND, .. }) => "404",
            Reply::Refused(Error { code: PRECONDITION_FAILED, text, .. })
                if text.starts_with("inequivalent") =>
            {
                "409"
            }
            Reply::Refused(_) => "400",
            Reply::Queue(details) if details.is_new => "201",
            Reply::Done => "204",
            _ => "200",
        };
        let mut out = Vec::new();
        write::descriptor(&mut out, section::PROPERTIES);
        write::compound(&mut out, code::LIST, |out| {
            out.extend([code::NULL; 3]);
            write::text(out, status.as_bytes());
            write::null(out);
            out.extend_from_slice(&self.id);
            6
        });
        write::descriptor(&mut out, section::APPLICATION);
        write_map(&mut out, |map| map.text("http:response", "1.1"));
        write::descriptor(&mut out, section::VALUE);
        match (reply, &self.bindings) {
            (Reply::Refused(error), _) => write::text(&mut out, error.text.as_bytes()),
            (Reply::Queue(details), _) => {
                write_map(&mut out, |map| describe_queue(map, details, vhost));
            }
            (&Reply::Count(count), _) => {
                write_map(&mut out, |map| write::ulong(map.key("message_count"), count.into()));
            }
            (Reply::Bindings(found), Some(binding)) => {
                write::compound(&mut out, code::LIST, |out| {
                    for arguments in found {
                        write_map(out, |map| describe_binding(map, binding, arguments));
                    }
                    found.len()
                });
            }
            _ => write::null(&mut out),
        }
        out
    }
}

fn parse_request(channel: ChannelId, method: &str, path: &str, body: Value<'_>) -> Option<Request> {
    let flag = |name, default| {
        if body.get(name).is_null() { Some(default) } else { body.get(name).as_bool() }
    };
    let text = |name| body.get(name).as_str().filter(|text| text.len() <= 255).map(str::to_owned);
    let name = |segment| decode(segment).filter(|it| !it.contains(['\r', '\n'])).map(String::from);
    let arguments = to_table(body.get("arguments"));
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    Some(match (method, &*path.split('/').take(5).collect::<Vec<_>>()) {
        ("GET" | "PUT", ["", "queues", queue]) => Request::InspectQueue(QueueDeclare {
            channel,
            queue: name(queue)?,
            passive: method == "GET",
            durable: flag("durable", true)?,
            exclusive: flag("exclusive", false)?,
            auto_delete: flag("auto_delete", false)?,
            arguments,
        }),
        ("DELETE", ["", "queues", queue]) => {
            Request::QueueDelete { channel, queue: name(queue)?, if_unused: false, if_empty: false }
        }
        ("DELETE", ["", "queues", queue, "messages"]) => {
            Request::QueuePurge { channel, queue: name(queue)? }
        }
        ("PUT", ["", "exchanges", exchange]) => Request::ExchangeDeclare(ExchangeDeclare {
            channel,
            exchange: name(exchange)?,
            kind: if body.get("type").is_null() { "direct".to_owned() } else { text("type")? },
            passive: false,
            durable: flag("durable", true)?,
            auto_delete: flag("auto_delete", false)?,
            internal: flag("internal", false)?,
            arguments,
        }),
        ("DELETE", ["", "exchanges", exchange]) => {
            Request::ExchangeDelete { channel, exchange: name(exchange)?, if_unused: false }
        }
        ("POST", ["", "bindings"]) => Request::Bind(Binding {
            channel,
            source: text("source")?,
            to_queue: text("destination_queue").is_some(),
            destination: text("destination_queue").or(text("destination_exchange"))?,
            routing_key: if body.get("binding_key").is_null() {
                String::new()
            } else {
                text("binding_key")?
            },
            arguments,
        }),
        ("GET", ["", "bindings"]) => {
            let pairs: Vec<_> = form_urlencoded::parse(query.as_bytes()).collect();
            Request::ListBindings(parse_binding(channel, |key| {
                Some(pairs.iter().find(|pair| pair.0 == key)?.1.to_string())
            })?)
        }
        ("DELETE", ["", "bindings", location]) => {
            let part = |key: &str| {
                location.split(';').find_map(|it| it.strip_prefix(key)?.strip_prefix('='))
            };
            let arguments = URL_SAFE_NO_PAD.decode(part("args").unwrap_or_default()).ok()?;
            let binding = parse_binding(channel, |key| Some(decode(part(key)?)?.into()))?;
            Request::Unbind(Binding { arguments: table::parse(&arguments).ok()?, ..binding })
        }
        ("PUT", ["", "auth", "tokens"]) => {
            Request::UpdateSecret { secret: body.as_bytes()?.to_vec() }
        }
        _ => return None,
    })
}

fn parse_binding(channel: ChannelId, part: impl Fn(&str) -> Option<String>) -> Option<Binding> {
    Some(Binding {
        channel,
        source: part("src")?,
        to_queue: part("dstq").is_some(),
        destination: part("dstq").or(part("dste"))?,
        routing_key: part("key")?,
        arguments: FieldTable::default(),
    })
}

/// Writes the entries of a map whose keys are strings.
struct MapWriter<'a> {
    out: &'a mut Vec<u8>,
    count: usize,
}

impl MapWriter<'_> {
    /// Returns the buffer to which the value must be written.
    fn key(&mut self, name: &str) -> &mut Vec<u8> {
        self.count += 2;
        write::text(self.out, name.as_bytes());
        self.out
    }

    fn text(&mut self, name: &str, text: &str) {
        write::text(self.key(name), text.as_bytes());
    }
}

fn write_map(out: &mut Vec<u8>, entries: impl FnOnce(&mut MapWriter<'_>)) {
    write::compound(out, code::MAP, |out| {
        let mut map = MapWriter { out, count: 0 };
        entries(&mut map);
        map.count
    });
}

/// The entries of `arguments`, without the length of the table.
pub(crate) fn entries_of(arguments: &FieldTable) -> Vec<u8> {
    table::encode(arguments).split_off(4)
}

fn describe_queue(map: &mut MapWriter<'_>, details: &QueueDetails, vhost: &str) {
    let QueueDeclare { queue, durable, exclusive, auto_delete, arguments, .. } =
        &details.declaration;
    for (name, text) in [("name", &**queue), ("vhost", vhost), ("type", details.kind)] {
        map.text(name, text);
    }
    for (name, flag) in
        [("durable", durable), ("exclusive", exclusive), ("auto_delete", auto_delete)]
    {
        write::boolean(map.key(name), *flag);
    }
    field::write_map(map.key("arguments"), &entries_of(arguments), code::STRING);
    write::optional(map.key("leader"), details.leader.as_deref().map(str::as_bytes), write::text);
    write::strings(map.key("replicas"), details.replicas.iter().map(String::as_bytes));
    write::ulong(map.key("message_count"), details.messages.into());
    write::uint(map.key("consumer_count"), details.consumers);
}

/// The `location` has the arguments themselves, so that it identifies the binding without a lookup.
fn describe_binding(map: &mut MapWriter<'_>, binding: &Binding, arguments: &FieldTable) {
    let Binding { source, destination, routing_key, .. } = binding;
    let (name, part) = if binding.to_queue {
        ("destination_queue", "dstq")
    } else {
        ("destination_exchange", "dste")
    };
    for (name, text) in [("source", source), (name, destination), ("binding_key", routing_key)] {
        map.text(name, text);
    }
    let arguments = entries_of(arguments);
    field::write_map(map.key("arguments"), &arguments, code::STRING);
    let [source, destination, key] =
        [source, destination, routing_key].map(|it| encode(it.as_bytes()));
    let arguments = URL_SAFE_NO_PAD.encode(arguments);
    map.text(
        "location",
        &format!("/bindings/src={source};{part}={destination};key={key};args={arguments}"),
    );
}
