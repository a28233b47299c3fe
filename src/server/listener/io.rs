//! The socket wrapper below hyper. It reports progress to [`Activity`] and adds problem documents to hyper's HTTP/1 errors.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, atomic::AtomicU64},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::FutureExt as _;
use metcd_storage::linux::set_user_timeout;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, Interest, ReadBuf};

use super::activity::Activity;
use super::frames::FrameFilter;
use super::framing::Framing;
use super::pacing::ResetLimit;
use super::timeouts::NO_TIMEOUT;
use super::tls::{Socket, tcp};
use super::{ServeLimits, problem};

/// Size at which a batch of HTTP/2 writes is sent. Clients accept frames of 16 KiB, and a system call for each costs more than a copy.
const GATHERED_BYTES: usize = 256 << 10;
/// A batch that grows beyond this size gets its final capacity at once.
const LARGE_BYTES: usize = 32 << 10;

/// Time after which unacknowledged data closes a connection. Keepalive probes are not sent while data is in flight, such as the
/// progress notifications of a watch, and the kernel's default is about 15 minutes. Linux also applies it to a full receive window.
pub(super) const TCP_USER_TIMEOUT: Duration = Duration::from_secs(120);

/// A socket that reports its activity.
pub(super) struct Watched {
    socket: Socket,
    activity: Arc<Activity>,
    member: Arc<AtomicU64>,
    sent_timeout: bool,
    framing: Framing,
    /// [`Activity::requests`] at the last complete flush.
    flushed: u32,
    /// `SO_LINGER` is zero, so closing sends a reset, even if the process is killed.
    ends_with_reset: bool,
    /// Batched HTTP/2 frames, which h2 writes individually. See [`Activity::gathers`].
    gathered: Vec<u8>,
    /// Bytes of `gathered` that were sent.
    sent: usize,
    frames: FrameFilter,
    /// Output of `frames` that hyper has not read yet.
    filtered: Vec<u8>,
    resets: ResetLimit,
    user_timeout: Duration,
    max_read_bytes: u64,
}

impl Watched {
    pub(super) fn new(socket: Socket, activity: Arc<Activity>, limits: &ServeLimits) -> Watched {
        Watched {
            socket,
            activity,
            member: limits.member.clone(),
            sent_timeout: false,
            framing: Framing::default(),
            flushed: 0,
            ends_with_reset: false,
            gathered: Vec::new(),
            sent: 0,
            frames: FrameFilter::default(),
            filtered: Vec::new(),
            resets: ResetLimit::new(limits.max_streams),
            user_timeout: TCP_USER_TIMEOUT,
            max_read_bytes: limits.max_read_bytes,
        }
    }

    /// Reads from the socket through the [`FrameFilter`].
    fn read_filtered(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        while self.filtered.is_empty() {
            if self.activity.read_budget.is_exhausted() {
                // The task wakes itself at the end of the round.
                return Poll::Pending;
            }
            let max_bytes = if self.frames.is_http1() { self.max_read_bytes } else { u64::MAX };
            ready!(Pin::new(&mut (&mut self.socket).take(max_bytes)).poll_read(cx, buf))?;
            let input = &buf.filled()[before..];
            if self.frames.skip(input) {
                return Poll::Ready(Ok(()));
            }
            let counts = self.frames.filter(input, &mut self.filtered);
            buf.set_filled(before);
            let counts = counts?;
            self.resets.record(counts.resets)?;
            self.activity.read_budget.spend(counts.frames);
        }
        let rest = self.filtered.split_off(self.filtered.len().min(buf.remaining()));
        buf.put_slice(&self.filtered);
        self.filtered = rest;
        Poll::Ready(Ok(()))
    }

    /// Extends the kernel's timeout for an HTTP/1 response with a longer write timeout, such as a backup.
    fn update_user_timeout(&mut self) {
        let timeout = match self.activity.write_timeout() {
            timeout if timeout < NO_TIMEOUT => timeout.max(TCP_USER_TIMEOUT),
            _ => TCP_USER_TIMEOUT,
        };
        if timeout != self.user_timeout {
            self.user_timeout = timeout;
            set_user_timeout(tcp(&self.socket), timeout);
        }
    }

    /// Adds a write to the batch. Returns `None` if it must go directly to the socket.
    fn gather(&mut self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Option<Poll<io::Result<usize>>> {
        if !self.activity.http2.is_set() {
            return None;
        }
        let bytes: usize = bufs.iter().map(|buf| buf.len()).sum();
        if self.gathered.is_empty() && bytes >= GATHERED_BYTES {
            return None;
        }
        if self.gathered.len() >= GATHERED_BYTES {
            match self.send_gathered(cx) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => return Some(Poll::Ready(Err(error))),
                Poll::Pending => return Some(Poll::Pending),
            }
        }
        let len = self.gathered.len();
        if len + bytes > LARGE_BYTES.max(self.gathered.capacity()) {
            self.gathered.reserve_exact(GATHERED_BYTES - len + bytes.max(LARGE_BYTES));
        }
        bufs.iter().for_each(|buf| self.gathered.extend_from_slice(buf));
        self.activity.has_gathered.set(true);
        Some(Poll::Ready(Ok(bytes)))
    }

