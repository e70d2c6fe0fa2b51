//! A mock broker that stores nothing and forwards each publish to the queue's consumers. Only
//! consumers with the argument `x-stream-offset` can share a queue.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use amq_protocol::protocol::channel::{self, AMQPMethod as Channel};
use amq_protocol::protocol::confirm::{AMQPMethod as Confirm, SelectOk};
use amq_protocol::protocol::connection::{self, AMQPMethod as Connection};
use amq_protocol::protocol::queue::{self, AMQPMethod as Queue};
use amq_protocol::protocol::{AMQPClass, basic};
use amq_protocol::types::{AMQPValue, FieldTable};
use amqp_codec::ack::{self, Settlement};
use amqp_codec::deliver::{self, Deliver};
use amqp_codec::frame::{self, FrameKind};
use amqp_codec::output::OutputBuffer;
use amqp_codec::publish::{self, CompletePublish};
use amqp_codec::{content, method};
use basic::AMQPMethod as Basic;
use bytes::{Buf as _, BytesMut};

/// A fault to inject. Most faults affect each publisher's 100th message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    Lose,
    Duplicate,
    /// Delivers the message after its successor.
    Reorder,
    /// Neither delivers nor confirms the message.
    NoConfirm,
    Close,
    WrongConfirm,
    /// Stops reading after the first message.
    StopReading,
}

pub(crate) struct MockBroker {
    port: u16,
}

#[derive(Default)]
struct Consumers {
    queues: BTreeMap<String, Vec<(TcpStream, u64)>>,
}

impl MockBroker {
    pub(crate) fn start(fault: Fault) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let consumers = Arc::new(Mutex::new(Consumers::default()));
        // This thread runs until the process exits.
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (Ok(stream), consumers) = (stream, Arc::clone(&consumers)) else { return };
                std::thread::spawn(move || {
                    // Ignore client disconnects.
                    drop(
                        Session {
                            fault,
                            stream,
                            consumers,
                            confirms: false,
                            declared_stream: false,
                            count: 0,
                        }
                        .serve(),
                    );
                });
            }
        });
        Self { port }
    }

    pub(crate) fn uri(&self) -> String {
        format!("amqp://guest:guest@127.0.0.1:{}/%2f", self.port)
    }
}

struct Session {
    fault: Fault,
    stream: TcpStream,
    consumers: Arc<Mutex<Consumers>>,
    confirms: bool,
    declared_stream: bool,
    count: u64,
}

impl Session {
    fn serve(mut self) -> std::io::Result<()> {
        let mut protocol_header = [0; frame::PROTOCOL_HEADER_LEN];
        self.stream.read_exact(&mut protocol_header)?;
        let mut properties = FieldTable::default();
        properties.insert("product".into(), AMQPValue::LongString("fake".into()));
        properties.insert("version".into(), AMQPValue::LongString("1".into()));
        let start = connection::Start {
            version_major: 0,
            version_minor: 9,
            server_properties: properties,
            mechanisms: "PLAIN".into(),
            locales: "en_US".into(),
        };
        self.send_method(0, &AMQPClass::Connection(Connection::Start(start)))?;
        let mut buffer = BytesMut::new();
        let mut bytes = vec![0; 256 * 1024];
        let mut delayed: Vec<CompletePublish> = Vec::new();
        let mut partial: Option<content::MessageAssembler> = None;
        let mut publish_method: Option<Vec<u8>> = None;
        loop {
            let length = self.stream.read(&mut bytes)?;
            if length == 0 {
                return Ok(());
            }
            buffer.extend_from_slice(&bytes[..length]);
            let mut publishes = std::mem::take(&mut delayed);
            let delayed_count = publishes.len() as u64;
            loop {
                if publish_method.is_none()
                    && let Some(decoded) = publish::decode_complete(&mut buffer, 0)
                {
                    publishes.push(decoded);
                    continue;
                }
                let Some(frame) = frame::decode(&mut buffer, 0).unwrap() else { break };
                match frame.kind {
                    FrameKind::Method if method::ids(&frame.payload) == Some(publish::IDS) => {
                        publish_method = Some(frame.payload.to_vec());
                    }
                    FrameKind::Method => {
                        if ack::parse(&frame.payload).is_none() {
                            self.on_method(frame.channel, &frame.payload)?;
                        }
                    }
                    FrameKind::Header => {
                        let method = publish::parse(publish_method.as_deref().unwrap()).unwrap();
                        let header = content::ContentHeader::parse(&frame.payload).unwrap();
                        partial = Some(content::MessageAssembler::new(&method, &header));
                    }
                    FrameKind::Body => {
                        let mut assembly = partial.take().unwrap();
                        assembly.push(&frame.payload).unwrap();
                        if assembly.is_complete() {
                            publish_method = None;
                            publishes.push(CompletePublish {
                                channel: 1,
                                mandatory: false,
                                immediate: false,
                                message: assembly.finish(),
                            });
                        } else {
                            partial = Some(assembly);
                        }
                    }
                    FrameKind::Heartbeat => {}
                }
            }
            if !publishes.is_empty() {
                delayed = self.on_publishes(publishes, delayed_count)?;
            }
        }
    }

