//! Counters of one listener, for the metrics.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering::Relaxed};

use metcd_setup::tls::{Counted, Gauge, Security, time::seconds_until};

use super::hold::Http2Hold;

/// Counters of one listener.
#[derive(Debug, Default)]
pub struct ServeStats {
    open: AtomicUsize,
    accepted: AtomicU64,
    turned_away: AtomicU64,
    accept_errors: AtomicU64,
    head_timeouts: AtomicU64,
    write_timeouts: AtomicU64,
    tls_mismatches: AtomicU64,
    plain: Gauge,
    /// Certificate expiry as Unix time, or 0 without TLS.
    certificate_end: AtomicI64,
    certificate_errors: AtomicU64,
    exposes_addresses: AtomicBool,
    has_authentication: AtomicBool,
    pub(crate) http2_hold: Http2Hold,
}

/// Current values of [`ServeStats`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServeStatsView {
    /// Connections open now.
    pub open: usize,
    /// Connections served since the start.
    pub accepted: u64,
    /// Connections rejected with `429` at the limit.
    pub turned_away: u64,
    /// Failures of `accept` that made the listener pause.
    pub accept_errors: u64,
    /// Connections closed by the header timeout.
    pub head_timeouts: u64,
    /// Connections and HTTP/2 streams aborted by the write timeout.
    pub write_timeouts: u64,
    /// Open plaintext connections on a TLS port.
    pub plain: usize,
    /// Seconds until the certificate expires, or `None` without TLS.
    pub certificate_seconds: Option<i64>,
    /// Failed certificate reloads.
    pub certificate_errors: u64,
}

impl ServeStats {
    /// Returns the current values.
    pub fn view(&self) -> ServeStatsView {
        ServeStatsView {
            open: self.open.load(Relaxed),
            accepted: self.accepted.load(Relaxed),
            turned_away: self.turned_away.load(Relaxed),
            accept_errors: self.accept_errors.load(Relaxed),
            head_timeouts: self.head_timeouts.load(Relaxed),
            write_timeouts: self.write_timeouts.load(Relaxed),
            plain: self.plain.get(),
            certificate_seconds: Some(self.certificate_end.load(Relaxed)).filter(|&end| end != 0).map(seconds_until),
            certificate_errors: self.certificate_errors.load(Relaxed),
        }
    }

    /// Enables `expose_remote_addr` at run time.
    pub(crate) fn expose_addresses(&self) {
        if !self.exposes_addresses() {
            self.exposes_addresses.store(true, Relaxed);
        }
    }

    /// Records whether authentication is enabled. Only then are connections evicted; see [`Slot`](super::Slot).
    pub(crate) fn set_authentication(&self, is_enabled: bool) {
        if self.has_authentication() != is_enabled {
            self.has_authentication.store(is_enabled, Relaxed);
        }
    }

    pub(super) fn has_authentication(&self) -> bool {
        self.has_authentication.load(Relaxed)
    }

    pub(super) fn exposes_addresses(&self) -> bool {
        self.exposes_addresses.load(Relaxed)
    }

    pub(super) fn note_opened(&self) {
        self.open.fetch_add(1, Relaxed);
        self.accepted.fetch_add(1, Relaxed);
    }

    pub(super) fn note_closed(&self) {
        self.open.fetch_sub(1, Relaxed);
    }

    pub(super) fn note_accept_error(&self) {
        self.accept_errors.fetch_add(1, Relaxed);
    }

    pub(super) fn note_head_timeout(&self) {
        self.head_timeouts.fetch_add(1, Relaxed);
    }

    pub(super) fn note_write_timeout(&self) {
        self.write_timeouts.fetch_add(1, Relaxed);
    }

    /// Returns the number of connections whose TLS settings did not match. See [`ServeLimits::detects_tls`](super::ServeLimits::detects_tls).
    pub(crate) fn tls_mismatches(&self) -> u64 {
        self.tls_mismatches.load(Relaxed)
    }

    pub(super) fn note_tls_mismatch(&self) {
        self.tls_mismatches.fetch_add(1, Relaxed);
    }

    pub(super) fn note_turned_away(&self) {
        self.turned_away.fetch_add(1, Relaxed);
    }

    /// Creates the counters of the peer listener. Inbound and outbound plaintext connections share one gauge.
    pub(crate) fn of_peers(security: &Security) -> ServeStats {
        let mut stats = ServeStats::default();
        if let Security::ByKeys { plain: Some(plain), .. } = security {
            stats.plain = plain.clone();
        }
        stats
    }

    /// Counts a plaintext connection on a TLS port until the guard is dropped.
    pub(super) fn note_plain(&self) -> Counted {
        self.plain.enter()
    }

    /// Sets the expiry of the current certificate, as Unix time.
    pub(crate) fn set_certificate_end(&self, end: i64) {
        self.certificate_end.store(end, Relaxed);
    }

    /// Counts a failed certificate reload.
    pub(crate) fn note_certificate_error(&self) {
        self.certificate_errors.fetch_add(1, Relaxed);
    }
}
