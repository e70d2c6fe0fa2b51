//! Attaches links, which can take several requests: to declare and bind a queue, and then to consume it
//! or to check the target.

mod answer;

use std::collections::VecDeque;

use amq_protocol_types::FieldTable;
use amqp10_codec::address;
use amqp10_codec::value::Value;
use client_api::request::{
    Binding, ChannelId, Consume, Flow, LINK_SUBSCRIPTION_PREFIX, LinkSource, Outcome, QueueDeclare,
    Reply, Request,
};
use client_api::status::ConsumerStatus;
use fe2o3_amqp_types::definitions::{AmqpError, Role, SenderSettleMode, SessionError};
use fe2o3_amqp_types::messaging::TargetArchetype;
use fe2o3_amqp_types::performatives::Attach;
use model::refusal::code;

use self::answer::OwnEnd;
use super::{MAX_LINKS, Session};
use crate::address::{Address, Form};
use crate::context::{Context, LinkId, Pending};
use crate::credit::Credit;
use crate::failure::{Failure, Scope};
use crate::link::{Feed, Label, Link, Receiver, Sender, Target};
use crate::management;
use crate::outcome::Verdict;
use crate::terminus::{self, has_capability};

const MAX_CONNECTION_LINKS: usize = 16_384;
const MAX_NAME_BYTES: usize = 1024;
const DIRECT_REPLY_QUEUE: &str = "amq.rabbitmq.reply-to";

/// The kind of link that a successful attach creates.
#[derive(Debug)]
enum Goal {
    Sender(Target),
    Consumer(Consume),
    Responses,
}

/// A link that waits for the broker.
#[derive(Debug)]
pub(crate) struct Attaching {
    pub(crate) link: LinkId,
    attach: Attach,
    /// The same `attach`, parts of which the answer repeats.
    encoded: Vec<u8>,
    goal: Goal,
    /// The requests that precede the one for the goal.
    setup: VecDeque<Request>,
    /// Declared if the address names no queue.
    fallback: Option<QueueDeclare>,
    is_dynamic: bool,
    /// The exclusive queue that the setup has declared.
    own_queue: Option<String>,
    has_own_queue: bool,
    default_verdict: Verdict,
}

impl Attaching {
    fn channel(&self) -> ChannelId {
        self.link.channel + 1
    }

    /// An empty name lets the broker choose one.
    fn declare_own_queue(&mut self, queue: String) {
        self.has_own_queue = true;
        let declare = QueueDeclare {
            channel: self.channel(),
            queue,
            exclusive: true,
            ..QueueDeclare::default()
        };
        self.setup.push_back(Request::QueueDeclare(declare));
    }

    fn resolve(&mut self, text: &str, is_topic: bool) -> Result<Address, Failure> {
        let address = Address::parse(text, is_topic)?;
        self.fallback = (address.form == Form::DeclaredQueue).then(|| QueueDeclare {
            channel: self.channel(),
            queue: address.key.clone(),
            durable: true,
            ..QueueDeclare::default()
        });
        Ok(address)
    }

    fn plan_sender(&mut self) -> Result<Target, Failure> {
        let target = match self.attach.target.as_deref() {
            Some(TargetArchetype::Coordinator(_)) => return Ok(Target::Coordinator),
            Some(TargetArchetype::Target(target)) => target.clone(),
            None => return Ok(Target::Relay),
        };
        self.is_dynamic = target.dynamic;
        Ok(match target.address.as_deref() {
            _ if target.dynamic => {
                self.declare_own_queue(String::new());
                Target::Fixed(Address::of_queue(String::new()))
            }
            None | Some("") => Target::Relay,
            Some(management::ADDRESS) => Target::Management(self.attach.name.clone()),
            Some(text) => Target::Fixed(
                self.resolve(text, has_capability(target.capabilities.as_ref(), "topic"))?,
            ),
        })
    }

