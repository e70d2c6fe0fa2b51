//! Closes a connection's socket after its session has ended.

use std::io;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, connection};
use amqp_codec::frame::{self, FrameKind};
use amqp_codec::method;
use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// How long a client may keep its socket open after `connection.close-ok`, as in RabbitMQ.
const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long input is discarded after the server has shut down its side.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The largest frame that is still decoded, in bytes. Any `connection.close` fits.
const FRAME_MAX: u32 = 4096;
/// Class and method id of `connection.close`.
const CONNECTION_CLOSE: (u16, u16) = (10, 50);

/// Keeps the socket open until the client closes it, answering repeated `connection.close` methods.
/// `input` holds bytes that were read but not consumed.
///
/// Clients that read on a separate thread report a lost connection if they see the end of the
/// stream before they have processed `close-ok`.
pub(crate) async fn await_client_close<S>(stream: &mut S, input: BytesMut)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    drop(timeout(CLIENT_CLOSE_TIMEOUT, reply_until_eof(stream, input)).await);
    shut_down(stream).await;
}

async fn reply_until_eof<S>(stream: &mut S, mut input: BytesMut) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    loop {
        match frame::decode(&mut input, FRAME_MAX) {
            Ok(Some(frame)) => {
                if frame.kind == FrameKind::Method
                    && method::ids(&frame.payload) == Some(CONNECTION_CLOSE)
                {
                    let close_ok = connection::AMQPMethod::CloseOk(connection::CloseOk {});
                    let mut reply = BytesMut::new();
                    method::write_method(&mut reply, 0, &AMQPClass::Connection(close_ok));
                    stream.write_all(&reply).await?;
                    stream.flush().await?;
                }
            }
            Ok(None) => {
                if stream.read_buf(&mut input).await? == 0 {
                    return Ok(());
                }
            }
            Err(_) => return discard_until_eof(stream).await,
        }
    }
}

/// Shuts down the write side, then drains the input: closing a socket with unread data resets the
/// connection, which can destroy output that the client has not read yet.
pub(crate) async fn shut_down<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S) {
    let closing = async {
        stream.shutdown().await?;
        discard_until_eof(stream).await
    };
    drop(timeout(SHUTDOWN_TIMEOUT, closing).await);
}

async fn discard_until_eof<S: AsyncRead + Unpin>(stream: &mut S) -> io::Result<()> {
    tokio::io::copy(stream, &mut tokio::io::sink()).await.map(drop)
}
