//! An MQTT 3.1.1 connection. Callers apply their own timeouts.

use anyhow::{Result, ensure};
use bytes::BytesMut;
use rmqtt_codec::types::{MQTT_LEVEL_311, Protocol};
use rmqtt_codec::v3::{Codec, Connect, ConnectAckReason, Packet, QoS, SubscribeReturnCode};
use runtime::net::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::codec::{Decoder, Encoder};

use crate::network::address;

pub(crate) struct Client {
    stream: TcpStream,
    codec: Codec,
    input: BytesMut,
    /// The Session Present flag of `CONNACK`.
    pub(crate) is_resumed: bool,
}

impl Client {
    pub(crate) async fn connect(node: usize, client_id: &str, clean_session: bool) -> Result<Self> {
        let stream = TcpStream::connect(&address(node, super::MQTT_PORT).to_string()).await?;
        let mut client =
            Self { stream, codec: Codec::default(), input: BytesMut::new(), is_resumed: false };
        let connect = Connect {
            protocol: Protocol(MQTT_LEVEL_311),
            clean_session,
            client_id: client_id.into(),
            username: Some("guest".into()),
            password: Some("guest".into()),
            ..Connect::default()
        };
        client.send(connect.into()).await?;
        let Packet::ConnectAck(ack) = client.receive().await? else { panic!("expected CONNACK") };
        ensure!(ack.return_code == ConnectAckReason::ConnectionAccepted, ack.return_code.reason());
        client.is_resumed = ack.session_present;
        Ok(client)
    }

    pub(crate) async fn subscribe(&mut self, filter: &str, qos: QoS) -> Result<()> {
        let (packet_id, topic_filters) =
            (std::num::NonZero::<u16>::MAX, vec![(filter.into(), qos)]);
        self.send(Packet::Subscribe { packet_id, topic_filters }).await?;
        let Packet::SubscribeAck { status, .. } = self.receive().await? else {
            panic!("expected SUBACK")
        };
        ensure!(status == [SubscribeReturnCode::Success(qos)], "{filter} was refused: {status:?}");
        Ok(())
    }

    /// Sends `DISCONNECT`, and waits until the broker has closed the connection.
    pub(crate) async fn disconnect(mut self) -> Result<()> {
        self.send(Packet::Disconnect).await?;
        while self.receive().await.is_ok() {}
        Ok(())
    }

    pub(crate) async fn send(&mut self, packet: Packet) -> Result<()> {
        let mut output = BytesMut::new();
        self.codec.encode(packet, &mut output).expect("the packet is valid");
        Ok(self.stream.write_all(&output).await?)
    }

    pub(crate) async fn receive(&mut self) -> Result<Packet> {
        loop {
            match self.codec.decode(&mut self.input).expect("a valid packet") {
                // The broker probes a blocked connection with these.
                Some((Packet::PingResponse, _)) => continue,
                Some((packet, _)) => return Ok(packet),
                None => self.input.reserve(4096),
            }
            ensure!(self.stream.read_buf(&mut self.input).await? > 0, "the connection was closed");
        }
    }
}
