#![no_main]

#[path = "../tests/gateway/server/fuzz_target.rs"]
mod fuzz_target;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    fuzz_target::gateway_protocols(data);
});
