#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    assert!(metcd::fuzzing::run("history_files", data));
});