    /// Delivers and confirms messages. Returns those to delay until the next publish.
    fn on_publishes(
        &mut self,
        mut publishes: Vec<CompletePublish>,
        delayed_count: u64,
    ) -> std::io::Result<Vec<CompletePublish>> {
        let first = self.count + 1 - delayed_count;
        self.count = first - 1 + publishes.len() as u64;
        let mut confirms = BytesMut::new();
        let mut confirm = |delivery_tag, multiple| {
            ack::write(&mut confirms, 1, Settlement::Ack { delivery_tag, multiple });
        };
        let index = usize::try_from(100_u64.wrapping_sub(first))
            .ok()
            .filter(|index| *index < publishes.len());
        let mut delayed = Vec::new();
        match (self.fault, index) {
            (Fault::Close, Some(_)) => {
                let close = connection::Close {
                    reply_code: 541,
                    reply_text: "INTERNAL_ERROR - fake".into(),
                    class_id: 0,
                    method_id: 0,
                };
                self.send_method(0, &AMQPClass::Connection(Connection::Close(close)))?;
            }
            (Fault::WrongConfirm, _) => confirm(9999, false),
            (Fault::StopReading, _) => loop {
                std::thread::park();
            },
            (Fault::NoConfirm, Some(index)) => {
                (first..100).for_each(|tag| confirm(tag, false));
                (101..=self.count).for_each(|tag| confirm(tag, false));
                publishes.remove(index);
            }
            (Fault::NoConfirm, None) => (first..=self.count).for_each(|tag| confirm(tag, false)),
            (Fault::Lose, Some(index)) => {
                publishes.remove(index);
            }
            (Fault::Duplicate, Some(index)) => publishes.insert(index, publishes[index].clone()),
            (Fault::Reorder, Some(index)) if index + 1 < publishes.len() => {
                publishes.swap(index, index + 1);
            }
            (Fault::Reorder, Some(index)) => delayed = publishes.split_off(index),
            _ => confirm(self.count, true),
        }
        if self.confirms {
            self.stream.write_all(&confirms)?;
        }
        let mut consumers = self.consumers.lock().unwrap();
        let mut outputs: BTreeMap<(String, usize), OutputBuffer> = BTreeMap::new();
        for decoded in &publishes {
            let queue = decoded.message.routing_key();
            let Some(subscribers) = consumers.queues.get_mut(queue) else { continue };
            for (position, (_, tag)) in subscribers.iter_mut().enumerate() {
                *tag += 1;
                let deliver =
                    Deliver { consumer_tag: "perf", delivery_tag: *tag, redelivered: false };
                let output = outputs.entry((queue.to_owned(), position)).or_default();
                deliver::write_deliver(output, 1, &deliver, &decoded.message, 131_072);
            }
        }
        for ((queue, position), mut output) in outputs {
            let (stream, _) = &mut consumers.queues.get_mut(&queue).unwrap()[position];
            while output.has_remaining() {
                let length = output.chunk().len();
                stream.write_all(output.chunk())?;
                output.advance(length);
            }
        }
        Ok(delayed)
    }

