//! Checks on the repository itself: the imports in `src`, the public API, and whether the docs match the code.

mod code_names;
mod docs;
mod layers;
mod protocol_doc;
mod public_api;
mod readme;
