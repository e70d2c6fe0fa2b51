//! Opens and closes the connection, its session and its link.

use amqp10_codec::frame::{AMQP_HEADER, Layer, SASL_HEADER};
use anyhow::{Result, ensure};
use bytes::{Buf, BytesMut};
use fe2o3_amqp_types::definitions::{Handle, ReceiverSettleMode, Role, SenderSettleMode};
use fe2o3_amqp_types::messaging::{Source, Target};
use fe2o3_amqp_types::performatives::{Attach, Begin, ChannelMax, Close, Open};
use fe2o3_amqp_types::sasl::{SaslCode, SaslInit, SaslMechanisms, SaslOutcome};
use runtime::net::Socket;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::{Client, Event, IDLE_TIMEOUT, TICK, WINDOW};

#[derive(Debug, Clone, Copy)]
pub struct Options<'a> {
    /// Identifies the connection on the broker.
    pub name: &'a str,
    pub vhost: &'a str,
    pub user: &'a str,
    pub password: &'a str,
}

#[derive(Debug, Clone, Copy)]
pub struct LinkOptions<'a> {
    pub address: &'a str,
    pub is_receiver: bool,
    /// Whether deliveries are settled as they are sent.
    pub is_settled: bool,
}

impl Client {
    /// Logs in and attaches the link.
    pub async fn open(
        socket: Box<dyn Socket>,
        options: Options<'_>,
        link: LinkOptions<'_>,
    ) -> Result<Self> {
        let mut client = Self {
            socket,
            input: BytesMut::new(),
            output: BytesMut::new(),
            server_version: String::new(),
            frame: Vec::new(),
            frame_size: 0,
            is_receiver: link.is_receiver,
            next_incoming_id: 0,
            next_outgoing_id: 0,
            window_end: 0,
            delivery_count: 0,
            credit_end: 0,
            partial: None,
            next_tick: Box::pin(tokio::time::sleep(TICK)),
            sent_at: Instant::now(),
            received_at: Instant::now(),
        };
        client.log_in(options).await?;
        client.begin(options).await?;
        client.attach(link).await?;
        Ok(client)
    }

    async fn exchange_headers(&mut self, header: [u8; 8]) -> Result<()> {
        self.output.extend_from_slice(&header);
        while self.input.len() < header.len() {
            self.drive_io().await?;
        }
        ensure!(self.input.starts_with(&header), "the broker does not speak AMQP 1.0 on this port");
        self.input.advance(header.len());
        Ok(())
    }

    /// Skips the events that precede the next rare frame, which must be a `T`.
    async fn expect<T: DeserializeOwned>(&mut self) -> Result<T> {
        loop {
            if let Event::Other(bytes) = self.receive().await? {
                return Ok(serde_amqp::from_slice(&bytes)?);
            }
        }
    }

    async fn call<T: DeserializeOwned>(
        &mut self,
        layer: Layer,
        request: &impl Serialize,
    ) -> Result<T> {
        let encoded = serde_amqp::to_vec(request)?;
        self.write(layer, &[], |out| out.extend(encoded));
        self.expect().await
    }

    async fn log_in(&mut self, Options { user, password, .. }: Options<'_>) -> Result<()> {
        self.exchange_headers(SASL_HEADER).await?;
        self.expect::<SaslMechanisms>().await?;
        let initial_response = Some(format!("\0{user}\0{password}").into_bytes().into());
        let init = SaslInit { mechanism: "PLAIN".into(), initial_response, hostname: None };
        let outcome: SaslOutcome = self.call(Layer::Sasl, &init).await?;
        ensure!(outcome.code == SaslCode::Ok, "the broker refused the login of '{user}'");
        self.exchange_headers(AMQP_HEADER).await
    }

    async fn begin(&mut self, Options { name, vhost, .. }: Options<'_>) -> Result<()> {
        let open = Open {
            container_id: name.to_owned(),
            hostname: Some(format!("vhost:{vhost}")),
            max_frame_size: (128 << 10).into(),
            channel_max: ChannelMax(0),
            idle_time_out: IDLE_TIMEOUT.as_millis().try_into().ok(),
            outgoing_locales: None,
            incoming_locales: None,
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        let open: Open = self.call(Layer::Amqp, &open).await?;
        self.frame_size = open.max_frame_size.0.min(128 << 10) as usize;
        let property = |key: &str| match open.properties.as_ref()?.get(key)? {
            serde_amqp::Value::String(text) => Some(text.clone()),
            _ => None,
        };
        self.server_version = match property("leveret_version") {
            Some(version) => format!("Leveret {version}"),
            None => ["product", "version"].map(|key| property(key).unwrap_or_default()).join(" "),
        };
        let begin = Begin {
            remote_channel: None,
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: Handle(0),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        let begin: Begin = self.call(Layer::Amqp, &begin).await?;
        (self.next_incoming_id, self.window_end) =
            (begin.next_outgoing_id, begin.incoming_window.min(WINDOW));
        Ok(())
    }

    async fn attach(
        &mut self,
        LinkOptions { address, is_receiver, is_settled }: LinkOptions<'_>,
    ) -> Result<()> {
        let address = |is_remote: bool| is_remote.then(|| address.to_owned());
        let attach = Attach {
            name: "link".to_owned(),
            handle: Handle(0),
            role: Role::from(is_receiver),
            snd_settle_mode: if is_settled {
                SenderSettleMode::Settled
            } else {
                SenderSettleMode::Unsettled
            },
            rcv_settle_mode: ReceiverSettleMode::First,
            source: Some(Box::new(Source { address: address(is_receiver), ..Source::default() })),
            target: Some(Box::new(
                Target { address: address(!is_receiver), ..Target::default() }.into(),
            )),
            unsettled: None,
            incomplete_unsettled: false,
            initial_delivery_count: (!is_receiver).then_some(0),
            max_message_size: None,
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        let answer: Attach = self.call(Layer::Amqp, &attach).await?;
        if (is_receiver && answer.source.is_none()) || (!is_receiver && answer.target.is_none()) {
            // The `detach` that follows has the reason.
            self.expect::<Close>().await?;
        }
        self.delivery_count = answer.initial_delivery_count.filter(|_| is_receiver).unwrap_or(0);
        self.credit_end = self.delivery_count;
        Ok(())
    }

    /// Closes the connection, and discards the messages that still arrive.
    pub async fn close(mut self) -> Result<()> {
        self.call::<Close>(Layer::Amqp, &Close { error: None }).await.map(drop)
    }
}
