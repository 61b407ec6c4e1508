//! Checks on the repository itself: its layers, and whether the docs match the code.

mod docs;
mod error_codes;
mod layers;
mod messages;
mod promises;
mod protocol_doc;
mod quotations;
mod start_messages;
