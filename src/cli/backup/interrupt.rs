//! Signals during a restore or a verification.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use metcd_server::backup::BackupError;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::cli::CliError;

/// Turns the first SIGINT or SIGTERM into an error, so that the temporary copy of the data is deleted. A second signal terminates the process.
pub(super) struct Interrupt {
    signal: Arc<AtomicUsize>,
}

impl Interrupt {
    pub(super) fn guard(work: impl FnOnce(&Interrupt) -> Result<(), CliError>) -> Result<(), CliError> {
        let (interrupt, is_repeated) = (Interrupt { signal: Arc::default() }, Arc::new(AtomicBool::new(false)));
        for signal in [SIGINT, SIGTERM] {
            if !crate::cli::io::signals::is_ignored(tokio::signal::unix::SignalKind::from_raw(signal)) {
                // Without a handler, the default action applies.
                let _ = signal_hook::flag::register_conditional_default(signal, is_repeated.clone());
                let _ = signal_hook::flag::register(signal, is_repeated.clone());
                let _ = signal_hook::flag::register_usize(signal, interrupt.signal.clone(), signal as usize);
            }
        }
        work(&interrupt).map_err(|error| match interrupt.signal.load(Ordering::Relaxed) {
            0 => error,
            signal => CliError::Interrupted(signal as u8),
        })
    }

    pub(super) fn check(&self) -> Result<(), BackupError> {
        (self.signal.load(Ordering::Relaxed) == 0)
            .then_some(())
            .ok_or(BackupError::Cancelled)
    }
}