    /// `encoded` is the `attach`.
    fn plan_receiver(&mut self, cx: &mut Context, encoded: Value<'_>) -> Result<Goal, Failure> {
        let source = self
            .attach
            .source
            .clone()
            .ok_or_else(|| Failure::not_implemented("links without a source"))?;
        let has = |name| has_capability(source.capabilities.as_ref(), name);
        let [_, _, _, _, _, encoded_source, .., properties] = encoded.described_fields::<14>();
        let [.., filters, default_outcome] = encoded_source.described_fields::<9>();
        let arguments = terminus::consumer_arguments(properties, filters)?;
        // No default may remove a message that the client has not processed.
        let is_retry =
            |it: &Verdict| matches!(it.outcome, Outcome::Reschedule { delay_ms: None, .. });
        self.default_verdict =
            Verdict::of(default_outcome, 0).filter(is_retry).unwrap_or(Outcome::Return.into());
        self.is_dynamic = source.dynamic;
        let queue = match source.address.as_deref().unwrap_or_default() {
            _ if source.dynamic && has("rabbitmq:volatile-queue") => {
                self.attach.snd_settle_mode = SenderSettleMode::Settled;
                DIRECT_REPLY_QUEUE.to_owned()
            }
            _ if source.dynamic => {
                self.declare_own_queue(String::new());
                String::new()
            }
            management::ADDRESS => {
                self.attach.snd_settle_mode = SenderSettleMode::Settled;
                return Ok(Goal::Responses);
            }
            text => {
                let address = self.resolve(text, has("topic"))?;
                terminus::check_source(&source, has("topic") || address.queue().is_none())?;
                self.subscribe(cx, address)
            }
        };
        let name = &self.attach.name;
        Ok(Goal::Consumer(Consume {
            channel: self.channel(),
            queue,
            tag: name.get(..name.floor_char_boundary(255)).unwrap_or_default().to_owned(),
            no_ack: self.attach.snd_settle_mode == SenderSettleMode::Settled,
            exclusive: false,
            arguments,
            flow: Flow::Link,
        }))
    }

    /// Returns the queue for `address`, which is declared and bound if that names an exchange.
    fn subscribe(&mut self, cx: &mut Context, address: Address) -> String {
        if address.queue().is_some() {
            return address.key;
        }
        let queue = cx.core.generate_name(LINK_SUBSCRIPTION_PREFIX);
        self.declare_own_queue(queue.clone());
        self.setup.push_back(Request::Bind(Binding {
            channel: self.channel(),
            source: address.exchange,
            destination: queue.clone(),
            to_queue: true,
            routing_key: address.key,
            arguments: FieldTable::default(),
        }));
        queue
    }

    fn on_own_queue(&mut self, name: String) {
        match &mut self.goal {
            Goal::Consumer(Consume { queue, .. })
            | Goal::Sender(Target::Fixed(Address { key: queue, .. })) => {
                queue.clone_from(&name);
            }
            _ => {}
        }
        self.own_queue = Some(name);
    }

    /// The request whose success attaches the link, if it needs one.
    fn final_request(&self) -> Option<Request> {
        match &self.goal {
            Goal::Consumer(consume) => Some(Request::Consume(consume.clone())),
            Goal::Sender(Target::Fixed(address)) => Some(Request::CheckTarget {
                exchange: address.exchange.clone(),
                queue: address.queue().map(str::to_owned),
            }),
            Goal::Sender(_) | Goal::Responses => None,
        }
    }
}

impl Session {
    /// `encoded` is the same `attach`.
    pub(crate) fn on_attach(
        &mut self,
        cx: &mut Context,
        attach: Attach,
        encoded: Value<'_>,
    ) -> Result<(), Failure> {
        let handle = attach.handle.0;
        if self.links.contains_key(&handle) {
            return Err(Failure::session(
                SessionError::HandleInUse,
                format!("handle {handle} is in use"),
            ));
        }
        if handle >= MAX_LINKS
            || cx.link_count >= MAX_CONNECTION_LINKS
            || attach.name.len() > MAX_NAME_BYTES
        {
            return Err(Failure::session(
                AmqpError::ResourceLimitExceeded,
                format!(
                    "a session may have {MAX_LINKS} links and a connection {MAX_CONNECTION_LINKS}, with names \
                     of up to {MAX_NAME_BYTES} bytes; reuse links, or close those that are done"
                ),
            ));
        }
        self.links.insert(handle, Link::Detached);
        cx.link_count += 1;
        let mut it = Box::new(Attaching {
            link: self.link_id(handle),
            attach,
            encoded: encoded.raw().to_vec(),
            goal: Goal::Responses,
            setup: VecDeque::new(),
            fallback: None,
            is_dynamic: false,
            own_queue: None,
            has_own_queue: false,
            default_verdict: Outcome::Return.into(),
        });
        let goal = match it.attach.role {
            _ if it.attach.unsettled.as_ref().is_some_and(|map| !map.is_empty()) => {
                Err(Failure::not_implemented("the resumption of links"))
            }
            Role::Sender => it.plan_sender().map(Goal::Sender),
            Role::Receiver => it.plan_receiver(cx, encoded),
        };
        match goal {
            Ok(goal) => it.goal = goal,
            Err(failure) => return self.refuse_attach(cx, *it, failure),
        }
        self.continue_attach(cx, it);
        Ok(())
    }

