#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| kvstore_fuzz::log_scanner(data));
