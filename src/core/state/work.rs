//! Counts steps of work, so that tests can compare costs without a clock. A release build counts nothing.
//!
//! A step is one visit of a key, key range, user, token or permission in memory. Tests count the accesses to the store themselves.

#[cfg(debug_assertions)]
thread_local! {
    static STEPS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts one step. Call it in each loop whose length depends on the state.
#[inline(always)]
pub(super) fn step() {
    #[cfg(debug_assertions)]
    STEPS.set(STEPS.get() + 1);
}

/// Returns the number of steps on the current thread so far.
#[cfg(debug_assertions)]
pub fn steps() -> u64 {
    STEPS.get()
}