    fn on_method(&mut self, channel: u16, payload: &[u8]) -> std::io::Result<()> {
        let reply = match method::parse(payload).unwrap() {
            AMQPClass::Connection(Connection::StartOk(_)) => {
                let (channel_max, frame_max, heartbeat) = (2047, 131_072, 60);
                let tune = connection::Tune { channel_max, frame_max, heartbeat };
                AMQPClass::Connection(Connection::Tune(tune))
            }
            AMQPClass::Connection(Connection::Open(_)) => {
                AMQPClass::Connection(Connection::OpenOk(connection::OpenOk {}))
            }
            AMQPClass::Channel(Channel::Close(_)) => {
                AMQPClass::Channel(Channel::CloseOk(channel::CloseOk {}))
            }
            AMQPClass::Connection(Connection::Close(_)) => {
                AMQPClass::Connection(Connection::CloseOk(connection::CloseOk {}))
            }
            AMQPClass::Channel(Channel::Open(_)) => {
                AMQPClass::Channel(Channel::OpenOk(channel::OpenOk {}))
            }
            AMQPClass::Confirm(Confirm::Select(_)) => {
                self.confirms = true;
                AMQPClass::Confirm(Confirm::SelectOk(SelectOk {}))
            }
            AMQPClass::Queue(Queue::Declare(declare)) => {
                self.declared_stream = declare.arguments.inner().get("x-queue-type")
                    == Some(&AMQPValue::LongString("stream".into()));
                AMQPClass::Queue(Queue::DeclareOk(queue::DeclareOk {
                    queue: declare.queue,
                    message_count: 0,
                    consumer_count: 0,
                }))
            }
            AMQPClass::Queue(Queue::Purge(_)) if self.declared_stream => {
                return Err(std::io::Error::other("streams cannot be purged"));
            }
            AMQPClass::Queue(Queue::Purge(_)) => {
                AMQPClass::Queue(Queue::PurgeOk(queue::PurgeOk { message_count: 0 }))
            }
            AMQPClass::Queue(Queue::Delete(_)) => {
                AMQPClass::Queue(Queue::DeleteOk(queue::DeleteOk { message_count: 0 }))
            }
            AMQPClass::Basic(Basic::Qos(_)) => AMQPClass::Basic(Basic::QosOk(basic::QosOk {})),
            AMQPClass::Basic(Basic::Get(_)) => {
                AMQPClass::Basic(Basic::GetEmpty(basic::GetEmpty {}))
            }
            AMQPClass::Basic(Basic::Consume(consume)) => {
                let stream = self.stream.try_clone()?;
                let mut consumers = self.consumers.lock().unwrap();
                let subscribers = consumers.queues.entry(consume.queue.to_string()).or_default();
                if !consume.arguments.inner().contains_key("x-stream-offset") {
                    subscribers.clear();
                }
                subscribers.push((stream, 0));
                let consumer_tag = consume.consumer_tag;
                AMQPClass::Basic(Basic::ConsumeOk(basic::ConsumeOk { consumer_tag }))
            }
            _ => return Ok(()),
        };
        self.send_method(channel, &reply)
    }

    fn send_method(&mut self, channel: u16, class: &AMQPClass) -> std::io::Result<()> {
        let mut out = BytesMut::new();
        method::write_method(&mut out, channel, class);
        self.stream.write_all(&out)
    }
}
