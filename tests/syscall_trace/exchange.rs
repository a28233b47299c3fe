//! File systems on which the log must not exchange the name of a journal half.

use metcd_harness::noise;

use crate::traced::{Place, calls};

/// Enough for the first exchange, which follows three full halves.
const VALUES: usize = 30;

/// Writes large values under a fault, and reads them after a crash. Returns the exchanges that the member has requested.
fn exchanges_under(fault: &str) -> Vec<String> {
    let place = Place::new();
    let strace = ["--seccomp-bpf", "-s", "500", "-e", "trace=renameat2,statfs", "-e", fault].map(str::to_owned);
    let value = noise(1_000_000);
    let traced = place.start(&[], &strace);
    for number in 0..VALUES {
        let response = traced.request(&format!("PUT /{number}?timeout=60s"), &value).unwrap_or_default();
        assert!(response.starts_with("HTTP/1.1 201"), "{response}\n{}", place.said());
    }
    drop(traced);
    let requested = calls(&place.trace()).into_iter().map(|call| call.text);
    let exchanges = requested.filter(|text| text.contains("RENAME_EXCHANGE")).collect();

    let traced = place.start(&[], &strace);
    for number in 0..VALUES {
        let response = traced.request(&format!("GET /{number}?timeout=60s"), "").unwrap();
        assert!(response.ends_with(&value), "value {number} is lost");
    }
    exchanges
}

#[test]
fn exchange_that_reports_a_false_success_gets_only_scratch_files() {
    let exchanges = exchanges_under("inject=renameat2:retval=0");
    assert!(exchanges.len() == 1 && !exchanges[0].contains("journal"), "{exchanges:?}");
}

#[test]
fn exchange_that_fails_with_any_error_stops_no_write() {
    assert_eq!(exchanges_under("inject=renameat2:error=EIO").len(), 1);
}

#[test]
fn no_exchange_is_tried_on_fuse() {
    // The first field of the result is the type of the file system.
    assert_eq!(exchanges_under("inject=statfs:poke_exit=@arg2=46557365"), Vec::<String>::new());
}
