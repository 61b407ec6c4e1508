//! The servers that you finish. Each file is a whole program.

#![allow(dead_code, unused_imports, unused_variables, reason = "the missing code will use them")]

mod step1;
mod step2;
mod step3;
mod step4;
mod step5;
mod step6;
mod step7;
mod step8;

/// The `main` function of each step.
pub(crate) const STEPS: [fn() -> std::io::Result<()>; 8] = [
    step1::main,
    step2::main,
    step3::main,
    step4::main,
    step5::main,
    step6::main,
    step7::main,
    step8::main,
];