    fn send_gathered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest) = self.gathered.get(self.sent..).filter(|rest| !rest.is_empty()) {
            let written = Pin::new(&mut self.socket).poll_write(cx, rest);
            match ready!(self.note_write(written))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.sent += written,
            }
        }
        // Free the buffer, so that idle connections use no memory for it.
        (self.gathered, self.sent) = (Vec::new(), 0);
        self.activity.has_gathered.set(false);
        Poll::Ready(Ok(()))
    }

    /// Arms a TCP reset during a close-delimited HTTP/1.0 response. The client has no other way to detect truncation.
    fn note_open_ended(&mut self) {
        if !self.ends_with_reset && self.activity.open_ended.is_set() {
            self.ends_with_reset = true;
            self.set_linger(Some(Duration::ZERO));
        }
    }

    fn set_linger(&self, linger: Option<Duration>) {
        // This fails only if the socket is already closed.
        let _ = SockRef::from(tcp(&self.socket)).set_linger(linger);
    }

    /// Sends a 408 response, best effort. The socket buffer has space because no request is in flight.
    fn send_timeout(&mut self, cx: &mut Context<'_>) {
        if !self.sent_timeout {
            self.sent_timeout = true;
            let _ = Pin::new(&mut self.socket).poll_write(cx, &problem::answer(408, &self.member));
        }
    }

    /// Replaces hyper's empty response to invalid request headers with a problem document.
    fn reshape(&mut self, cx: &mut Context<'_>, head: &[u8]) -> Option<Poll<io::Result<usize>>> {
        let is_service_silent = self.activity.is_waiting() && self.flushed == self.activity.requests();
        if !is_service_silent || self.activity.http2.is_set() {
            return None;
        }
        let Some(status) = problem::automatic_status(head) else {
            // Only HTTP/2 writes before the first request (its SETTINGS frame).
            self.activity.http2.set(!head.starts_with(b"HTTP/1."));
            return None;
        };
        // hyper does not report whether the target or the headers overflowed its buffer.
        let is_target = status == 431 && self.framing.is_in_request_line();
        let answer = match status == 400 && self.framing.has_valid_line() {
            true => problem::invalid_headers(&self.member),
            false => problem::answer(if is_target { 414 } else { status }, &self.member),
        };
        // A partial write is acceptable because the connection closes next.
        let written = Pin::new(&mut self.socket).poll_write(cx, &answer);
        Some(written.map_ok(|_| head.len()))
    }

    fn note_write<T>(&self, result: Poll<T>) -> Poll<T> {
        match result {
            Poll::Ready(_) => self.activity.note_written(),
            Poll::Pending => self.activity.write_stalled.set(true),
        }
        result
    }

    /// Returns whether the client has closed its side. Registers the waker, because hyper does not read while a request is in flight.
    fn is_read_closed(&self, cx: &mut Context<'_>) -> bool {
        let tcp = tcp(&self.socket);
        tcp.poll_read_ready(cx).is_ready()
            && matches!(tcp.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
    }
}

impl AsyncRead for Watched {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.activity.head_late.is_set() {
            // Send 408 and report end of file, so that hyper closes the connection.
            self.send_timeout(cx);
            return Poll::Ready(Ok(()));
        }
        if self.framing.has_too_many_empty_lines() {
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        ready!(self.read_filtered(cx, buf))?;
        if self.frames.is_http1() {
            let approved = self.framing.observe(&buf.filled()[before..]);
            self.activity.approve_requests(approved);
            if self.activity.is_waiting() && self.framing.is_in_headers() {
                self.activity.head_begun.set(true);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Watched {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.update_user_timeout();
        self.note_open_ended();
        if let Some(result) = self.reshape(cx, buf) {
            return result;
        }
        if let Some(result) = self.gather(cx, &[IoSlice::new(buf)]) {
            return result;
        }
        let result = Pin::new(&mut self.socket).poll_write(cx, buf);
        self.note_write(result)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.update_user_timeout();
        self.note_open_ended();
        if let [only] = bufs
            && let Some(result) = self.reshape(cx, only)
        {
            return result;
        }
        if let Some(result) = self.gather(cx, bufs) {
            return result;
        }
        let result = Pin::new(&mut self.socket).poll_write_vectored(cx, bufs);
        self.note_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.activity.gathers.is_set() && !self.gathered.is_empty() {
            return Poll::Ready(Ok(()));
        }
        ready!(self.send_gathered(cx))?;
        // TLS can still hold buffered data.
        if Pin::new(&mut self.socket).poll_flush(cx)?.is_pending() {
            self.activity.write_stalled.set(true);
            return Poll::Pending;
        }
        self.activity.write_stalled.set(false);
        if self.activity.is_waiting() {
            self.flushed = self.activity.requests();
        } else if !self.activity.http2.is_set() && !self.activity.half_closed.is_set() && self.is_read_closed(cx) {
            self.activity.half_closed.set(true);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.activity.open_ended.is_set() {
            return Poll::Ready(Ok(()));
        }
        if self.ends_with_reset {
            // The response is complete.
            self.ends_with_reset = false;
            self.set_linger(None);
        }
        ready!(self.send_gathered(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
