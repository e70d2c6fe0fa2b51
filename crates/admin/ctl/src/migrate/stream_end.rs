//! Finds the end of a stream by reading its last messages over AMQP.

use std::error::Error;
use std::time::{Duration, Instant};

use admin_api::links::{EndpointUri, Fingerprint, RemoteUri, STREAM_OFFSET};
use amq_protocol::protocol::{AMQPClass, basic};
use amq_protocol_types::AMQPValue;
use amqp_client::{Client, Event, Options};
use message::properties::Properties;
use message::table;
use runtime::net::{Socket, TcpStream};
use tokio::time::{sleep, timeout};

use super::queues::Key;
use super::source::AmqpAddress;
use super::streams::Found;
use crate::exit::{CommandError, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const HEARTBEAT_SECS: u16 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a stream with a count of zero has to start a delivery, in case the count lags.
const EMPTY_TIMEOUT: Duration = Duration::from_millis(200);
/// How long any other stream has to start a delivery.
const DELIVERY_TIMEOUT: Duration = Duration::from_mins(1);

/// Reads the last message, and the first one from the offset `known`. `count` is the number of
/// messages that the HTTP API reports.
pub(super) fn find(
    address: &AmqpAddress,
    (vhost, name): &Key,
    count: u64,
    known: Option<u64>,
) -> Result<Found> {
    let uri: EndpointUri = address.uri(vhost).parse().map_err(CommandError::data)?;
    let executor = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let read = |start, wait| {
        let result = executor.block_on(async {
            let client = timeout(CONNECT_TIMEOUT, connect(&uri, &address.remote)).await??;
            Ok::<_, Box<dyn Error>>(read(client, name, start, wait).await?)
        });
        result.map_err(|error| CommandError::unavailable(format!("{uri}: {error}")))
    };
    let last = read(None, if count == 0 { EMPTY_TIMEOUT } else { DELIVERY_TIMEOUT })?;
    match last {
        None if count > 0 => {
            Err(CommandError::data(format!("it reports {count} messages but delivers none")))
        }
        Some(message) if known.is_some_and(|known| known < message.offset) => {
            Ok(Found { last, known: read(known, DELIVERY_TIMEOUT)? })
        }
        _ => Ok(Found { last, known: last }),
    }
}

async fn connect(uri: &EndpointUri, remote: &RemoteUri) -> Result<Client, Box<dyn Error>> {
    let RemoteUri { host, port, .. } = remote;
    let host_part = if host.contains(':') { format!("[{host}]") } else { host.clone() };
    let stream = TcpStream::connect(&format!("{host_part}:{port}")).await?;
    let socket: Box<dyn Socket> = if let Some(tls) = &remote.tls {
        let name = tls.server_name.as_ref().unwrap_or(host).clone();
        let config = runtime::sockets::tls::client_config(
            tls.ca.as_deref(),
            tls.identity.as_ref(),
            tls.verifies_peer,
        )?;
        runtime::sockets::tls::connect(config, name, stream).await?
    } else {
        Box::new(stream)
    };
    let login = uri.credentials.as_ref().filter(|_| !remote.is_external_auth);
    let options = Options {
        name: "leveretctl migrate",
        vhost: &uri.vhost,
        credentials: login.map(|login| (login.user.as_str(), login.password.as_str())),
        heartbeat: Some(HEARTBEAT_SECS),
        read_buffer_bytes: 64 << 10,
        tick: Duration::from_secs(1),
    };
    Ok(Client::open(socket, options).await?)
}

/// Reads the message at `start`, or else the last one, unless none starts within `timeout`.
///
/// RabbitMQ's `last` is a chunk of messages, whose end is not marked. Its channel sends them all
/// before it handles another request, so any reply that follows a delivery marks the end.
async fn read(
    mut client: Client,
    stream: &str,
    start: Option<u64>,
    timeout: Duration,
) -> Result<Option<Fingerprint>, amqp_client::Error> {
    let (prefetch_count, start) = match start {
        Some(offset) => (1, AMQPValue::LongLongInt(offset.cast_signed())),
        None => (u16::MAX, AMQPValue::LongString("last".into())),
    };
    let qos = basic::Qos { prefetch_count, global: false };
    let qos = AMQPClass::Basic(basic::AMQPMethod::Qos(qos));
    client.call(qos.clone()).await?;
    let mut consume = basic::Consume { queue: stream.into(), ..basic::Consume::default() };
    consume.arguments.insert(STREAM_OFFSET.into(), start);
    client.call(AMQPClass::Basic(basic::AMQPMethod::Consume(consume))).await?;
    let (started_at, mut properties, mut last) = (Instant::now(), Vec::new(), None);
    let mut hasher = crc32fast::Hasher::new();
    client.send(&qos);
    loop {
        match client.input.next_event()? {
            None => client.drive_io().await?,
            Some(Event::Properties(chunk)) => properties.extend_from_slice(chunk),
            Some(Event::Body(chunk)) => hasher.update(chunk),
            Some(Event::End) => {
                hasher.update(&properties);
                let checksum = std::mem::take(&mut hasher).finalize();
                last = offset(&properties).map(|offset| Fingerprint { offset, checksum });
                properties.clear();
            }
            Some(Event::Method(_)) if last.is_some() || started_at.elapsed() > timeout => break,
            Some(Event::Method(_)) => {
                sleep(POLL_INTERVAL).await;
                client.send(&qos);
            }
            Some(_) => {}
        }
    }
    // The result does not depend on an orderly close.
    drop(client.close().await);
    Ok(last)
}

fn offset(properties: &[u8]) -> Option<u64> {
    let header = table::get(Properties::find_headers(properties)?, STREAM_OFFSET)?;
    u64::try_from(header.as_integer()?).ok()
}
