//! Delays the HTTP/2 handshake while a member cannot serve calls yet.
//!
//! A gRPC balancer uses each connection on which the server has sent its SETTINGS frame, and does not retry writes. HTTP/1.1 is served
//! meanwhile. Over TLS, a client that offers both versions gets HTTP/1.1, for one request per connection: a proxy would otherwise keep
//! that connection for later gRPC calls.

use std::io;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::io::{AsyncBufReadExt as _, Interest};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::either::Either;

use super::shared::ListenerShared;
use super::tls::{Socket, tcp};

/// The start of the HTTP/2 preface. No HTTP/1 method starts with it.
const PREFACE_START: &[u8; 3] = b"PRI";
/// The unread preface keeps a socket readable, so a disconnect can only be polled.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Request extension for a TLS connection whose client may have got HTTP/1.1 only because of the hold.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Downgraded;

/// Whether a listener delays HTTP/2 connections. By default it does not.
#[derive(Debug, Default)]
pub(crate) struct Http2Hold(watch::Sender<bool>);

impl Http2Hold {
    pub(crate) fn begin(&self) {
        self.0.send_replace(true);
    }

    /// Serves the waiting and all further connections.
    pub(crate) fn end(&self) {
        self.0.send_replace(false);
    }

    pub(crate) fn is_active(&self) -> bool {
        *self.0.borrow()
    }

    async fn ended(&self) {
        // `self` keeps the channel open.
        let _ = self.0.subscribe().wait_for(|is_active| !is_active).await;
    }
}

/// Waits until the connection can be served. Returns `false` if it must be closed instead.
pub(super) async fn pass(socket: &mut Socket, shared: &ListenerShared) -> bool {
    let hold = &shared.stats.http2_hold;
    let is_http2 = tokio::select! {
        biased;
        is_http2 = timeout(shared.limits.header_timeout, is_http2(socket)) => is_http2,
        () = hold.ended() => return true,
        // An HTTP/1 request can be in flight.
        _ = shared.draining.wait() => return true,
    };
    match is_http2 {
        Ok(Ok(true)) => {}
        Ok(Ok(false)) => return true,
        Ok(Err(_)) => return false,
        Err(_elapsed) => {
            shared.stats.note_head_timeout();
            return false;
        }
    }
    loop {
        let has_ended = tokio::select! {
            biased;
            _ = shared.draining.wait() => return false,
            waited = timeout(DISCONNECT_POLL_INTERVAL, hold.ended()) => waited.is_ok(),
        };
        // Some clients send calls before the handshake. The writes of a client that has given up must not be executed.
        if is_disconnected(socket) {
            return false;
        }
        if has_ended {
            return true;
        }
    }
}

/// Consumes no input. The result of ALPN is no evidence, because gRPC clients can ignore it.
async fn is_http2(socket: &mut Socket) -> io::Result<bool> {
    match socket {
        Either::Left(tcp) => {
            let mut first = [0; PREFACE_START.len()];
            tcp.peek(&mut first).await?;
            Ok(first == *PREFACE_START)
        }
        Either::Right(tls) => Ok(tls.fill_buf().await?.starts_with(PREFACE_START)),
    }
}

fn is_disconnected(socket: &Socket) -> bool {
    matches!(tcp(socket).ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
}
