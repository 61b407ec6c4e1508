//! Checks on the repository itself: its layers, the public API, and whether the docs match the
//! code.

mod code_names;
mod docs;
mod layers;
mod messages;
mod promises;
mod protocol_doc;
mod public_api;
mod quotations;
mod start_messages;