    fn continue_attach(&mut self, cx: &mut Context, mut it: Box<Attaching>) {
        match it.setup.pop_front().or_else(|| it.final_request()) {
            Some(request) => cx.call(request, Pending::Attach(it)),
            None => self.complete_attach(cx, *it, Reply::Done),
        }
    }

    pub(crate) fn on_attach_reply(
        &mut self,
        cx: &mut Context,
        mut it: Box<Attaching>,
        reply: Reply,
    ) -> Result<(), Failure> {
        match reply {
            Reply::Refused(error) => {
                match it.fallback.take().filter(|_| error.code == code::NOT_FOUND) {
                    Some(declare) => it.setup.push_back(Request::QueueDeclare(declare)),
                    None => return self.refuse_attach(cx, *it, Failure::from(&error)),
                }
            }
            Reply::QueueDeclared { queue, .. } if it.has_own_queue => it.on_own_queue(queue),
            Reply::QueueDeclared { .. } => {}
            // Only a consumer's queue is bound.
            Reply::Done if matches!(it.goal, Goal::Consumer(_)) => {}
            reply => {
                self.complete_attach(cx, *it, reply);
                return Ok(());
            }
        }
        self.continue_attach(cx, it);
        Ok(())
    }

    /// The protocol refuses a link by attaching it without its terminus, and then detaching it.
    fn refuse_attach(
        &mut self,
        cx: &mut Context,
        it: Attaching,
        failure: Failure,
    ) -> Result<(), Failure> {
        self.delete_queue(cx, it.own_queue);
        if failure.scope != Scope::Link {
            return Err(failure);
        }
        answer::send(cx, self.channel, &it.attach, &it.encoded, OwnEnd::Refused);
        self.send_detach(cx, it.link.handle, &it.attach.name, &failure);
        Ok(())
    }

    fn complete_attach(&mut self, cx: &mut Context, it: Attaching, reply: Reply) {
        let Attaching {
            link: LinkId { handle, .. },
            attach,
            encoded,
            goal,
            own_queue,
            default_verdict,
            ..
        } = it;
        let dynamic_name = match &reply {
            Reply::Linked { source: LinkSource::Replies(name), .. } => Some(name),
            _ => own_queue.as_ref().filter(|_| it.is_dynamic),
        };
        let dynamic = dynamic_name.map(|name| address::of_queue(name.as_bytes()));
        let (own_end, address) = match (&attach.role, &attach.source, attach.target.as_deref()) {
            (Role::Sender, _, Some(TargetArchetype::Coordinator(_))) => (OwnEnd::Coordinator, None),
            _ if let Some(address) = &dynamic => (OwnEnd::Dynamic(address), dynamic.clone()),
            (Role::Sender, _, Some(TargetArchetype::Target(it))) => {
                (OwnEnd::AsRequested, it.address.clone())
            }
            (Role::Receiver, Some(source), _) => (OwnEnd::AsRequested, source.address.clone()),
            _ => (OwnEnd::AsRequested, None),
        };
        let label = Label { name: attach.name.clone(), address };
        let receive = |feed| {
            Link::Receiver(Box::new(Receiver {
                label: label.clone(),
                feed,
                own_queue: own_queue.clone(),
                credit: Credit::default(),
                is_settled: attach.snd_settle_mode == SenderSettleMode::Settled,
                max_message_size: attach
                    .max_message_size
                    .filter(|size| *size > 0)
                    .unwrap_or(u64::MAX),
                default_verdict: default_verdict.clone(),
                backlog: VecDeque::new(),
                is_active: None,
                is_closing: false,
            }))
        };
        let link = match (goal, reply) {
            (Goal::Sender(target), _) => {
                let count = attach.initial_delivery_count.unwrap_or(0);
                Link::Sender(Box::new(Sender::new(label, target, own_queue, count)))
            }
            (Goal::Consumer(consume), Reply::Linked { consumer: id, queue, source }) => {
                self.by_consumer.insert(id, handle);
                let Consume { queue: queue_name, tag, no_ack, exclusive, .. } = consume;
                receive(Feed::Consumer(
                    ConsumerStatus { id, queue, queue_name, tag, no_ack, exclusive, prefetch: 0 },
                    source,
                ))
            }
            _ => receive(Feed::Management(attach.name.clone())),
        };
        self.links.insert(handle, link);
        answer::send(cx, self.channel, &attach, &encoded, own_end);
        self.replenish(cx, handle);
    }
}
